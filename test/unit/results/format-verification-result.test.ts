import { expect, it } from 'vitest'
import { formatWorkflowResult } from '../../../src/results/format-result.ts'

it.each([
  ['list', 'was checked without a restore'],
  ['read', 'was checked without a restore'],
  ['restore', 'was restored and compared'],
  ['full', 'was restored and compared'],
])('the result of a verification of depth %s says that the recovery point %s', (depth, action) => {
  const result = { id: 'p1', depth, passed: 2, checks: 2, seconds: 1, failures: [] }
  expect(formatWorkflowResult('verifyRestore', result)).toEqual([expect.stringContaining(`p1 ${action}`)])
})
