/** The syntax of values in libpq's `keyword=value` strings, for the parser and for code that hides passwords. */

/** The source of a pattern for one space. For libpq, characters such as U+00A0 are part of a value. */
export const SPACE = String.raw`[ \t-\r]`

/** The source of a pattern for a quoted, plain or empty value. It has no capturing group. */
export const KEYWORD_VALUE = String.raw`(?:'(?:[^'\\]|\\[^])*'|(?!'|${SPACE})(?:[^ \t-\r\\]|\\[^]?)*)`

/** Removes the quotes and backslashes from a match of {@link KEYWORD_VALUE}. */
export const unescapeKeywordValue = (value: string): string =>
  (value.startsWith("'") ? value.slice(1, -1) : value).replace(/\\(.?)/gs, '$1')
