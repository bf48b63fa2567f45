/**
 * Tests what follows a mistake in a table: its alarm, the choice of a recovery point, and the repair. The clock is
 * simulated.
 */
import { describe, expect, it, vi } from 'vitest'
import type { Repair } from '../../../../src/core/records/repair.ts'
import { TABLE_HOLDS } from '../../../../src/core/retention/table-shrinks.ts'
import { computeSourceStatus } from '../../../../src/monitoring/status/recovery-objectives.ts'
import { readTableReport } from '../../../../src/monitoring/status/table-report.ts'
import { recordRepair, toRepair } from '../../../../src/restore/record-repair.ts'
import { type BackupOptions, openRepository, source } from '../../../support/simulated-source.ts'

type Rows = Record<string, number>

function openDatabase(settings: object = { retention: { keepWithin: '2d', daily: 7 } }) {
  const repository = openRepository(settings)
  const { services, points } = repository

  /**
   * Backs up tables with these rows, 15 minutes after the last backup by default. `customers` keeps the whole source
   * from shrinking.
   */
  function backUp(rows: Rows, { columns, partitionParents, ...options }: BackupDetails = {}) {
    const all = Object.entries({ customers: 100_000, ...rows }).map(([name, count]) => [
      `public.${name}`,
      { rows: count, digest: '' },
    ])
    const content = {
      tables: Object.fromEntries(all),
      columns,
      partitionParents,
      sequences: {},
      largeObjects: { count: 0, digest: '' },
    }
    return repository.backUp(1, { hoursLater: 0.25, content: { ...content, schema: '' }, ...options })
  }
  const repair = (details: Omit<Repair, 'at'>) => {
    vi.setSystemTime(Date.now() + 60_000)
    return recordRepair(services, source, details)
  }
  return {
    ...repository,
    backUp,
    repair,
    status: async () => computeSourceStatus(source, await points()),
    restoreInPlace: async (id: string, options = {}) =>
      repair(toRepair((await (await services.catalog('hot')).readManifest(source, id)).manifest, options)),
    /** Takes backups, and returns their IDs. Fails if one raises an alarm. */
    async run(count: number, getRows: (index: number) => Rows, hoursLater = 0.25) {
      const ids: string[] = []
      for (let index = 0; index < count; index++) {
        ids.push(await backUp(getRows(index), { hoursLater }))
        expect(await repository.shrink(), `backup ${index}`).toBeUndefined()
      }
      return ids
    },
  }
}
type BackupDetails = BackupOptions & {
  columns?: Record<string, Record<string, string>>
  partitionParents?: Record<string, string>
}

const listWarningIds = ({ warnings }: { warnings: { id: string }[] }) => warnings.map(({ id }) => id)

