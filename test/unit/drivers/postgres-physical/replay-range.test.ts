/** Tests which WAL a verification replays, also across gaps and failovers. */
import { expect, test } from 'vitest'
import type { Manifest } from '../../../../src/core/records/schemas.ts'
import { segmentName, type WalArchiveListing } from '../../../../src/core/wal/lsns.ts'
import { planReplayRange } from '../../../../src/drivers/postgres-physical/replay-range.ts'

const segmentBytes = 2 ** 24
const wal = (timeline: number, number: number) => segmentName({ timeline, number }, segmentBytes)
const on = (timeline: number, ...numbers: number[]) =>
  numbers.map((number) => ({ wal: wal(timeline, number), storedAt: new Date(number * 60_000).toISOString() }))
const listing = (segments: WalArchiveListing['segments'], more = {}): WalArchiveListing => ({
  segmentBytes,
  segments,
  histories: {},
  ...more,
})
const backupIn = (timeline: number, number: number, more = {}) =>
  ({
    id: `b${number}`,
    consistency: {
      systemId: '7',
      restorePoint: `point${number}`,
      lsn: `0/${number}000200`,
      backup: { walStart: wal(timeline, number), walStop: wal(timeline, number), lsnStop: `0/${number}000100` },
      ...more,
    },
  }) as unknown as Manifest
const AFTER_FAILOVER = listing([...on(1, 1, 2, 3, 4, 5), ...on(2, 4, 5, 6, 7)], {
  histories: { 2: [{ timeline: 1, lsn: '0/4000100' }] },
})

test('follows a failover to the later backup, or to the end of the archive', () => {
  const { target, segments } = planReplayRange(AFTER_FAILOVER, backupIn(1, 2), backupIn(2, 6))
  expect(target).toEqual({ name: 'point6', timeline: 2 })
  expect(segments).toEqual([...on(1, 2, 3), ...on(2, 4, 5, 6)])
  expect(planReplayRange(AFTER_FAILOVER, backupIn(1, 2)).target).toEqual({ endOfLog: true, timeline: 2 })
})

test('stops at the last segment of a backup that has no restore point', () => {
  const imported = backupIn(1, 3, { restorePoint: undefined })
  expect(planReplayRange(listing(on(1, 1, 2, 3)), backupIn(1, 1), imported).target).toEqual({
    lsn: '0/3000000',
    timeline: 1,
  })
})

test.each([
  ['another cluster', listing(on(1, 1, 2)), backupIn(1, 1), backupIn(1, 2, { systemId: '8' }), /another cluster/],
  ['an abandoned timeline', AFTER_FAILOVER, backupIn(1, 5), backupIn(2, 6), /not in the history/],
  ['a gap', listing(on(1, 1, 3)), backupIn(1, 1), backupIn(1, 3), /gap/],
  ['expired WAL', listing(on(1, 3)), backupIn(1, 1), backupIn(1, 3), /expired/],
  ['known damage at the end', listing(on(1, 1), { unreadable: [wal(1, 2)] }), backupIn(1, 1), undefined, /gap/],
])('skips the replay for %s', (_, archive, from, to, reason) => {
  const { target, skipReason } = planReplayRange(archive, from, to)
  expect([target, skipReason]).toEqual([undefined, expect.stringMatching(reason)])
})
