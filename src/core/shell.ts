/** Quotes shell arguments, and builds the `holdfast` commands that messages suggest. */

/** Wraps text in double quotes, and escapes the characters that a shell would still interpret inside them. */
export const doubleQuote = (text: string): string => `"${text.replace(/[\\"$`]/g, '\\$&')}"`

/** Returns the text as a single shell argument. It adds single quotes only if they are needed. */
export const quoteShellArg = (word: string): string => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`)
