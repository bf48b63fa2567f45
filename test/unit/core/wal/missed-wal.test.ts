/** Tests which WAL a repository must get from the others, and that WAL from after a failover leaves no gap. */
import { expect, test } from 'vitest'
import { listMissedWal } from '../../../../src/core/wal/missed-wal.ts'
import { computePitrWindows, type PitrBase } from '../../../../src/core/wal/pitr-plan.ts'
import { segmentName, type WalArchiveListing } from '../../../../src/core/wal/lsns.ts'

const wal = (timeline: number, number: number) => segmentName({ timeline, number }, 2 ** 24)
const at = (minute: number) => new Date(minute * 60_000).toISOString()
const on = (timeline: number, ...numbers: number[]) =>
  numbers.map((number) => ({ wal: wal(timeline, number), storedAt: at(number) }))
const FORK_IN_5 = { 2: [{ timeline: 1, lsn: '0/5000100' }] }
const listing = (segments: WalArchiveListing['segments'], histories = {}) => ({
  segmentBytes: 2 ** 24,
  segments,
  histories,
})
const backupIn = (number: number) =>
  ({
    label: `b${number}`,
    timeline: 1,
    walStart: wal(1, number),
    walStop: wal(1, number),
    lsnStop: `0/${number}000100`,
  }) as PitrBase

test('lists the WAL since the oldest backup, except pruned segments and segments that are still being archived', () => {
  const own = { archive: listing(on(1, 2, 4, 5, 8)), backups: [backupIn(2), backupIn(4)] }
  const other = { archive: listing(on(1, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10)) }
  expect(listMissedWal(own, [other], wal(1, 9))).toEqual({ timelines: [], segments: [wal(1, 6), wal(1, 7), wal(1, 9)] })
})

test('copies the new timeline after a failover, but not the segments that the old primary wrote after the fork', () => {
  const east = { archive: listing(on(1, 2, 3, 4, 5, 6, 7)), backups: [backupIn(2)] }
  const west = { archive: listing([...on(1, 2, 3), ...on(2, 5, 6)], FORK_IN_5), backups: [backupIn(2)] }
  expect(listMissedWal(east, [west], wal(2, 6))).toEqual({ timelines: [2], segments: [wal(2, 5), wal(2, 6)] })
  expect(listMissedWal(west, [east], wal(2, 6))).toEqual({ timelines: [], segments: [wal(1, 4)] })
})

test('reports a gap after a fork only if archiving continued on the old timeline', () => {
  const findGaps = (...child: number[]) =>
    computePitrWindows(listing([...on(1, 2, 3, 4, 7), ...on(2, ...child)], FORK_IN_5), [backupIn(2)]).gaps
  expect(findGaps(5, 6, 7, 8)).toEqual([])
  expect(findGaps(5)).toMatchObject([{ timeline: 1, missing: 2 }])
})
