/** Tests deltas that read only the changed pages of a table. */
import { afterAll, beforeAll, expect, it } from 'vitest'
import { until } from '../../../src/util/concurrency/wait.ts'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import { backUpAndCompare, updateInvisibly } from '../../support/differential-dump.ts'
import {
  closeLogicalCases,
  cluster,
  configOf,
  createDatabase,
  openLogicalCases,
  openLogicalSource,
  repository,
  restoreAndAsk,
} from '../../support/logical-cases.ts'
import { describePages } from '../../../src/core/points/page-report.ts'
import { connect, queryValue } from '../../support/session.ts'

beforeAll(() => openLogicalCases())
afterAll(closeLogicalCases)

const SCHEMA = `create type state as enum ('open', 'paid'); create type pair as (a int, b state);
  create table t (id int primary key, at timestamptz, note text, state state, pair pair, ratio float8, twice int generated always as (id * 2) stored);
  insert into t select n, now(), md5(n::text) || e'\\n\\t\\\\é', 'open', row(n, 'open')::pair, n / 7.0 from generate_series(1, 20000) n;
  create table other as select n, repeat(md5(n::text), 3) as text from generate_series(1, 5000) n; create table small as select 1 as n`

let serial = 0
async function startCase(sql = '') {
  const database = `case_${++serial}`
  await createDatabase(database, `${SCHEMA}; ${sql}`)
  const full = await backUpAndCompare(cluster, database)
  expect(full.differences).toEqual([])
  const takeDelta = async (more = {}) => {
    const delta = await backUpAndCompare(cluster, database, { base: full.manifest }, more)
    expect(delta.differences).toEqual([])
    return delta
  }
  return { database, base: full.manifest, takeDelta, query: (text: string) => cluster.query(text, database) }
}

it('reads no page of unchanged tables, and passes a full verification', async () => {
  const { takeDelta, query } = await startCase()
  await query('vacuum freeze')
  const { pages, manifest, driver } = await takeDelta()
  expect(pages).toMatchObject({ readPages: 0, readWhole: {} })
  expect((await restoreAndAsk(driver, manifest)).checks.filter(({ ok }) => !ok)).toEqual([])
})

it.each([
  ['an update', `update t set note = 'x' where id = 7777`, 2],
  ['a delete', 'delete from t where id = 7777', 1],
  ['a delete of the first pages', 'delete from t where id < 150', 3],
  ['a delete of the last pages', 'delete from t where id > 19850', 4],
  ['an append', `insert into t (id, note) select generate_series(20001, 20100), repeat('x', 200)`, 5],
  ['scattered updates', `update t set state = 'paid' where id % 1000 = 0`, 22],
])('reads only the pages of %s', async (_, change, maxPages) => {
  const { takeDelta, query } = await startCase()
  await query(change)
  await query('vacuum t')
  const { pages, manifest, driver } = await takeDelta()
  expect(pages.readPages).toBeGreaterThan(0)
  expect(pages.readPages).toBeLessThanOrEqual(maxPages)
  expect((await restoreAndAsk(driver, manifest)).checks.filter(({ ok }) => !ok)).toEqual([])
})

/** Like `startCase`, but each delta builds on the previous one. */
async function startChain(sql = '') {
  const { database, base, query } = await startCase(sql)
  let newest = base
  const addLink = async (change: string, more = {}) => {
    await query(change)
    const delta = await backUpAndCompare(cluster, database, { base: newest }, more)
    expect([delta.differences, delta.pages.violation]).toEqual([[], undefined])
    newest = delta.manifest
    return delta
  }
  return { database, base, addLink }
}

it('reads only the pages that changed since the previous link of a chain, and indexes only those', async () => {
  const { base, addLink } = await startChain()
  await addLink(
    `update t set state = 'paid' where id % 200 = 0; insert into t (id, note) select generate_series(20001, 25000), 'added'`,
  )
  const changes = [
    'delete from t where id = 200',
    'delete from t where id = 22222',
    `update t set note = '' where id = 7777`,
    'select',
  ]
  for (const change of changes) {
    const { pages, manifest } = await addLink(change)
    expect(pages.readPages).toBeLessThanOrEqual(2)
    expect(manifest.chunkIndex?.storedBytes).toBeLessThan((base.chunkIndex?.storedBytes ?? 0) / 10)
  }
  const { manifest, driver } = await addLink('delete from t where id > 21000')
  expect((await restoreAndAsk(driver, manifest)).checks.filter(({ ok }) => !ok)).toEqual([])
})

it('follows a table of a chain that shrinks on disk and grows again', async () => {
  const { addLink } = await startChain()
  await addLink('delete from t where id > 15000')
  await addLink('vacuum t')
  await addLink(`insert into t (id, note) select generate_series(15001, 60000), 'added'`)
  expect((await addLink('delete from t where id = 59000')).pages.readPages).toBe(1)
})

