/** Problems in a configuration file: their key paths, line numbers and spelling suggestions. */
import { type Document, isMap, isNode, isPair, isScalar, isSeq, type LineCounter, type Node } from 'yaml'

export type ConfigPath = readonly (string | number)[]

export interface ConfigProblem {
  path: ConfigPath
  message: string
}

export interface LocatedProblem extends ConfigProblem {
  /** Line number in the file, starting at 1. */
  line: number
}

/** Formats a key path like `sources.orders.tables[0]`. */
export function formatConfigPath(path: ConfigPath): string {
  return path.reduce<string>((text, key) => (typeof key === 'number' ? `${text}[${key}]` : text ? `${text}.${key}` : key), '')
}

/** Returns the line of the key, or of its nearest ancestor if the key is missing. */
export function findLine(document: Document, path: ConfigPath, lines: LineCounter): number {
  let node: unknown = document.contents
  let offset = getStartOffset(node) ?? 0
  for (const word of path) {
    const found = findChildNode(node, word)
    if (!found) break
    offset = getStartOffset(found.keyNode) ?? offset
    node = found.value
  }
  return lines.linePos(offset).line
}

function findChildNode(node: unknown, word: string | number): { keyNode: unknown; value: unknown } | undefined {
  if (isSeq(node) && typeof word === 'number' && word in node.items) return { keyNode: node.items[word], value: node.items[word] }
  if (!isMap(node)) return undefined
  const pair = node.items.find((item) => isPair(item) && String(isScalar(item.key) ? item.key.value : item.key) === String(word))
  return pair && { keyNode: pair.key, value: pair.value }
}

function getStartOffset(node: unknown): number | undefined {
  return isNode(node) ? (node as Node).range?.[0] : undefined
}

/** Returns a suggestion like ` did you mean "region"?` with a leading space, or an empty string if no known word is similar. */
export function didYouMean(word: string, known: readonly string[]): string {
  const nearest = known
    .map((name) => ({ name, distance: editDistance(word.toLowerCase(), name.toLowerCase()) }))
    .filter(({ name, distance }) => distance <= Math.floor(Math.max(word.length, name.length) / 3))
    .sort((a, b) => a.distance - b.distance)[0]
  return nearest ? ` did you mean "${nearest.name}"?` : ''
}

/** Returns the Levenshtein distance. */
function editDistance(a: string, b: string): number {
  let previous = Array.from({ length: b.length + 1 }, (_, i) => i)
  for (const [i, letter] of [...a].entries()) {
    const current = [i + 1]
    for (const [j, other] of [...b].entries()) {
      current.push(Math.min((previous[j + 1] ?? 0) + 1, (current[j] ?? 0) + 1, (previous[j] ?? 0) + (letter === other ? 0 : 1)))
    }
    previous = current
  }
  return previous.at(-1) ?? 0
}
