import { expect, it } from 'vitest'
import { findConditionProblem } from '../../../src/core/row-condition.ts'

it.each([
  [`note = 'select; (' and "table" in (1, 2) -- )`, undefined],
  ['id in (SELECT 1)', 'cannot have a subquery'],
  ['id = 1;', 'must not contain a semicolon'],
  ['id = 1) or (true', 'has unbalanced parentheses'],
  [`name = 'ana`, `has an unclosed '`],
])('checks the form of the condition %s', (condition, problem) => {
  expect(findConditionProblem(condition)).toBe(problem)
})
