/** Tests the WAL lines in the report of `holdfast prune`. */
import { expect, it } from 'vitest'
import { formatRetentionReport } from '../../../../src/cli/commands/prune.ts'
import type { RetentionReport } from '../../../../src/contract/results.ts'

const LOG = { archive: 'pages-1', keep: '30d', segments: 0, bytes: 0 }
const formatWalLine = (log: Partial<NonNullable<RetentionReport['walArchives']>[number]>, dryRun = false) =>
  formatRetentionReport(
    { source: 'pages', keep: [], delete: [], locked: [], held: [], walArchives: [{ ...LOG, ...log }] },
    dryRun,
  ).at(-1)

it('names the first and last deleted segment, and the recovery point that needs the others', () => {
  const going = { segments: 3, bytes: 48, first: '1-10.wal', last: '21-30.wal' }
  expect(formatWalLine(going, true)).toBe(
    '  WAL    pages-1: 3 segments, 48 B, would be deleted unless locked, 1-10.wal to 21-30.wal',
  )
  expect(formatWalLine({ ...going, needed: { segments: 2, by: '20250101_120000_full' } })).toBe(
    '  WAL    pages-1: 3 segments, 48 B, deleted, 1-10.wal to 21-30.wal; 2 more are older than 30d, but 20250101_120000_full needs them',
  )
})

it('names the locked segment that stopped the deletion, or the reason why nothing was deleted', () => {
  expect(formatWalLine({ segments: 3, bytes: 48, first: '1-10.wal', last: '21-30.wal', locked: '11-20.wal' })).toBe(
    '  WAL    pages-1: 3 segments, 48 B, LOCKED at 11-20.wal, so only older ones were deleted',
  )
  expect(formatWalLine({ skipReason: 'the verification of 20250101_120000_full failed' })).toBe(
    '  WAL    pages-1: nothing deleted: the verification of 20250101_120000_full failed',
  )
})
