/** Tests the marks, holds and proposals for unusual deletions and updates. The clock and the counters are simulated. */
import { describe, expect, it, vi } from 'vitest'
import { groupCounters, type TableActivity } from '../../../../src/core/points/table-activity.ts'
import { countRootRows } from '../../../../src/core/points/table-history.ts'
import type { DatabaseContent } from '../../../../src/core/records/schemas.ts'
import type { RowCounters } from '../../../../src/core/records/table-activity.ts'
import { listTableChanges, watchWrites } from '../../../../src/core/retention/table-changes.ts'
import { TABLE_HOLDS, type WatchInput } from '../../../../src/core/retention/table-shrinks.ts'
import { listApplicablePoints } from '../../../../src/core/warm-standby.ts'
import { readTableReport } from '../../../../src/monitoring/status/table-report.ts'
import { recordRepair } from '../../../../src/restore/record-repair.ts'
import { type BackupOptions, openRepository, source } from '../../../support/simulated-source.ts'

type Writes = Record<string, Partial<TableActivity> & { isRolledBack?: true }>

/** Returns a function that applies writes to four tables of 3,000 rows, and returns the fields of their manifest. */
function simulateTables() {
  const content: DatabaseContent = { tables: {}, sequences: {}, largeObjects: { count: 0, digest: '' }, schema: '' }
  const counters: RowCounters = { epoch: 'first', tables: {} }
  return (writes: Writes) => {
    for (const [oid, table] of ['contacts', 'records', 'orders', 'jobs'].entries()) {
      const name = `public.${table}`
      const { inserted = 0, updated = 0, deleted = 0, isRolledBack } = writes[table] ?? {}
      const old = counters.tables[name] ?? [oid, 0, 0, 0]
      counters.tables[name] = [oid, old[1] + inserted, old[2] + updated, old[3] + deleted]
      const rows = (content.tables[name]?.rows ?? 3000) + inserted - deleted
      if (!isRolledBack) content.tables[name] = { rows, digest: counters.tables[name].join() }
    }
    return structuredClone({ content, counters })
  }
}

async function openDatabase(keepLast = 2) {
  const repository = openRepository({ retention: { keepLast } })
  const write = simulateTables()
  function backUp(writes: Writes = {}, options: BackupOptions = {}) {
    const { content, counters } = write(writes)
    return repository.backUp(1, { content, consistency: { time: new Date().toISOString(), counters }, ...options })
  }
  return {
    ...repository,
    backUp,
    first: await backUp(),
    marks: async () => listTableChanges(await repository.points()).map(({ table, kind }) => `${table} ${kind}`),
    async repair(from: string, table: string, writes: Writes, dataTime?: string) {
      vi.setSystemTime(Date.now() + 60_000)
      await recordRepair(repository.services, source, { from, dataTime, tables: [table] })
      return backUp(writes, { kind: 'post_restore' })
    },
  }
}

describe('an unusual deletion', () => {
  it('holds and proposes the earlier backup although the row count rose, until it is repaired', async () => {
    const db = await openDatabase()
    await db.backUp({ contacts: { inserted: 72, deleted: 62 } })
    for (let count = 0; count < 3; count++) await db.backUp({ contacts: { inserted: 70, deleted: 5 } })
    expect(await db.held()).toEqual([db.first])
    expect(await db.latest({ tables: ['contacts'] })).toMatchObject({
      id: db.first,
      note: expect.stringContaining('about 62 rows of public.contacts were deleted'),
    })

    await db.repair(db.first, 'public.contacts', { contacts: { inserted: 3 } })
    expect(await db.held(), 'most rows are still lost').toEqual([db.first])
    const repaired = await db.repair(db.first, 'public.contacts', { contacts: { inserted: 59 } })
    expect(await db.held()).toEqual([])
    expect((await db.latest({ tables: ['contacts'] })).id).toBe(repaired)
  })

  it('is marked without counters if the row count fell by 40 %', async () => {
    const db = await openDatabase()
    await db.backUp({ orders: { deleted: 1200 } }, { consistency: { time: new Date().toISOString() } })
    expect(await db.marks()).toEqual(['public.orders deleted'])
  })

  it('stays marked if it runs in batches over several backups', async () => {
    const db = await openDatabase()
    const good = await db.backUp({}, { hoursLater: 24 })
    for (let count = 0; count < 5; count++) await db.backUp({ orders: { deleted: 200 } })
    expect(await db.held()).toContain(good)
  })
})

