import { expect, it } from 'vitest'
import { ERRORS } from '../../../src/core/errors.ts'
import { findOutageCause, isOutageError } from '../../../src/core/outage-causes.ts'

it('every failure for which a run waits can share an incident', () => {
  expect(Object.keys(ERRORS).filter((code) => !findOutageCause(code, true))).toEqual([])
})

it.each([
  ['a refused connection', { retryable: true }, true],
  ['a wrong password', { retryable: false }, false],
  ['a refused certificate', { retryable: true, details: { isOutage: false } }, false],
  ['a failover group without a primary', { retryable: false, details: { isOutage: true } }, true],
])('the retries and the incidents agree about %s', (_, facts, isOutage) => {
  const code = 'SOURCE_UNREACHABLE'
  expect(isOutageError({ code, ...facts })).toBe(isOutage)
  expect(findOutageCause(code, isOutage)?.kind).toBe(isOutage ? 'server' : undefined)
})
