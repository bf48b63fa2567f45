/** Checks the form of an SQL condition that selects restored rows. The restored instance enforces its privileges. */
import { tokenize } from './sql-lexer.ts'

/** Returns the problem with a condition, as the end of a sentence, or undefined if it has none. */
export function findConditionProblem(condition: string): string | undefined {
  let depth = 0
  for (const { kind, text, unclosed } of tokenize(condition)) {
    if (unclosed) return `has an unclosed ${unclosed}`
    if (text === ';') return 'must not contain a semicolon'
    // A subquery would find nothing, because the other tables of the instance are empty.
    if (kind === 'word' && /^(?:select|table)$/i.test(text)) return 'cannot have a subquery'
    depth += Number(text === '(') - Number(text === ')')
    if (depth < 0) break
  }
  return depth === 0 ? undefined : 'has unbalanced parentheses'
}
