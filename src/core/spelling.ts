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

const MAX_SIMILAR_PATHS = 5

/**
 * Collects the paths that a person may have meant by `wanted`: those with the same name in another folder, and those
 * with a similar name in the same folder.
 */
export function collectSimilarPaths(wanted: string) {
  const split = (path: string) => {
    const start = path.lastIndexOf('/') + 1
    return { folder: path.slice(0, start), name: path.slice(start).toLowerCase() }
  }
  const own = split(wanted)
  const found: string[] = []
  return {
    found,
    add(path: string): void {
      if (found.length === MAX_SIMILAR_PATHS) return
      const { folder, name } = split(path)
      // The comparison of the lengths avoids most of the slower comparisons.
      const isNear = folder === own.folder && Math.abs(name.length - own.name.length) <= 2
      if (name === own.name || (isNear && didYouMean(own.name, [name]))) found.push(path)
    },
  }
}
