/** Tests the check for commits that a recovery to a time leaves out. */
import { expect, it } from 'vitest'
import { warnOfSkippedCommits } from '../../../../src/drivers/postgres-physical/time-target.ts'

const at = (clock: string) => `2026-01-15T12:${clock}Z`
const toRecords = (...clocks: string[]) =>
  clocks.map((clock, index) => ({ lsn: BigInt(index), time: at(clock), isCommit: true }))
const TARGET = at('10:00.000000')

it('warns of commits from before the target that follow a much later one, with a time that includes them', () => {
  const later = toRecords('20:00.000000', '21:00.000000', '09:00.000000', '09:30.000000', '30:00.000000')
  expect(warnOfSkippedCommits(later, TARGET)).toEqual({
    id: 'wal-missing',
    message: expect.stringMatching(/at least 2 stored commits.*--time 2026-01-15T12:21:00.000000Z$/),
  })
})

it('advises the end of the WAL if only a time in the future includes them', () => {
  const future = { lsn: 0n, time: '2999-01-01T00:00:00.000000Z', isCommit: true }
  expect(warnOfSkippedCommits([future, ...toRecords('09:00.000000')], TARGET)?.message).toContain('--target end-of-log')
})

it('does not warn of concurrent commits, or of rollbacks', () => {
  expect(warnOfSkippedCommits(toRecords('10:00.000200', '09:59.999900'), TARGET)).toBeUndefined()
  const rollback = { lsn: 9n, time: at('09:00.000000'), isCommit: false }
  expect(warnOfSkippedCommits([...toRecords('20:00.000000'), rollback], TARGET)).toBeUndefined()
})
