/** Problems in a configuration file: their key paths and line numbers. */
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
  return path.reduce<string>(
    (text, key) => (typeof key === 'number' ? `${text}[${key}]` : text ? `${text}.${key}` : key),
    '',
  )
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
  if (isSeq(node) && typeof word === 'number' && word in node.items)
    return { keyNode: node.items[word], value: node.items[word] }
  if (!isMap(node)) return undefined
  const pair = node.items.find(
    (item) => isPair(item) && String(isScalar(item.key) ? item.key.value : item.key) === String(word),
  )
  return pair && { keyNode: pair.key, value: pair.value }
}

function getStartOffset(node: unknown): number | undefined {
  return isNode(node) ? (node as Node).range?.[0] : undefined
}