describe('after a repair without a later backup', () => {
  it('a restore in place makes the restored recovery point the default, and retention keeps it', async () => {
    const db = openDatabase({ retention: { keepLast: 2 } })
    const good = await db.backUp({ orders: 5000, customers: 1 })
    await db.backUp({ orders: 0, customers: 1 })
    const damaged = await db.backUp({ orders: 15, customers: 1 })
    await db.restoreInPlace(good)
    expect(await db.latest()).toMatchObject({
      id: good,
      warnings: [{ id: 'point-choice', message: expect.stringContaining(damaged) }],
    })
    expect(await db.status()).toMatchObject({ newest: good, shrink: undefined, tableShrinks: undefined })
    expect((await db.retention.planRetention({ source })).keep.map(({ id }) => id)).toContain(good)
    expect(listWarningIds(await db.latest({ recoveryPoint: damaged }))).toEqual(['forked-history'])
  })

  it('a restore of the safety backup undoes the first restore', async () => {
    const db = openDatabase()
    const old = await db.backUp({ orders: 10 })
    const newest = await db.backUp({ orders: 20 })
    const safety = await db.backUp({ orders: 21 }, { kind: 'pre_restore' })
    await db.restoreInPlace(old)
    await db.backUp({ orders: 10 }, { kind: 'post_restore' })
    await db.restoreInPlace(safety)
    const choice = await db.latest()
    expect(choice.id).toBe(newest)
    expect(listWarningIds(choice)).toContain('lacks-repair')
  })

  it.each([
    [
      'a copy-back',
      (db: ReturnType<typeof openDatabase>, from: string) => db.repair({ from, tables: ['public.orders'] }),
    ],
    [
      'a restore of one part',
      (db: ReturnType<typeof openDatabase>, from: string) => db.restoreInPlace(from, { parts: ['a'] }),
    ],
  ])('%s leaves the newest as the default, with a warning until the next backup', async (_, repair) => {
    const db = openDatabase()
    const good = await db.backUp({ orders: 5000 })
    const damaged = await db.backUp({ orders: 4000 })
    await repair(db, good)
    expect(await db.latest()).toMatchObject({ id: damaged, warnings: [{ id: 'lacks-repair' }] })
    expect(listWarningIds(await db.latest({ recoveryPoint: damaged }))).toEqual(['lacks-repair'])
    const later = await db.backUp({ orders: 5000 })
    expect(await db.latest()).toMatchObject({ id: later, warnings: [] })
  })

  it('a replaced recovery point keeps its mark after the one with the record is deleted', async () => {
    const db = openDatabase()
    const [good = '', replaced, withRecord = ''] = await db.run(3, () => ({ orders: 50 }))
    await db.restoreInPlace(good)
    await db.backUp({ orders: 50 })
    await (await db.services.catalog('hot')).deletePoint(source, withRecord)
    expect((await db.points()).filter(({ fork }) => fork).map(({ id }) => id)).toEqual([replaced])
  })
})

