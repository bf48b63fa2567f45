/**
 * Puts untrusted text into GitHub Flavored Markdown.
 *
 * @see https://github.github.com/gfm/
 */

/** Replaces line breaks and other control characters with spaces. */
const toSingleLine = (text: string): string => text.replace(/\p{Cc}+/gu, ' ')

/**
 * Escapes text that continues a line. An underscore within a word has no meaning in Markdown, so names such as
 * `max_connections` stay readable.
 */
export const escapeMarkdown = (text: string): string =>
  toSingleLine(text).replace(/[\\`*[\]<~]|&(?=#?\w+;)|(?<![a-z\d])_|_(?![a-z\d])/gi, '\\$&')

/** Renders text as a code span on one line. No backtick in the text can end the span. */
export function renderCodeSpan(text: string): string {
  const code = toSingleLine(text)
  const longestRun = Math.max(0, ...(code.match(/`+/g) ?? []).map((run) => run.length))
  const fence = '`'.repeat(longestRun + 1)
  return longestRun > 0 ? `${fence} ${code} ${fence}` : `${fence}${code}${fence}`
}