describe('an unusual update', () => {
  const UPDATE = { records: { updated: 3000 } }

  it('holds the earlier backup, and affects no alarm, warm standby or default recovery point', async () => {
    const db = await openDatabase()
    await db.backUp(UPDATE)
    await db.backUp()
    const newest = await db.backUp()
    expect(await db.held()).toEqual([db.first])
    expect(await db.shrink()).toBeUndefined()
    expect(listApplicablePoints(await db.points(), Date.now()).points[0]?.id).toBe(newest)
    expect(await db.latest()).toMatchObject({ id: newest, warnings: [] })
    expect((await db.latest({ tables: ['records'] })).note).toContain(
      'holdfast restore orders --table public.records --revert COLUMN',
    )
  })

  it('ends with its repair, which is neither marked nor hides a mistake in another table or a later one', async () => {
    const db = await openDatabase()
    for (let count = 0; count < 3; count++) {
      await db.backUp(UPDATE)
      expect(await db.marks()).toEqual(['public.records updated'])
      await db.repair(db.first, 'public.records', UPDATE)
      expect(await db.marks()).toEqual([])
    }
    await db.repair(db.first, 'public.orders', UPDATE)
    expect(await db.marks()).toEqual(['public.records updated'])
  })

  it('ends with a repair from the WAL, unless that state is from after the backup', async () => {
    const db = await openDatabase()
    const before = new Date().toISOString()
    await db.backUp(UPDATE)
    await db.repair('the state before transaction 9', 'public.records', UPDATE, new Date(Date.now() + 1).toISOString())
    expect(await db.marks()).toEqual(['public.records updated'])
    await db.repair('the state before transaction 7', 'public.records', UPDATE, before)
    expect(await db.marks()).toEqual([])
  })

  it('ends when it is accepted, or expires', async () => {
    const db = await openDatabase()
    const second = await db.backUp(UPDATE)
    await expect(db.retention.holdPoint(db.request(db.first))).rejects.toThrow('were updated')
    await db.accept(db.first)
    expect(await db.held()).toEqual([])
    await db.backUp({ orders: { updated: 3000 } })
    expect(await db.held()).toEqual([second])
    await db.backUp({}, { hoursLater: TABLE_HOLDS.days * 24 + 1 })
    expect(await db.held()).toEqual([])
  })

  it('neither releases nor displaces a hold for lost rows', async () => {
    const db = await openDatabase()
    const ids = [await db.backUp(UPDATE), await db.backUp({ jobs: { deleted: 2000 } })]
    await expect(db.accept(db.first)).rejects.toMatchObject({ next: expect.stringContaining(`--point ${ids[0]}`) })
    ids.push(await db.backUp({ orders: { deleted: 2000 } }))
    await db.backUp({ contacts: { inserted: 70, deleted: 62 } })
    expect(await db.held()).toEqual(ids)
  })
})

it('does not mark writes that were rolled back', async () => {
  const db = await openDatabase()
  await db.backUp({ records: { updated: 3000, deleted: 3000, isRolledBack: true } })
  expect(await db.marks()).toEqual([])
})

it('the history has the writes since the previous recovery point that still exists', async () => {
  const db = await openDatabase(9)
  const pruned = await db.backUp({ orders: { inserted: 1, updated: 2 } })
  await db.backUp({ orders: { inserted: 4, deleted: 3 } })
  await (await db.services.catalog('hot')).deletePoint(source, pruned)
  const { states } = await readTableReport(db.services, db.services.config, source, 'orders')
  expect(states.map(({ activity }) => activity)).toEqual([undefined, { inserted: 5, updated: 2, deleted: 3 }])
})

it('marks no queue, busy table or periodic job for a year after their third run, but then marks a mistake', () => {
  const write = simulateTables()
  const scatter = (hour: number, max: number) =>
    Math.floor((Math.abs(Math.sin(hour * 12.9898) * 43_758.5453) % 1) * max)
  const replace = (rows: number) => ({ inserted: rows, deleted: rows })
  let previous: WatchInput['previous'] | undefined
  function backUp(hour: number, writes: Writes) {
    const { content, counters } = write(writes)
    const at = new Date(Date.UTC(2026, 0, 1, hour)).toISOString()
    const current = { id: at, at, rows: countRootRows(content), counters: groupCounters(content, counters) }
    const history = previous && watchWrites({ current, previous, shrinks: [], repairs: [] })
    previous = { ...current, watch: { backups: hour, peaks: {}, volatile: {}, shrinks: [], writes: history } }
    return history
  }

  const end = (365 + 62) * 24
  const lastMarkedDay: Record<string, number> = {}
  for (let hour = 0; hour < end; hour++) {
    const writes = {
      jobs: { ...replace(scatter(hour, 9000)), updated: scatter(hour + 1, 20_000) },
      contacts: { ...replace(scatter(hour, 8)), updated: hour % 24 > 8 ? scatter(hour, 2000) : 3 },
      records: replace(hour % (7 * 24) === 5 ? 900 : 2),
      orders: { updated: hour % (31 * 24) === 5 ? 3000 : 20 },
    }
    // The backups stop for two days.
    if (hour > 5000 && hour < 5048) write(writes)
    else for (const { table } of backUp(hour, writes)?.changes ?? []) lastMarkedDay[table] = Math.floor(hour / 24)
  }
  expect(lastMarkedDay).toEqual({ 'public.jobs': 0, 'public.contacts': 0, 'public.records': 14, 'public.orders': 45 })
  const history = backUp(end, { contacts: replace(62) })
  expect(history?.changes).toMatchObject([{ table: 'public.contacts', rows: 62 }])
  expect(history?.samples.length).toBeLessThanOrEqual(24)
})
