/** Suggests the name that a person probably meant. */

/**
 * Returns a suggestion like ` did you mean "region"?` with a leading space, or an empty string if no known word is
 * similar.
 */
export function didYouMean(word: string, known: readonly string[]): string {
  const nearest = known
    .map((name) => ({ name, distance: editDistance(word.toLowerCase(), name.toLowerCase()) }))
    .filter(({ name, distance }) => distance <= Math.floor(Math.max(word.length, name.length) / 3))
    .sort((a, b) => a.distance - b.distance)[0]
  return nearest ? ` did you mean "${nearest.name}"?` : ''
}

/**
 * Returns the advice of an error about an unknown name. It starts with the most similar known name, if there is one.
 */
export function suggestName(word: string, known: readonly string[], advice: string): string {
  const suggestion = didYouMean(word, known).trim()
  return suggestion ? `${suggestion} If not, ${advice}` : advice
}

/**
 * Returns the Levenshtein distance, except that swapping two adjacent letters counts as one edit (optimal string
 * alignment).
 */
function editDistance(a: string, b: string): number {
  let beforePrevious: number[] = []
  let previous = Array.from({ length: b.length + 1 }, (_, i) => i)
  for (let i = 0; i < a.length; i++) {
    const current = [i + 1]
    for (let j = 0; j < b.length; j++) {
      const edits = [(previous[j + 1] ?? 0) + 1, (current[j] ?? 0) + 1, (previous[j] ?? 0) + (a[i] === b[j] ? 0 : 1)]
      if (a[i] === b[j - 1] && a[i - 1] === b[j]) edits.push((beforePrevious[j - 1] ?? 0) + 1)
      current.push(Math.min(...edits))
    }
    beforePrevious = previous
    previous = current
  }
  return previous.at(-1) ?? 0
}
