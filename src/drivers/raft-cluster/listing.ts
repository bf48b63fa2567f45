/** A folder by its files: names, sizes and SHA-256, by the tools that every host has. */
import { createHash } from 'node:crypto'
import { HoldfastError } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'

export interface ListedNodeFile {
  /** Path relative to the listed directory, without `./`. */
  name: string
  bytes: number
  sha256: string
}

/**
 * Returns a script that prints file sizes, an empty line and SHA-256 sums, for `parseListing`. It uses only standard tools and does not
 * follow symbolic links.
 */
export function listingScript(folder: string, only = '.'): string {
  const find = `find ${quoteShellArg(only)} -type f -printf`
  return `cd ${quoteShellArg(folder)}; ${find} '%s %p\\n'; echo; ${find} '%p\\0' | xargs -0 -r sha256sum --`
}

export function parseListing(text: string): ListedNodeFile[] {
  const [sizes = '', sums = ''] = text.startsWith('\n') ? ['', text.slice(1)] : text.split('\n\n')
  const plain = (name: string) => name.replace(/^\.\//, '')
  const bytes = new Map(lines(sizes).map((line) => [plain(line.slice(line.indexOf(' ') + 1)), Number(line.slice(0, line.indexOf(' ')))]))
  const found = lines(sums).map((line) => ({
    sha256: line.slice(0, 64),
    name: plain(line.slice(66)),
    bytes: bytes.get(plain(line.slice(66))) ?? -1,
  }))
  const odd = found.find(({ sha256, bytes: size }) => !/^[0-9a-f]{64}$/.test(sha256) || size < 0)
  if (odd || found.length !== bytes.size)
    throw new HoldfastError(
      'SOURCE_UNFIT',
      `a file changed while its folder was listed, or has a line break in its name: ${odd?.name ?? 'unknown'}`,
      {
        object: odd?.name ?? '',
        next: 'start it again',
        retryable: true,
      },
    )
  return found.sort((a, b) => (a.name < b.name ? -1 : 1))
}

const lines = (text: string): string[] => text.split('\n').filter((line) => line !== '')

/** Returns the SHA-256 of the output that `sha256sum` would print for the files in this order. */
export function digestFiles(files: readonly ListedNodeFile[]): string {
  const hash = createHash('sha256')
  for (const { name, sha256 } of files) hash.update(`${sha256}  ${name}\n`)
  return hash.digest('hex')
}

export const sumFileBytes = (files: readonly ListedNodeFile[]): number => files.reduce((sum, { bytes }) => sum + bytes, 0)

/** Describes up to 20 differences between two listings. Returns an empty list if they match. */
export function diffListings(expected: readonly ListedNodeFile[], found: readonly ListedNodeFile[]): string[] {
  const remaining = new Map(found.map((file) => [file.name, file]))
  const wrong = expected.flatMap(({ name, bytes, sha256 }) => {
    const file = remaining.get(name)
    remaining.delete(name)
    if (!file) return [`${name} is missing`]
    if (file.bytes !== bytes) return [`${name} has ${file.bytes} bytes instead of ${bytes}`]
    return file.sha256 === sha256 ? [] : [`${name} has SHA-256 ${file.sha256} instead of ${sha256}`]
  })
  return [...wrong, ...[...remaining.keys()].map((name) => `${name} is not in the backup`)].slice(0, MAX_DIFFERENCES)
}
const MAX_DIFFERENCES = 20
