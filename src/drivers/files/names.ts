/**
 * File paths as raw bytes, and glob patterns that match them.
 *
 * File names need not be valid UTF-8, so the driver keeps them as Latin-1 strings, which are lossless and sort in byte order. Messages and
 * patterns use UTF-8.
 */

/** A path relative to the root, with one character per byte. The root itself is `.`. */
export type BytePath = string

export const toBytes = (path: BytePath): Buffer => Buffer.from(path, 'latin1')
export const fromBytes = (bytes: Buffer): BytePath => bytes.toString('latin1')
export const fromText = (text: string): BytePath => Buffer.from(text, 'utf8').toString('latin1')

const PLAIN = /^[\x20-\x7e]*$/

/** Decodes a path as UTF-8. Invalid bytes become the replacement character. */
export const asText = (path: BytePath): string => (PLAIN.test(path) ? path : toBytes(path).toString('utf8'))

/** Formats a path for a message. A path with control characters is quoted and escaped. */
export function shown(path: BytePath): string {
  const text = asText(path)
  // biome-ignore lint/suspicious/noControlCharactersInRegex: they are what is looked for
  return /[\x00-\x1f\x7f]/.test(text) ? JSON.stringify(text) : text
}

/** Returns the absolute path as a buffer, for the `fs` functions. */
export const below = (root: string, path: BytePath): Buffer =>
  path === '.' ? Buffer.from(root) : Buffer.concat([Buffer.from(`${root}/`), toBytes(path)])

/** Returns the absolute path as a buffer that is typed as a string, for `fs` functions that accept buffers but are not declared to. */
export const pathBelow = (root: string, path: BytePath): string => below(root, path) as unknown as string

export const join = (folder: BytePath, name: BytePath): BytePath => (folder === '.' ? name : `${folder}/${name}`)
export const parentOf = (path: BytePath): BytePath => {
  const end = path.lastIndexOf('/')
  return end < 0 ? '.' : path.slice(0, end)
}

/** Returns the ancestor directories, outermost first, excluding the root. */
export function ancestorsOf(path: BytePath): BytePath[] {
  const words = path.split('/')
  return words.slice(1).map((_, index) => words.slice(0, index + 1).join('/'))
}

/** Compares paths in walk order: a directory before its contents, and siblings in byte order. Negative if `a` comes first. */
export function compareInWalk(a: BytePath, b: BytePath): number {
  if (a === b) return 0
  if (a === '.' || b === '.') return a === '.' ? -1 : 1
  const [one, other] = [a.replaceAll('/', '\0'), b.replaceAll('/', '\0')]
  return one < other ? -1 : 1
}

/** A message lists at most this many paths. */
const NAMED = 20

export function listed(paths: readonly BytePath[], count = paths.length): string {
  const names = paths.slice(0, NAMED).map(shown).join(', ')
  return count > NAMED ? `${names} and ${count - NAMED} more` : names
}