describe('a table that shrinks', () => {
  /** Row counts that depend only on the number of the backup, and look random. */
  const scatter = (index: number, max: number) =>
    Math.floor((Math.abs(Math.sin(index * 12.9898) * 43_758.5453) % 1) * max)
  const ROUTINES: Record<string, (index: number) => Rows> = {
    'a queue of random depth': (index) => ({ jobs: scatter(index + 1, 2000) }),
    'a queue that is larger than all other tables': (index) => ({
      jobs: index % 5 === 4 ? 900_000 : scatter(index, 20),
    }),
    'a queue that has one long backlog': (index) => ({ jobs: index > 20 && index < 80 ? index * 100 : 3 }),
    'a queue that is busy during the day': (index) => ({ jobs: index < 60 ? 200 + scatter(index + 1, 100) : 0 }),
    'sessions that are purged every night': (index) => ({
      sessions: 100 + ((index + 30) % 96) * 50 * Number(index > 5),
    }),
    'chunks that expire': (index) =>
      Object.fromEntries([0, 1, 2].map((age) => [`chunk_${Math.floor(index / 8) + age}`, 4000])),
  }

  it.each(Object.entries(ROUTINES))(
    'raises no alarm in 96 backups of %s, unlike an emptied table beside it',
    async (_, getRows) => {
      const db = openDatabase()
      const ids = await db.run(96, (index) => ({ orders: 1000 + index * 50, ...getRows(index) }))
      expect((await db.held()).length).toBeLessThanOrEqual(TABLE_HOLDS.points)
      await db.backUp({ orders: 15, ...getRows(96) })
      expect(await db.shrink()).toMatchObject({ table: 'public.orders', before: 5750, after: 15, heldId: ids.at(-1) })
    },
  )

  it('holds the earlier backup without an alarm if its history is short, until that is accepted', async () => {
    const db = openDatabase({ retention: { keepLast: 2 } })
    const [good = ''] = await db.run(6, (index) => ({ orders: index === 0 ? 5069 : 15 }))
    expect((await db.status()).tableShrinks).toMatchObject([
      { table: 'public.orders', heldId: good, before: 5069, after: 15 },
    ])
    expect(await db.held()).toEqual([good])
    expect(listWarningIds(await db.latest())).toEqual(['source-shrank'])
    await expect(db.retention.holdPoint(db.request(good))).rejects.toMatchObject({
      next: expect.stringContaining('accept shrink'),
    })
    await db.accept(good)
    expect(await db.held()).toEqual([])
    await db.run(2, () => ({ orders: 15 }))
    expect(await db.ids()).not.toContain(good)
  })

  it('keeps at most three backups, those of the largest losses, and for a limited time', async () => {
    const db = openDatabase({ retention: { keepLast: 2 } })
    const sizes = [9000, 20, 30, 8000, 7000]
    const getRows = (index: number) =>
      Object.fromEntries(sizes.map((rows, at) => ['abcde'.charAt(at), index > at ? 0 : rows]))
    const ids = await db.run(6, getRows)
    expect(await db.held()).toEqual([ids[0], ids[3], ids[4]])
    await db.run(TABLE_HOLDS.days + 1, () => getRows(6), 24)
    expect(await db.held()).toEqual([])
  })

  it('holds the last complete backup if a DELETE spans several backups', async () => {
    const db = openDatabase()
    const ids = await db.run(60, () => ({ orders: 1000 }))
    for (const orders of [800, 600, 400, 100, 0]) await db.backUp({ orders })
    expect(await db.shrink()).toMatchObject({ before: 1000, heldId: ids.at(-1) })
    expect(await db.held()).toEqual([ids.at(-1)])
  })

  it('raises an alarm for a dropped table with daily backups, but not for a renamed table or an old partition', async () => {
    const db = openDatabase()
    const partitionParents = { 'public.may': 'public.log', 'public.june': 'public.log', 'public.july': 'public.log' }
    const backUp = (rows: Rows) => db.backUp(rows, { hoursLater: 24, partitionParents })
    for (let day = 0; day < 8; day++) await backUp({ orders: 500, users: 70, may: 900, june: 900, july: 900 })
    await backUp({ orders: 500, accounts: 70, june: 900, july: 900 })
    expect(await db.status()).toMatchObject({ shrink: undefined, tableShrinks: [{ table: 'public.users' }] })
    await backUp({ accounts: 70, june: 900, july: 900 })
    expect(await db.shrink()).toMatchObject({ table: 'public.orders', isDropped: true })
  })

  it('ends the alarm with the repair of each table, and raises it again for the next mistake', async () => {
    const db = openDatabase()
    const [from] = await db.run(60, () => ({ orders: 1000, items: 3000 }))
    await db.backUp({ orders: 0, items: 0 })
    expect(await db.shrink()).toMatchObject({ tables: ['public.items', 'public.orders'] })
    await db.backUp({ orders: 0, items: 3000 })
    expect(await db.shrink(), 'new rows are no repair').toMatchObject({ table: 'public.items' })
    await db.repair({ from, tables: ['public.items'] })
    await db.backUp({ orders: 0, items: 3000 }, { kind: 'post_restore' })
    expect(await db.shrink()).toMatchObject({ table: 'public.orders' })
    await db.backUp({ orders: 1000, items: 3000 }, { kind: 'post_restore' })
    expect(await db.held()).toEqual([])
    await db.backUp({ orders: 0, items: 3000 })
    expect(await db.shrink()).toMatchObject({ table: 'public.orders' })
  })

  it('refuses to accept one loss while a later one is unknown to the operator', async () => {
    const db = openDatabase()
    const ids = await db.run(60, () => ({ orders: 1000, items: 3000 }))
    const between = await db.backUp({ orders: 0, items: 3000 })
    await db.backUp({ orders: 0, items: 0 })
    await expect(db.accept(ids.at(-1) ?? '')).rejects.toMatchObject({
      message: expect.stringContaining('public.items'),
    })
    await db.accept(between)
    expect(await db.held()).toEqual([])
  })
})

