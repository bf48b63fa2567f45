/**
 * Finds code that decides by the wording of Holdfast's own messages. Such code breaks silently if a sentence is
 * reworded, or if the name of a user's object contains the same words.
 *
 * The check has no type information. It reports a comparison if the compared value is named like a message, and the
 * words that it looks for also occur in a sentence of the production code. To match the output of another program, name
 * the value after it, such as `stderr`.
 */
import { parseSync } from '@swc/core'

/** A node of the syntax tree. */
export type Node = { type?: string; span?: { start: number }; [field: string]: unknown }

/** Matches the names of variables and fields that hold text for people. */
const MESSAGE_NAME =
  /(?:^|[a-z](?=[A-Z]))(?:warning|note|message|reason|detail|title|next|summary|limit|actual|expected|found|problem|failure|name)s?$/i
/** Methods of a string, or of a list of strings, that take the pattern as their first argument. */
const STRING_METHODS = [
  'includes',
  'startsWith',
  'endsWith',
  'indexOf',
  'match',
  'search',
  'split',
  'replace',
  'replaceAll',
]
const PATTERN_METHODS = ['test', 'exec']
/** Matches a word with a space before or after it, or several words. A single word is more likely an identifier. */
const PHRASE = /[A-Za-z]{2,}:? [A-Za-z :']*| [A-Za-z]{2,}[A-Za-z :']*/g

/** Yields every node of a syntax tree. */
export function* walk(value: unknown): Generator<Node> {
  if (typeof value !== 'object' || value === null) return
  if ('type' in value) yield value as Node
  for (const child of Object.values(value)) yield* walk(child)
}

/** Returns the name of a variable or of an accessed field, or an empty string. */
export const getName = (node: Node): string => {
  if (node.type === 'OptionalChainingExpression') return getName(node['base'] as Node)
  if (node.type === 'MemberExpression') return getName(node['property'] as Node)
  return node.type === 'Identifier' ? String(node['value']) : ''
}

/** Returns the fixed parts of a string, a template or a regular expression. */
function listLiteralParts(node: Node): string[] {
  if (node.type === 'StringLiteral') return [String(node['value'])]
  if (node.type === 'RegExpLiteral') return String(node['pattern']).split(/\\./)
  return node.type === 'TemplateLiteral' ? (node['quasis'] as Node[]).map((part) => String(part['raw'])) : []
}

/** Returns the compared value and the pattern, if the node is a comparison of text. */
function findComparison(node: Node): { value: Node; pattern: Node } | undefined {
  if (node.type === 'BinaryExpression' && /^[!=]==$/.test(String(node['operator'])))
    return { value: node['left'] as Node, pattern: node['right'] as Node }
  if (node.type !== 'CallExpression') return undefined

  const callee = node['callee'] as Node
  const receiver = (callee['object'] ?? (callee['base'] as Node | undefined)?.['object']) as Node | undefined
  const argument = (node['arguments'] as Node[])[0]?.['expression'] as Node | undefined
  if (!receiver || !argument) return undefined
  if (STRING_METHODS.includes(getName(callee))) return { value: receiver, pattern: argument }
  return PATTERN_METHODS.includes(getName(callee)) ? { value: argument, pattern: receiver } : undefined
}

/**
 * Checks the production code.
 *
 * @param files - The text of each file, by path.
 * @returns One message per comparison, such as `src/a.ts: warning is compared with "also "`.
 */
export function findWordingDecisions(files: ReadonlyMap<string, string>): string[] {
  const nodes = [...files].flatMap(([file, text]) =>
    [...walk(parseSync(text, { syntax: 'typescript' }))].map((node) => ({ file, node })),
  )

  // A pattern is often a constant, which may be declared in another file.
  const constants = new Map<string, Node>()
  for (const { node } of nodes) {
    const name = node.type === 'VariableDeclarator' ? getName(node['id'] as Node) : ''
    if (/^[A-Z][A-Z_]+$/.test(name) && node['init']) constants.set(name, node['init'] as Node)
  }
  const comparisons = nodes.flatMap(({ file, node }) => {
    const found = findComparison(node)
    return found ? { file, name: getName(found.value), pattern: found.pattern } : []
  })

  // The patterns themselves are not messages.
  const patterns = new Set(comparisons.map(({ pattern }) => pattern))
  const sentences = nodes
    .flatMap(({ node }) => (node.type === 'RegExpLiteral' || patterns.has(node) ? [] : listLiteralParts(node)))
    .join('\n')

  return comparisons.flatMap(({ file, name, pattern }) => {
    if (!MESSAGE_NAME.test(name)) return []
    const phrases = listLiteralParts(constants.get(getName(pattern)) ?? pattern).flatMap(
      (part) => part.match(PHRASE) ?? [],
    )
    // The longest phrase decides. Words in capitals are SQL or part of a protocol.
    const [phrase = ''] = phrases.sort((a, b) => b.length - a.length)
    const isOwn = /[a-z]/.test(phrase) && sentences.includes(phrase)
    return isOwn ? `${file}: ${name} is compared with "${phrase}". Decide by an ID or a typed field` : []
  })
}