it('skips pages again after a link of the chain that read everything', async () => {
  const { addLink } = await startChain()
  await addLink('delete from t where id % 1000 = 0')
  await addLink('delete from t where id = 1', { skipPages: false })
  expect((await addLink('delete from t where id = 7777')).pages).toMatchObject({ readPages: 2, readWhole: {} })
})

it('finds a hidden change in a page that a link of the chain has stored, in the next full backup', async () => {
  const { database, addLink } = await startChain(
    'create extension pg_surgery; create table roomy (id int, note text) with (fillfactor = 50); insert into roomy select id, note from t',
  )
  const { manifest } = await addLink('delete from roomy where id = 5001')
  await updateInvisibly((sql) => cluster.query(sql, database), 'roomy', `note = 'hidden'`, 'id = 5000')
  expect((await backUpAndCompare(cluster, database, { previous: manifest })).pages.violation?.tables).toEqual([
    'public.roomy',
  ])
})

it('finds the update of a transaction that was open during the full backup', async () => {
  await createDatabase(
    'open',
    `${SCHEMA}; create table roomy (id int, note text) with (fillfactor = 50); insert into roomy select id, note from t`,
  )
  const writer = await connect(cluster.connection('open'))
  await writer.query(`begin; update roomy set note = 'late' where id = 5000`)
  // A later commit puts the open transaction below the snapshot's xmax.
  await cluster.query('insert into small values (2)', 'open')
  const { manifest } = await backUpAndCompare(cluster, 'open')
  await writer.query('commit').finally(() => writer.end())
  expect((await backUpAndCompare(cluster, 'open', { base: manifest })).differences).toEqual([])
})

it.each([
  ['vacuum full t', 'it was rewritten'],
  ['alter table t add extra int default 5', 'its definition has changed'],
  ['alter table t drop ratio', 'its definition has changed'],
  [`alter type state rename value 'open' to 'new'`, 'one of its types has changed'],
  ['alter type pair add attribute c int', 'one of its types has changed'],
  [
    `create function f(int) returns int language sql immutable as 'select 1'; create index on t (f(id))`,
    'a query could run user-defined code',
  ],
])('reads a table whole after: %s', async (change, reason) => {
  const { takeDelta, query } = await startCase()
  await query(change)
  expect((await takeDelta()).pages).toMatchObject({ readPages: 0, readWhole: { 'public.t': reason } })
})

it('reads a table whole if its values are printed as the names of other objects', async () => {
  const { takeDelta, query } = await startCase(`create table named as select array['small'::regclass] as names from t`)
  await query('alter table small rename to tiny')
  expect((await takeDelta()).pages.readWhole).toEqual({ 'public.named': expect.stringContaining('regclass') })
})

it('reads everything after a restart, and with skipPages: false', async () => {
  const { takeDelta } = await startCase()
  expect((await takeDelta({ skipPages: false })).pages).toEqual({})
  await cluster.stop()
  await cluster.start()
  expect((await takeDelta()).pages).toEqual({
    readWhole: { 'public.t': expect.stringContaining('restarted'), 'public.other': expect.any(String) },
    isOutdated: true,
  })
})

it('skips pages that several pg_dump processes have read', async () => {
  await createDatabase('parallel', SCHEMA)
  const tuning = { minParallelBytes: 64 * 1024, jobs: 3 }
  const { manifest } = await backUpAndCompare(cluster, 'parallel', {}, tuning)
  await cluster.query(`update t set note = '' where id = 9; delete from other where n = 4000`, 'parallel')
  expect(await backUpAndCompare(cluster, 'parallel', { base: manifest }, tuning)).toMatchObject({
    differences: [],
    pages: { readPages: 3 },
  })
})

it('reads everything after the crash of a backend, which keeps the start time of the postmaster', async () => {
  const { takeDelta } = await startCase()
  const victim = await connect(cluster.connection())
  const pid = await queryValue<number>(victim, 'select pg_backend_pid()')
  const bystander = await connect(cluster.connection())
  const ended = new Promise<void>((resolve) => bystander.on('end', resolve))
  process.kill(pid, 'SIGKILL')
  await ended
  await until(() => cluster.query('select 1').catch(() => false as const), {
    timeoutMs: 60_000,
    label: 'crash recovery',
  })
  expect((await takeDelta()).pages.readWhole).toMatchObject({ 'public.t': expect.stringContaining('restarted') })
})

it('notices a rewrite that commits while the backup waits for its lock', async () => {
  const { database, takeDelta, query } = await startCase('create index on other (text)')
  const rewriter = await connect(cluster.connection(database))
  await rewriter.query('begin; cluster other using other_text_idx')
  const delta = takeDelta()
  await until(async () => (await query('select from pg_locks where not granted')).length > 0, {
    timeoutMs: 60_000,
    label: 'the backup to wait',
  })
  await rewriter.query('commit').finally(() => rewriter.end())
  expect((await delta).pages.readWhole).toEqual({ 'public.other': 'it was rewritten' })
})