describe('a table restore without a recovery point', () => {
  it.each([
    ['a DELETE, three backups ago', [5000, 5069, 0, 15, 14], 1],
    ['a DELETE of a few rows', [5000, 5069, 5068, 5100], 1],
    ['a DELETE among routine ones', [5000, 4990, 5069, 4000, 4020, 4015], 2],
    ['the later of two', [9000, 5000, 5069, 15, 20], 2],
    ['a DROP TABLE', [10, 12, undefined, undefined], 1],
    ['no loss', [10, 12, 12], 2],
  ])('proposes the last one before %s', async (_, counts, expected) => {
    const db = openDatabase()
    const ids: string[] = []
    for (const orders of counts) ids.push(await db.backUp(orders === undefined ? {} : { orders }))
    expect((await db.latest({ tables: ['Orders'] })).id).toBe(ids[expected])
  })

  it('says why, and names an earlier large loss', async () => {
    const db = openDatabase()
    const [first, , second] = await db.run(4, (index) => ({ orders: [9000, 5000, 5069, 15][index] ?? 0 }))
    const { note } = await db.latest({ tables: ['public.orders'] })
    expect(note).toMatch(
      new RegExp(
        `^${second} was chosen, because public.orders shrank from 5,069 rows to 15 between .*${first} has those`,
      ),
    )
  })

  it('names the backup before a column was removed, if no rows were lost', async () => {
    const db = openDatabase()
    const before = await db.backUp({ orders: 5 }, { columns: { 'public.orders': { id: 'integer', note: 'text' } } })
    const newest = await db.backUp({ orders: 5 }, { columns: { 'public.orders': { id: 'integer' } } })
    const note = expect.stringMatching(
      new RegExp(`column note \\(text\\) removed.*holdfast restore orders ${before} --table`),
    )
    expect(await db.latest({ tables: ['orders'] })).toMatchObject({ id: newest, note })
  })

  it('precedes the losses of all named tables', async () => {
    const db = openDatabase()
    const ids = await db.run(4, (index) => ({
      orders: index < 3 ? 500 : 0,
      items: index < 2 ? 900 : 0,
      notes: 100 - Math.sign(index),
    }))
    expect((await db.latest({ tables: ['orders', 'items', 'notes'] })).id).toBe(ids[1])
  })
})

it('a time selects the newest backup at or before it, even one that a later restore replaced', async () => {
  const db = openDatabase()
  const [first = '', second] = await db.run(3, () => ({ orders: 1 }))
  const times = (await db.points()).map(({ createdAt }) => Date.parse(createdAt))
  const at = (index: number, offsetMs: number) =>
    db.latest({ notAfter: new Date((times[index] ?? 0) + offsetMs).toISOString() })
  await db.restoreInPlace(first)
  expect(await at(1, 0)).toMatchObject({ id: second, warnings: [{ id: 'forked-history' }] })
  expect(await at(1, -1)).toMatchObject({ id: first, note: expect.stringContaining('15 min') })
  expect((await at(2, 120_000)).id).toBe(first)
  await expect(at(0, -1)).rejects.toMatchObject({ code: 'TARGET_OUT_OF_RANGE' })
  await expect(at(2, 86_400_000)).rejects.toThrow('in the future')
})

it('the history of a table has its rows and the changes of its columns', async () => {
  const db = openDatabase()
  await db.backUp({ '"Orders"': 5 }, { columns: { 'public."Orders"': { id: 'integer', note: 'text' } } })
  await db.backUp({ '"Orders"': 7 }, { columns: { 'public."Orders"': { id: 'bigint', '"user"': 'text' } } })
  await db.backUp({})
  const read = (table: string) => readTableReport(db.services, db.services.config, source, table)
  const changes = ['column id changed from integer to bigint', 'column note (text) removed', 'column user (text) added']
  expect((await read('"Orders"')).states).toMatchObject([
    { rows: 5, changes: [] },
    { rows: 7, changes },
    { rows: undefined },
  ])
  await expect(read('custmers')).rejects.toMatchObject({
    code: 'NOT_FOUND',
    next: expect.stringContaining('public.customers'),
  })
})
