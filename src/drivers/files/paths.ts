/**
 * File paths as raw bytes, and glob patterns that match them.
 *
 * File names need not be valid UTF-8, so the driver keeps them as Latin-1 strings, which are lossless and sort in byte
 * order. Messages and patterns use UTF-8.
 */
import { posix } from 'node:path'
import picomatch from 'picomatch'
import type { DriverRestoreOptions } from '../../driver-kit/job.ts'
import { type PathRequest, selectsParts } from '../../driver-kit/requested-paths.ts'

/**
 * A file path relative to the source directory, as a Latin-1 string with one character per byte. The source directory
 * itself is `.`.
 */
export type BytePath = string

export const toBytes = (path: BytePath): Buffer => Buffer.from(path, 'latin1')
export const fromText = (text: string): BytePath => Buffer.from(text, 'utf8').toString('latin1')

const PRINTABLE_ASCII = /^[\x20-\x7e]*$/

/** Decodes a path as UTF-8. Invalid bytes become the replacement character. */
export const toText = (path: BytePath): string => (PRINTABLE_ASCII.test(path) ? path : toBytes(path).toString('utf8'))

/** Formats a path for a message. A path with control characters is quoted and escaped. */
export function formatPath(path: BytePath): string {
  const text = toText(path)
  // biome-ignore lint/suspicious/noControlCharactersInRegex: the pattern detects control characters
  return /[\x00-\x1f\x7f]/.test(text) ? JSON.stringify(text) : text
}

/**
 * Returns the absolute path for `fs` calls, as a buffer unless the path is ASCII. The result is typed as a string,
 * because the type declarations of some `fs` functions omit their support for buffers.
 */
export function toFsPath(root: string, path: BytePath): string {
  if (path === '.') return root
  return (
    PRINTABLE_ASCII.test(path) ? `${root}/${path}` : Buffer.concat([Buffer.from(`${root}/`), toBytes(path)])
  ) as string
}

export const joinBytePath = (folder: BytePath, name: BytePath): BytePath =>
  folder === '.' ? name : `${folder}/${name}`
export const getParent = (path: BytePath): BytePath => {
  const end = path.lastIndexOf('/')
  return end < 0 ? '.' : path.slice(0, end)
}

/** Returns the ancestor directories, outermost first, excluding the root. */
export function listAncestors(path: BytePath): BytePath[] {
  const segments = path.split('/')
  return segments.slice(1).map((_, index) => segments.slice(0, index + 1).join('/'))
}

/**
 * Compares paths in walk order: a directory before its contents, and siblings in byte order. Negative if `a` comes
 * first.
 */
export function compareWalkOrder(a: BytePath, b: BytePath): number {
  if (a === b) return 0
  if (a === '.' || b === '.') return a === '.' ? -1 : 1
  return a.replaceAll('/', '\0') < b.replaceAll('/', '\0') ? -1 : 1
}

/** Maximum number of paths to list in one message. */
export const MAX_LISTED_PATHS = 20

export function formatPathList(paths: readonly BytePath[], count = paths.length): string {
  const names = paths.slice(0, MAX_LISTED_PATHS).map(formatPath).join(', ')
  return count > MAX_LISTED_PATHS ? `${names} and ${count - MAX_LISTED_PATHS} more` : names
}

/**
 * Globs in the style of .gitignore. A pattern without a slash matches a name at any depth, and a pattern with a slash
 * matches a path from the root. A match on a directory applies to all its contents.
 */
export interface PathPatterns {
  /** Returns the first pattern that matches the path itself, ignoring its ancestors. */
  match(path: BytePath): string | undefined
  /** Returns true if a pattern could match a path inside the directory, so that the directory must be searched. */
  reaches(folder: BytePath): boolean
}

// Names may contain newlines. Without the `s` flag, `**` would stop at the first one.
const GLOB_OPTIONS = { dot: true, flags: 's', nonegate: true } as const

export function compilePatterns(texts: readonly string[]): PathPatterns {
  const compiled = texts.map(compilePattern)
  return {
    match(path) {
      if (compiled.length === 0) return undefined
      const text = toText(path)
      const name = text.slice(text.lastIndexOf('/') + 1)
      return compiled.find(({ anchored, matches }) => matches(anchored ? text : name))?.text
    },
    reaches(folder) {
      const text = toText(folder)
      return compiled.some(
        ({ anchored, base }) => !anchored || folder === '.' || isWithin(text, base) || isWithin(base, text),
      )
    },
  }
}

/** Returns the first pattern that matches the path or one of its ancestors. */
export function matchPathOrAncestor(patterns: PathPatterns, path: BytePath): string | undefined {
  for (let at = path; at !== '.'; at = getParent(at)) {
    const found = patterns.match(at)
    if (found !== undefined) return found
  }
  return undefined
}

/**
 * Returns the paths and patterns that a restore asks for. Each selects what it names, and the contents if that is a
 * folder. They test paths as text.
 */
export function listPathRequests({ parts = [], patterns = [] }: DriverRestoreOptions): PathRequest[] {
  const paths = parts.map((text) => {
    const literal = posix
      .normalize(text)
      .replace(/^\/+|\/+$/g, '')
      .replace(/^\.$/, '')
    return { text, literal, matches: (path: string) => isWithin(path, literal) }
  })
  const globs = patterns.map((text) => {
    const compiled = compilePatterns([text])
    return { text, matches: (path: string) => matchPathOrAncestor(compiled, fromText(path)) !== undefined }
  })
  return [...paths, ...globs]
}

/** Returns a test for the paths that a restore asks for. Without `parts` and `patterns`, these are all. */
export function createRequestTest(options: DriverRestoreOptions): (path: BytePath) => boolean {
  const requests = listPathRequests(options)
  const isAll = !selectsParts(options)
  return (path) => path !== '.' && (isAll || requests.some(({ matches }) => matches(toText(path))))
}

function compilePattern(text: string): {
  text: string
  anchored: boolean
  base: string
  matches(path: string): boolean
} {
  const pattern = text.replace(/^\.?\/+/, '').replace(/\/+$/, '')
  const anchored = /^\.?\//.test(text) || pattern.includes('/')
  // The expression is several times as fast as picomatch's own matcher, which also accepts a path that equals the
  // pattern.
  const expression = picomatch.makeRe(pattern, GLOB_OPTIONS)
  const matches = (path: string) => path === pattern || expression.test(path)
  return { text, anchored, base: anchored ? picomatch.scan(pattern).base : '', matches }
}

/** True if `path` is `folder` or lies inside it. Both must be absolute, or both relative. */
export const isWithin = (path: string, folder: string): boolean =>
  folder === '' || folder === '/' || path === folder || path.startsWith(`${folder}/`)
