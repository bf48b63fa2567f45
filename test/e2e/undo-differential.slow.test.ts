/**
 * Repairs random mistakes while writers run, and compares the result with a model. The writers make each change in the
 * table and in the model, in one transaction. `HOLDFAST_TEST_MINUTES=10` repeats the rounds for that long, and
 * `HOLDFAST_TEST_SEED` repeats their mistakes.
 */
import { afterAll, beforeAll, expect, it } from 'vitest'
import { createRandom } from '../../scripts/rounds/random.ts'
import { fetchTargetFingerprint } from '../../scripts/sources/restore-scenario.ts'
import { openPageStack, type PageStack } from '../support/page-stack.ts'
import { connect } from '../support/session.ts'

const SEED = Number(process.env['HOLDFAST_TEST_SEED'] ?? Date.now() % 1_000_000)
const DURATION_MS = Number(process.env['HOLDFAST_TEST_MINUTES'] ?? 0) * 60_000
const ROWS = 20_000
const OWNERS = 20
const random = createRandom(SEED)
const pick = <T>(choices: readonly T[]): T => choices[random(choices.length)] as T
const counts = { deletions: 0, updates: 0, repairedRows: 0, writes: 0 }

let shop: PageStack
const sql = (text: string) => shop.cluster.query(text, 'shop')
const backUp = () => shop.stack.run('backup', { source: 'shop' })

beforeAll(async () => {
  shop = await openPageStack()
  await sql(`create table items (id int primary key, owner int, label text, data jsonb, padding text default repeat('.', 200));
    insert into items select n, n % ${OWNERS}, (array[null, '', '\\N', e'a\\tb\\n\\\\.', '("größer",)'])[n % 7], to_jsonb(n) from generate_series(1, ${ROWS}) n;
    create sequence next_id start ${ROWS + 1};
    create table tags (item int references items on delete cascade, name text); create index on tags (item);
    insert into tags select id, 'same' from items, generate_series(1, id % 3);
    create table model as select id, owner, label, data from items; alter table model add primary key (id)`)
})
afterAll(() => shop.close())

/** Runs `body` while two sessions write. */
async function withWriters<T>(body: () => Promise<T>): Promise<T> {
  let isRunning = true
  const write = async (next: typeof random) => {
    const client = await connect(shop.cluster.connection('shop'))
    await client.query('set search_path = public')
    while (isRunning) {
      const id = 1 + next(ROWS)
      const value = `'"edit ${++counts.writes}"'`
      const edit = (column: string) =>
        `with e as (update items set ${column} = ${value} where id = ${id} returning id) update model set ${column} = ${value} where id in (table e)`
      const statements = [
        ...['label', 'data', 'label', 'data', 'label', 'data'].map(edit),
        `with d as (delete from items where id = ${id} returning id) delete from model where id in (table d)`,
        `with i as (insert into items values (nextval('next_id'), ${next(OWNERS)}) returning id, owner) insert into model table i`,
      ]
      await client.query(statements[next(statements.length)] as string)
      // Limits the rate of writes, so that the mistake stays the largest change.
      await client.query('select pg_sleep(0.04)')
    }
    await client.end()
  }
  const writers = [1, 2].map(() => write(createRandom(random(1e9))))
  return body().finally(() => {
    isRunning = false
    return Promise.all(writers)
  })
}

/** The mistake leaves the model alone, except in the rows that the repair does not select. */
async function runRound(isDeletion: boolean, confirm: string): Promise<void> {
  const owner = random(OWNERS)
  const other = `owner = ${(owner + 1) % OWNERS} and id % 53 = ${random(53)}`
  const revert = isDeletion ? undefined : pick([['label'], ['data'], ['label', 'data']])
  const assignments = revert?.map((column) => `${column} = '-${counts.updates + 1}'`).join()
  const where = isDeletion || random(2) === 0 ? `owner = ${owner}` : undefined
  const change = (table: string) => (isDeletion ? `delete from ${table}` : `update ${table} set ${assignments}`)
  counts[isDeletion ? 'deletions' : 'updates'] += 1

  await backUp()
  await sql(`${change('items')} where ${where ?? 'true'}`)
  if (where) await sql(`${change('items')} where ${other}; ${change('model')} where ${other}`)
  await backUp()

  await withWriters(async () => {
    for (let count = random(3); count > 0; count--) await backUp()
    const request = { source: 'shop', revert, requestedBy: 'ana' }
    const { instance, tables = [] } = await shop.stack.run('restore', { ...request, tables: ['items'], where })
    const names = tables.map(({ name }) => name)
    const copied = await shop.stack.run('copyBack', { ...request, instance, tables: names, confirm: revert && confirm })
    if (!copied.isInstanceRemoved) await shop.stack.run('discardInstance', { source: 'shop', instance })

    // The writers edit and delete some of the rows with wrong values.
    expect(copied.warnings.filter(({ id }) => isDeletion || id !== 'conflicts')).toEqual([])
    for (const [index, { rows }] of copied.tables.entries()) {
      const { counts: missing, rowChanges } = tables[index] ?? {}
      expect(rows).toBeLessThanOrEqual(rowChanges?.reverted ?? missing?.restored ?? 0)
      counts.repairedRows += rows
    }
  })

  const differences = `select id, i::text, m::text from (select id, owner, label, data from items) i full join model m using (id)
    where i::text is distinct from m::text limit 5`
  expect(await sql(differences), `seed ${SEED}`).toEqual([])
  const wrongTags = `select id from items where id <= ${ROWS} and id % 3 <> (select count(*) from tags where item = id) limit 5`
  expect(await sql(wrongTags), `seed ${SEED}`).toEqual([])
}

it('changes no row outside the preview, and loses no later edit', { timeout: DURATION_MS + 600_000 }, async () => {
  await backUp()
  const confirm = await fetchTargetFingerprint(shop.stack.run, { source: 'shop', inPlace: true, requestedBy: 'ana' })
  const end = Date.now() + DURATION_MS
  for (let round = 0; round < 2 || Date.now() < end; round++) await runRound(round % 2 === 0, confirm)
  process.stdout.write(`seed ${SEED}: ${JSON.stringify(counts)}\n`)
})