it('reads everything in a database that was copied from its template again', async () => {
  await createDatabase('original', SCHEMA)
  await cluster.query('create database copy template original')
  await cluster.query('delete from other where n = 1', 'copy')
  const { manifest: base } = await backUpAndCompare(cluster, 'copy')
  for (const sql of ['drop database copy', 'create database copy template original']) await cluster.query(sql)
  await cluster.query('delete from other where n = 2', 'copy')
  expect((await backUpAndCompare(cluster, 'copy', { base })).differences).toEqual([])
})

it('says why it reads a table whose name pg_dump cannot match exactly', async () => {
  await cluster.query(`create database latin template template0 encoding 'LATIN1' locale 'C'`)
  await cluster.query(`${SCHEMA}; alter table other rename to "größe"`, 'latin')
  const { manifest: base } = await backUpAndCompare(cluster, 'latin')
  await cluster.query(`update t set note = 'é' where id = 9`, 'latin')
  const { differences, pages } = await backUpAndCompare(cluster, 'latin', { base })
  expect({ differences, ...pages }).toMatchObject({
    differences: [],
    readPages: 2,
    readWhole: { 'public."größe"': expect.stringContaining('not ASCII') },
  })
})

it('reads everything in a second attempt', async () => {
  const { database, base } = await startCase()
  const { pages } = await backUpAndCompare(cluster, database, { base, attempt: 2 })
  expect(pages).toEqual({ readWhole: { 'all tables': 'an earlier attempt failed' } })
})

it('does not store a table without the rows that a new policy hides', async () => {
  await cluster.query('create role reader login in role pg_read_all_data')
  await createDatabase('policy', SCHEMA)
  const server = { binDir: cluster.binDir, connection: (name?: string) => `${cluster.connection(name)} user=reader` }
  const { manifest: base } = await backUpAndCompare(server, 'policy')
  await cluster.query('alter table t enable row level security; create policy few on t using (id < 9)', 'policy')
  const config = { ...configOf(), splitSizes: { own: 32 * 1024, object: 256 * 1024 } }
  const delta = takePoint(openLogicalSource(config, server.connection('policy')), repository, {
    ...nextRequest(),
    base,
  })
  await expect(delta).rejects.toThrow(/row.level security/)
})

it('finds no violation in a full backup after ordinary changes', async () => {
  const { database, base, query } = await startCase()
  await query(`update t set note = 'x' where id % 500 = 0; delete from other where n % 700 = 0`)
  await query('vacuum freeze')
  expect((await backUpAndCompare(cluster, database, { previous: base })).pages).toEqual({})
})

it('keeps skipping off after a violation, until a full backup with skipPages: false', async () => {
  const { database, base, query } = await startCase(
    'create extension pg_surgery; create table roomy with (fillfactor = 50) as table other',
  )
  await updateInvisibly(query, 'roomy', `text = 'hidden'`, 'n = 77')
  expect((await backUpAndCompare(cluster, database, { base })).differences).toHaveLength(1)
  const found = await backUpAndCompare(cluster, database, { previous: base })
  const violation = { base: base.id, foundBy: found.manifest.id, tables: ['public.roomy'] }
  expect(found).toMatchObject({ differences: [], pages: { violation } })
  const next = await backUpAndCompare(cluster, database, { previous: found.manifest })
  expect((await backUpAndCompare(cluster, database, { base: next.manifest })).pages).toEqual({ violation })
  const reset = await backUpAndCompare(cluster, database, { previous: next.manifest }, { skipPages: false })
  const again = await backUpAndCompare(cluster, database, { previous: reset.manifest })
  expect((await backUpAndCompare(cluster, database, { base: again.manifest })).pages).toMatchObject({ readPages: 0 })
})

it('finds a hidden change after a reset of the statistics, or says that it could not compare the pages', async () => {
  await cluster.query('create role without_stats login in role pg_read_all_data')
  const restricted = {
    binDir: cluster.binDir,
    connection: (name?: string) => `${cluster.connection(name)} user=without_stats`,
  }
  const { database, base, query } = await startCase(
    'create extension pg_surgery; create table roomy with (fillfactor = 50) as table other',
  )
  const { manifest: restrictedBase } = await backUpAndCompare(restricted, database)
  await updateInvisibly(query, 'roomy', `text = 'hidden'`, 'n = 77')
  await query(`select pg_stat_reset_shared('archiver')`)

  expect((await backUpAndCompare(cluster, database, { previous: base })).pages.violation?.tables).toEqual([
    'public.roomy',
  ])
  const { pages } = await backUpAndCompare(restricted, database, { previous: restrictedBase })
  expect(describePages(0, pages)).toEqual([
    expect.stringMatching(/public\.roomy.* could not be compared, because .* statistics were reset/),
  ])
})
