/** Checks which transactions a repair without a time proposes. */
import { expect, it } from 'vitest'
import { toUndoneRecord, type UndoCandidate, type WalSearch } from '../../../../src/contract/undo.ts'
import { errors } from '../../../../src/core/errors.ts'
import type { TableDrop } from '../../../../src/core/points/table-history.ts'
import { chooseCandidate } from '../../../../src/restore/undo/choose-candidate.ts'
import { isLossBeyondSearch, markRepairs, proposeCandidates } from '../../../../src/restore/undo/propose-candidates.ts'

const at = (minute: number) => new Date(Date.UTC(2026, 0, 15, 12, minute)).toISOString()

/** The changes are a minute apart, oldest first, and their IDs count from 1. */
function buildSearch(changes: Partial<UndoCandidate>[]): WalSearch {
  const candidates = changes
    .map((change, index) => ({
      xid: index + 1,
      lsn: `0/${index + 1}`,
      time: at(index),
      table: 'public.t',
      deleted: 0,
      updated: 0,
      inserted: 0,
      transactions: 1,
      undo: [String(index + 1)],
      tables: [],
      ...change,
    }))
    .reverse()
  const sum = (field: 'deleted' | 'updated') => candidates.reduce((rows, candidate) => rows + candidate[field], 0)
  const totals = { deleted: sum('deleted'), updated: sum('updated') }
  return { candidates, totals, minutes: [], from: at(0), to: at(60), bytes: 1, isComplete: true, limits: [] }
}
const propose = (search: WalSearch, scope = {}) => proposeCandidates(search, scope).map(({ xid }) => xid)
const toFamily = (name: string, ancestors: string[] = [], descendants: string[] = []) => ({
  name,
  ancestors,
  descendants,
})
const DROPPED_PARTITION = { table: 'public.t1', ddl: 'dropped', isPartition: true } as const
const repeat = (change: Partial<UndoCandidate>) => Array.from({ length: 6 }, () => change)

it.each<[string, Partial<UndoCandidate>[], number[]]>([
  ['the larger of two deletions first', [{ deleted: 120 }, { deleted: 20 }], [1, 2]],
  ['a recent deletion before an old one', [{ deleted: 300, time: at(-7200) }, { deleted: 100 }], [2, 1]],
  ['the only deletion, even of one row', [{ deleted: 1 }], [1]],
  ['none of many similar deletions', repeat({ deleted: 1000 }), []],
  ['an import', [{ inserted: 300 }], [1]],
  ['a large deletion before small partitions', [{ deleted: 800 }, { ...DROPPED_PARTITION, dumpedRows: 10 }], [1, 2]],
  ['no small change beside a loop', [...repeat({ deleted: 1 }), { deleted: 4 }, { updated: 2 }], []],
  ['no maintenance and no harmless migration', [{ ddl: 'rewritten' }, { ddl: 'altered' }], []],
  ['no routine truncation', repeat({ ddl: 'truncated' }), []],
  ['a drop before an earlier, larger deletion', [{ deleted: 500 }, { ddl: 'dropped' }], [2, 1]],
  ['lost rows before a larger update', [{ deleted: 50 }, { updated: 5000 }], [1, 2]],
  ['a large update before a few lost rows', [{ updated: 5000 }, { deleted: 2 }], [1, 2]],
])('proposes %s', (_, changes, expected) => {
  expect(propose(buildSearch(changes))).toEqual(expected)
})

it('proposes a reverted transaction again only for another column, and never the revert itself', () => {
  const repair = { at: at(1), xid: 2, tables: ['public.t'], undone: { xid: 1, columns: ['note'] } }
  const search = markRepairs(buildSearch([{ updated: 100 }, { updated: 100 }]), [repair], [toFamily('t')])
  expect([propose(search, { revert: ['NOTE'] }), propose(search, { revert: ['price'] })]).toEqual([[], [1]])
})

it('leaves a much larger loss from before the WAL to the dumps', () => {
  const search = buildSearch([{ deleted: 12 }])
  const isBeyond = (before: number, minute: number) =>
    isLossBeyondSearch(search, search.candidates, { before, after: 0, from: { createdAt: at(minute) } } as TableDrop)
  expect([isBeyond(5000, -60), isBeyond(50, -60), isBeyond(5000, 0)]).toEqual([true, false, false])
})

const PARENT = toFamily('t', [], ['public.t1', 'public.t2'])

