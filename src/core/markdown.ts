/**
 * Puts untrusted text into GitHub Flavored Markdown.
 *
 * @see https://github.github.com/gfm/
 */

/** Replaces line breaks and other control characters with spaces. */
export const toSingleLine = (text: string): string => text.replace(/\p{Cc}+/gu, ' ')

/**
 * Escapes text that continues a line. An underscore within a word has no meaning in Markdown, so names such as
 * `max_connections` stay readable.
 */
export const escapeMarkdown = (text: string): string =>
  toSingleLine(text).replace(/[\\`*[\]<~]|&(?=#?\w+;)|(?<![a-z\d])_|_(?![a-z\d])/gi, '\\$&')

/** Returns the length of the longest run of backticks. The fence around the code must be longer. */
export const measureBackticks = (code: string): number =>
  Math.max(0, ...(code.match(/`+/g) ?? []).map((run) => run.length))
