import picomatch from 'picomatch'
import { toText, type BytePath, getParent } from './names.ts'

/**
 * Globs in the style of .gitignore. A pattern without a slash matches a name at any depth, and a pattern with a slash matches a path from
 * the root. A match on a directory applies to all its contents.
 */
export interface PathPatterns {
  readonly texts: readonly string[]
  /** Returns the first pattern that matches the path itself, ignoring its ancestors. */
  match(path: BytePath): string | undefined
  /** True if a pattern could match a path inside the directory, so that a walk must enter it. */
  reaches(folder: BytePath): boolean
}

// Names may contain newlines. Without the `s` flag, `**` would stop at the first one.
const GLOB_OPTIONS = { dot: true, flags: 's', nonegate: true } as const

export function compilePatterns(texts: readonly string[]): PathPatterns {
  const compiled = texts.map(compilePattern)
  return {
    texts,
    match(path) {
      const text = toText(path)
      const name = text.slice(text.lastIndexOf('/') + 1)
      return compiled.find(({ anchored, fits }) => fits(anchored ? text : name))?.text
    },
    reaches(folder) {
      const text = toText(folder)
      return compiled.some(({ anchored, base }) => !anchored || folder === '.' || isWithin(text, base) || isWithin(base, text))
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

function compilePattern(text: string): { text: string; anchored: boolean; base: string; fits(path: string): boolean } {
  const pattern = text.replace(/^\.?\/+/, '').replace(/\/+$/, '')
  const anchored = /^\.?\//.test(text) || pattern.includes('/')
  return { text, anchored, base: anchored ? picomatch.scan(pattern).base : '', fits: picomatch(pattern, GLOB_OPTIONS) }
}

const isWithin = (path: string, folder: string): boolean => folder === '' || path === folder || path.startsWith(`${folder}/`)