it.each<[string, Partial<UndoCandidate>, string, typeof PARENT, boolean]>([
  ['a dropped partition, after its own repair', DROPPED_PARTITION, 'public.t1', PARENT, true],
  ['a dropped partition, after that of another', DROPPED_PARTITION, 'public.t2', PARENT, false],
  ['a truncation, after the repair of a partition', { ddl: 'truncated' }, 'public.t2', PARENT, true],
  ['a deletion, after the repair of one partition', { deleted: 50 }, 'public.t2', PARENT, false],
  [
    'a deletion in a partition, after the repair of its parent',
    { deleted: 50 },
    'public.t',
    toFamily('t1', ['public.t']),
    true,
  ],
])('knows whether it has undone %s', (_, change, repaired, family, isUndone) => {
  const search = markRepairs(buildSearch([change]), [{ at: at(1), tables: [repaired], undone: { xid: 1 } }], [family])
  expect(propose(search)).toEqual(isUndone ? [] : [1])
})

it('leaves an undone transaction out of the deletions by the minute', () => {
  const minutes = [0, 1].map((minute) => ({ minute: at(minute), rows: 28, transactions: 1 + 27 * minute }))
  const repair = { at: at(1), tables: ['public.t'], undone: { xid: 1 } }
  const search = markRepairs({ ...buildSearch([{ deleted: 28 }]), minutes }, [repair], [toFamily('t')])
  expect(search.minutes).toEqual(minutes.slice(1))
})

it('does not take a transaction for an earlier one with the same ID', () => {
  const earlier = buildSearch([{ deleted: 50 }, { inserted: 50 }])
  const undone = toUndoneRecord(earlier.candidates[1] as UndoCandidate)
  const later = buildSearch([
    { deleted: 50, time: at(30) },
    { deleted: 400, time: at(31) },
  ])
  for (const record of [undone, { xid: 1 }]) {
    const repairs = [{ at: at(2), xid: 2, tables: ['public.t'], undone: record }]
    const proposed = [earlier, later].map((search) => propose(markRepairs(search, repairs, [toFamily('t')])))
    expect(proposed).toEqual([[], [2, 1]])
  }
})

/** Returns the IDs that fit. `rows` stands in for the replays: it has the returning rows of each ID that matches. */
async function choose(changes: Partial<UndoCandidate>[], scope: object, rows: Record<number, number>) {
  const { fitting } = await chooseCandidate(proposeCandidates(buildSearch(changes), scope), scope, async ({ xid }) => ({
    isFitting: xid in rows,
    returningRows: rows[xid] ?? 0,
  }))
  return fitting.map(({ xid }) => xid)
}

it.each<[string, Partial<UndoCandidate>[], object, Record<number, number>, number[]]>([
  ['the one of many similar deletions that matches', repeat({ deleted: 1 }), { where: 'id = 50' }, { 2: 1 }, [2]],
  [
    'a dropped column, and not a later edit',
    [{ ddl: 'column-dropped' }, { updated: 1 }],
    { revert: ['a'] },
    { 1: 0, 2: 0 },
    [1],
  ],
  ['both of two similar updates', [{ updated: 500 }, { updated: 500 }], {}, { 1: 0, 2: 0 }, [2, 1]],
  ['the update that changed the column', [{ updated: 500 }, { updated: 500 }], { revert: ['a'] }, { 1: 0 }, [1]],
  ['the later loss of the same rows', [{ deleted: 100 }, { deleted: 30 }], {}, { 1: 30, 2: 30 }, [2]],
  ['both of two losses of different rows', [{ deleted: 100 }, { deleted: 30 }], { where: 'a' }, { 1: 9, 2: 2 }, [1, 2]],
  ['a large loss without a small one', [{ deleted: 800 }, { deleted: 20 }], {}, { 1: 800, 2: 20 }, [1]],
])('finds %s', async (_, changes, scope, rows, expected) => {
  expect(await choose(changes, scope, rows)).toEqual(expected)
})

it('refuses a column only if no candidate had it', async () => {
  const { candidates } = buildSearch([{ updated: 9 }, { updated: 9 }])
  const tryWith = (known: number) =>
    chooseCandidate(candidates, { revert: ['a'] }, async ({ xid }) => {
      if (xid !== known) throw errors.inputInvalid('no such column', { object: 'a' })
      return { isFitting: true, returningRows: 0 }
    })
  expect((await tryWith(1)).fitting).toMatchObject([{ xid: 1 }])
  await expect(tryWith(0)).rejects.toThrow('no such column')
})
