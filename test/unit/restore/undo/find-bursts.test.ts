/** Checks which runs of transactions count as a burst, and which as routine work. */
import { expect, it } from 'vitest'
import { formatLsn } from '../../../../src/core/wal/lsns.ts'
import { BurstFinder } from '../../../../src/restore/undo/find-bursts.ts'
import { mergeGroups, toGroup } from '../../../../src/restore/undo/transaction-groups.ts'

const HOUR = 3_600_000

/** A commit time in milliseconds, and the number of deleted rows. */
type Deletion = [time: number, rows: number]

const run = (from: number, count: number, everyMs: number, rows: number) =>
  Array.from({ length: count }, (_, index): Deletion => [from + index * everyMs, rows])

/** Searches backwards through ten hours, and prunes on the way. */
function findBursts(deletions: Deletion[]) {
  const groups = deletions
    .sort(([a], [b]) => a - b)
    .map(([time, rows], index) => {
      const commit = { xid: index + 3, subxids: [], at: new Date(time).toISOString(), lsn: formatLsn(BigInt(index)) }
      const counts = { deleted: rows, updated: 0, inserted: 0 }
      const changes = { shape: 'deleted t', rows, tables: new Map([['t', counts]]), searched: counts }
      return toGroup({ ...commit, files: new Map(), events: [], removed: [], firstSegment: 0 }, changes)
    })
  const finder = new BurstFinder()
  for (const [index, group] of groups.toReversed().entries()) {
    finder.add(group)
    if (index % 100 === 99) finder.prune(group.first.time)
  }
  return finder.list({ from: 0, to: 10 * HOUR, isComplete: true }, []).map(({ groups, ...flags }) => {
    const { count, rows } = groups.reduce(mergeGroups)
    return { count, rows, ...flags }
  })
}

it.each<[string, Deletion[], object[]]>([
  ['batches with their remainder', [...run(HOUR, 6, 50, 1000), [HOUR + 300, 200]], [{ count: 7, rows: 6200 }]],
  ['twelve equal batches', run(HOUR, 12, 2000, 1000), [{ count: 12, rows: 12_000 }]],
  ['a loop in a quiet table', run(HOUR, 40, 3, 1), [{ count: 40, rows: 40 }]],
  ['a script that still runs', run(10 * HOUR - 9500, 10, 1000, 500), [{ count: 10, rows: 5000, isRunning: true }]],
  ['no burst in steady traffic', run(0, 9000, 4000, 1), []],
  ['no burst in the traffic of office hours', run(HOUR, 3600, 2000, 1), []],
  ['no burst in an hourly job', [1, 2, 3, 4, 5].flatMap((hour) => run(hour * HOUR, 5, 100, 1000)), []],
  [
    'batches amid steady traffic',
    [...run(0, 9000, 4000, 1), ...run(HOUR + 1000, 6, 50, 1000), [HOUR + 1300, 200]],
    [{ count: 7, rows: 6200, hasRoutine: undefined }],
  ],
  [
    'a loop amid traffic of its own shape, with a remark',
    [...run(0, 9000, 4000, 1), ...run(HOUR - 50, 40, 3, 1)],
    [{ count: 41, rows: 41, hasRoutine: true }],
  ],
])('finds %s', (_, deletions, expected) => {
  expect(findBursts(deletions)).toEqual(expected)
})
