/** Tests sessions and dumps through a real PgBouncer. */
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { startPgBouncer } from '../../../scripts/toolbox/pgbouncer.ts'
import { queryRow, withClient } from '../../../src/postgres/connection/client.ts'
import { psqlEnvironment } from '../../../src/postgres/connection/session-settings.ts'
import { contextFor, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  roundTrip,
  runInPlace,
} from '../../support/logical-cases.ts'

beforeAll(async () => {
  await openLogicalCases()
  await createDatabase(
    'shop',
    `create table orders as select n as id, now() as placed, 'abc'::bytea as token from generate_series(1, 100) n;
     create role visitor;
     alter database shop set timezone = 'Asia/Tokyo';
     alter database shop set statement_timeout = '5min'`,
  )
})
afterAll(closeLogicalCases)

async function startPooler(settings: Record<string, string>, users?: string[]) {
  const pooler = await startPgBouncer({
    database: { host: cluster.address, port: cluster.port, dbname: 'shop' },
    settings,
    users,
  })
  onTestFinished(() => pooler.stop())
  return pooler
}

async function setDefault(name: string, value: string): Promise<void> {
  await cluster.query(`alter database shop set ${name} = ${value}`)
  onTestFinished(async () => void (await cluster.query(`alter database shop reset ${name}`)))
}

const SETTINGS_SQL = `select current_setting('search_path') as path, current_setting('statement_timeout') as timeout`
const DEFAULTS = { path: '"$user", public', timeout: '5min' }
const OPTIONS: [string, Record<string, string>][] = [
  ['refuses', {}],
  ['drops', { ignore_startup_parameters: 'options' }],
]

it.each(OPTIONS)('backs up through a pool of four in session mode that %s the startup options', async (_, settings) => {
  await setDefault('role', 'visitor')
  const pooler = await startPooler({ pool_mode: 'session', default_pool_size: '4', ...settings })
  expect(await queryRow(pooler.connection(), SETTINGS_SQL)).toEqual({ path: 'pg_catalog,pg_temp', timeout: '0' })
  const source = driverOf({}, pooler.connection())
  expect((await source.preflight(contextFor())).checks.filter(({ ok }) => !ok)).toEqual([])
  const { checks, warnings } = await roundTrip(source)
  expect(checks).toContainEqual(
    expect.objectContaining({ name: 'table public.orders', expected: expect.stringContaining('100 rows') }),
  )
  expect([...warnings, ...checks.filter(({ ok }) => !ok)]).toEqual([])
  expect(await pooler.query(SETTINGS_SQL)).toEqual([DEFAULTS])
})

it.each(OPTIONS)(
  'reads a large table in a thread through a pool of four that %s the startup options',
  async (_, settings) => {
    const pooler = await startPooler({ pool_mode: 'session', default_pool_size: '4', ...settings })
    const tuning = { minParallelBytes: 1, splitSizes: { own: 1, object: 100_000 } }
    const backUp = (connection: string, skipPages: boolean) =>
      takePoint(driverOf({ parts: ['database'], skipPages }, connection, tuning), repository, nextRequest())
    const { content, consistency, artifacts } = await backUp(pooler.connection(), true)
    expect([content, consistency.pages]).toEqual([(await backUp(cluster.connection('shop'), false)).content, undefined])
    expect(artifacts.map(({ part }) => part)).toContain('database/data-1/000001')
  },
)

it('refuses the restore of a superuser through a pooler, and names the way around it', async () => {
  const pooler = await startPooler({ pool_mode: 'session' }, ['visitor'])
  const source = driverOf({}, pooler.connection())
  await expect(inPlaceOf(source).preview(await takePoint(source, repository, nextRequest()))).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
    next: expect.stringContaining('--server NAME --into shop'),
  })
})

it.each(OPTIONS)(
  'restores in place as an owner through a pooler that %s the startup options',
  async (kind, settings) => {
    const [owner, database] = [`owner_${kind}`, `owned_${kind}`]
    await cluster.query(`create role ${owner} login createdb createrole`)
    await cluster.query(`create database ${database} owner ${owner} strategy file_copy`)
    const fill = 'create table t as select n, now() as at from generate_series(1, 1000) n; grant select on t to visitor'
    await cluster.query(`set role ${owner}; ${fill}`, database)
    const pooler = await startPooler({ pool_mode: 'session', ...settings }, [owner])
    const connection = pooler.connection(database).replace('user=postgres', `user=${owner}`)
    // Such sizes make the restore stream the table, and compare it in its own session.
    const source = driverOf({ rolePasswords: false }, connection, { splitSizes: { own: 1000, object: 4000 } })
    const manifest = await takePoint(source, repository, nextRequest())
    await cluster.query('delete from t', database)
    expect((await runInPlace(inPlaceOf(source), manifest)).warnings).toEqual([])
    const sql = `select count(*)::int as n, has_table_privilege('visitor', 'public.t', 'select') as granted from public.t`
    expect(await queryRow(connection, sql)).toEqual({ n: 1000, granted: true })
  },
)

const SHARING: [string, Record<string, string>][] = [
  ['transaction mode', {}],
  ['transaction mode that drops the startup options', { ignore_startup_parameters: 'options' }],
  ['transaction mode that rotates its connections', { server_round_robin: '1' }],
  ['statement mode', { pool_mode: 'statement' }],
]

it.each(SHARING)('refuses a pooler in %s, and changes no setting of its connections', async (_, settings) => {
  const pooler = await startPooler(settings)
  // Overlapping sessions fill the pool with two server connections.
  await withClient(pooler.connection(), { isPooled: true }, async (client) => {
    if (settings['pool_mode'] !== 'statement') await client.query('begin')
    await pooler.query('select')
    await client.query('commit')
  })
  await expect(queryRow(pooler.connection(), 'select')).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
    message: expect.stringContaining('not in session mode'),
  })
  for (let turn = 0; turn < 2; turn++) expect(await pooler.query(SETTINGS_SQL)).toEqual([DEFAULTS])
})

it('refuses a backup if a default setting would change the dump, and prints a fix that works', async () => {
  await setDefault('bytea_output', 'escape')
  const pooler = await startPooler({ pool_mode: 'session' })
  const check = async () =>
    (await driverOf({}, pooler.connection()).preflight(contextFor())).checks.find(({ name }) => name === 'pooler')
  const failed = await check()
  expect(failed).toMatchObject({ ok: false, required: true })
  await cluster.query(/alter role .*/.exec(failed?.next ?? '')?.[0] ?? '')
  await pooler.admin('RECONNECT')
  expect(await check()).toMatchObject({ ok: true })
})

it('does not let psql run through a pooler without its safe search path', async () => {
  const pooler = await startPooler({ pool_mode: 'session', ignore_startup_parameters: 'options' })
  await queryRow(pooler.connection(), 'select')
  expect(() => psqlEnvironment(pooler.connection())).toThrow('connection pooler')
})
