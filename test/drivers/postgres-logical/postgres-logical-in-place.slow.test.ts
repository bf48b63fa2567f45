import { readdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it, onTestFinished } from 'vitest'
import { describeRestorePreview } from '../../../activities/restore/describe-preview.ts'
import { type Cluster, createCluster, POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import { logicalSource } from '../../../src/config/schema.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { inPlaceOf, type InPlaceSteps, openLogicalSource } from '../../support/logical-cases.ts'
import { connect } from '../../support/session.ts'
import { FEW_ORDERS, fillShop } from '../../support/shop.ts'
import { warningsOf } from '../../support/warnings.ts'

let cluster: Cluster
let repository: Repository
let manifest: Manifest
let live: InPlaceSteps
const config = logicalSource.parse({
  driver: 'postgres-logical',
  connection: '${env:UNUSED}',
  repository: 'hot',
  binDir: POSTGRES_BIN,
})
const databases = async () =>
  (await cluster.query('select datname from pg_database order by 1')).map(({ datname }) => String(datname))
const count = async (database = 'shop') =>
  Number((await cluster.query('select count(*)::int as n from sales.orders', database))[0]?.['n'])

async function createShop(): Promise<void> {
  for (const name of await databases())
    if (/shop/.test(name)) await cluster.query(`drop database "${name}" with (force)`)
  await cluster.query('create database shop strategy file_copy')
  await fillShop(cluster, 'shop', FEW_ORDERS)
}

/** Creates the shop with rows and a table deleted, to simulate data loss after the backup. */
async function createDamagedShop(): Promise<void> {
  await createShop()
  await cluster.query('delete from sales.lines; delete from sales.orders where id > 10; drop table empty', 'shop')
}

beforeAll(async () => {
  cluster = await createCluster({ settings: { wal_level: 'logical', autovacuum: 'off' } })
  repository = await openRepository()
  await createShop()
  const driver = openLogicalSource(config, cluster.connection('shop'))
  live = inPlaceOf(driver, repository)
  manifest = await takePoint(driver, repository, nextRequest())
})
afterAll(async () => {
  await cluster?.destroy()
  if (repository) await rm(repository.dir, { recursive: true, force: true })
})

const KEPT = [
  expect.stringMatching(/^the old database is kept as shop_pre_restore_[\d_]+ with all writes since /),
  expect.stringMatching(/^to inspect it: alter database "shop_pre_restore_[\d_]+" allow_connections true$/),
  expect.stringMatching(/^to delete it: drop database "shop_pre_restore_[\d_]+"$/),
]

it('previews the tables and rows that would be lost, while a table is locked', async () => {
  onTestFinished(createShop)
  await cluster.query(
    `create table "New, one" as select generate_series(1, 30) n; drop table empty; delete from sales.lines; create extension pg_buffercache;
     create table of_extension (); alter extension pg_buffercache add table of_extension`,
    'shop',
  )
  await cluster.query('vacuum analyze', 'shop')
  const orders = await count()
  const other = await connect(cluster.connection('shop'))
  await other.query('begin; lock table sales.orders')
  const tables = { ...manifest.content?.tables, 'sales.orders': { rows: orders - 7, digest: '' } }
  const older = { ...manifest, content: manifest.content && { ...manifest.content, tables } }
  const facts = await live.preview(older).finally(() => other.end())
  const { loss, details, changes, atRisk } = describeRestorePreview({
    manifest,
    options: {},
    safetyBackup: true,
    ...facts,
  })
  expect(loss.slice(0, 3)).toEqual([
    expect.stringContaining('All changes to the live data'),
    '1 table that the backup does not contain, with about 30 rows.',
    'About 7 rows that 1 table gained since the backup.',
  ])
  expect(details?.[0]).toBe('- public."New, one"  (about 30 rows now, not in the backup)')
  expect(details).toContainEqual(expect.stringMatching(/^~ sales.lines {2}\(about 0 rows now, [1-9]\d* in the backup/))
  expect(details).toContain('+ public.empty  (0 rows in the backup)')
  expect(changes?.items[0]).toMatchObject({ change: 'removed', name: 'public."New, one"' })
  expect(atRisk).toMatchObject({ removed: 1 })
})

describe('the preflight check of a restore in place', () => {
  it('rejects a missing or wrong fingerprint and prints the correct command', async () => {
    const fingerprint = await live.fingerprint()
    expect(fingerprint).toMatch(/^\d+\/shop\/\d+$/)
    const refused = {
      code: 'CONFIRM_MISMATCH',
      object: fingerprint,
      next: expect.stringContaining(`holdfast restore orders ${manifest.id} --in-place --confirm ${fingerprint}`),
    }
    await expect(live.check(manifest, '')).rejects.toMatchObject(refused)
    await expect(live.check(manifest, fingerprint.replace('shop', 'shoq'))).rejects.toMatchObject(refused)
    await expect(live.commit(manifest, 'other')).rejects.toMatchObject(refused)
    await live.check(manifest, fingerprint)
  })

  it('reports the age of the backup and the data loss before confirmation', async () => {
    const createdAt = new Date(Date.now() - 5.5 * 86_400_000).toISOString()
    await expect(live.check({ ...manifest, createdAt }, '')).rejects.toMatchObject({
      message: expect.stringMatching(/^Nothing was changed yet.* is 5 days old$/),
      next: expect.stringContaining('it loses all writes since the backup'),
    })
  })

  it('rejects a role with insufficient privileges instead of asking for confirmation', async () => {
    await cluster.query(`create role weak login password 'weak'`)
    const weak = inPlaceOf(
      openLogicalSource(config, `${cluster.connection('shop')} user=weak password=weak`),
      repository,
    )
    await expect(weak.check(manifest, '')).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      next: expect.stringContaining('restore.connection in holdfast.yaml'),
    })
  })

  it('fails if disk space is insufficient for the staging database', async () => {
    const huge = structuredClone(manifest)
    Object.assign(huge.consistency['database'] as object, { bytes: 1e17 })
    await expect(live.check(huge, await live.fingerprint())).rejects.toMatchObject({
      code: 'SPACE_SHORT',
      object: cluster.dataDir,
    })
  })

  it('needs no room for more WAL than the load can write', async () => {
    const setLimit = async (statement: string, expected: string) => {
      await cluster.query(statement)
      await cluster.query('select pg_reload_conf()')
      await expect.poll(() => cluster.query('show max_wal_size')).toEqual([{ max_wal_size: expected }])
    }
    await setLimit(`alter system set max_wal_size = '1000TB'`, '1000TB')
    const checked = live.check(manifest, await live.fingerprint())
    await checked.finally(() => setLimit('alter system reset max_wal_size', '256MB'))
  })

  it('rejects a backup of selected tables, because the other tables would be lost', async () => {
    const some = structuredClone(manifest)
    Object.assign(some.consistency, { selection: { tables: ['sales.orders'] } })
    await expect(live.check(some, await live.fingerprint())).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
  })
})

describe('restoring a database in place', () => {
  beforeEach(createDamagedShop)

  it('stages without touching the live database, then commits idempotently with the same privileges and settings', async () => {
    const confirm = await live.fingerprint()
    const before =
      await cluster.query(`select datacl::text, pg_get_userbyid(datdba) as owner, shobj_description(oid, 'pg_database') as about,
      (select string_agg(setrole::regrole::text || setconfig::text, ',' order by 1) from pg_db_role_setting s where setdatabase = d.oid) as settings from pg_database d where datname = 'shop'`)
    await cluster.query(`alter role clerk password 'of today' createdb`)
    const role = await cluster.query(`select rolpassword, rolcreatedb from pg_authid where rolname = 'clerk'`)
    const { database, bytes } = await live.stage(manifest)
    expect(bytes).toBeGreaterThan(0)
    expect([await count(), await count(database)]).toEqual([10, FEW_ORDERS])

    const { keptAs, warnings } = await live.commit(manifest, confirm)
    expect(warnings).toBeUndefined()
    expect(keptAs).toMatch(/^shop_pre_restore_\d{8}_\d{6}$/)
    expect(await count()).toBe(FEW_ORDERS)
    expect(await databases()).toEqual(['postgres', 'shop', keptAs, 'template0', 'template1'])
    expect(
      await cluster.query(`select datacl::text, pg_get_userbyid(datdba) as owner, shobj_description(oid, 'pg_database') as about,
      (select string_agg(setrole::regrole::text || setconfig::text, ',' order by 1) from pg_db_role_setting s where setdatabase = d.oid) as settings from pg_database d where datname = 'shop'`),
    ).toEqual(before)
    expect(await cluster.query(`select rolpassword, rolcreatedb from pg_authid where rolname = 'clerk'`)).toEqual(role)
    await expect(count(keptAs)).rejects.toThrow('not currently accepting connections')
    await cluster.query(`alter database "${keptAs}" allow_connections true`)
    expect(await count(keptAs)).toBe(10)

    expect(await live.commit(manifest, confirm)).toEqual({ database: 'shop', keptAs, notes: KEPT })
    await live.rollback(manifest)
    expect(await count()).toBe(FEW_ORDERS)
  })

  it.each([
    ['was dropped and created again', ['drop database shop', 'create database shop', 'drop role "Shop; Owner"']],
    [
      'has other properties by now',
      [
        'alter database shop owner to clerk',
        'grant all on database shop to public',
        'alter database shop set jit = off',
      ],
    ],
  ])('restores the owner, privileges and settings of the backup if the database %s', async (_, changes) => {
    await cluster.query(
      `create role "Shop; Owner"; alter database shop owner to "Shop; Owner"; alter database shop connection limit 40;
       revoke all on database shop from public; grant connect, temporary on database shop to clerk with grant option;
       alter database shop set app.settings.secret = E'it''s = \\\\; create role marker; --'; alter database shop set default_transaction_read_only = on;
       alter role clerk in database shop set statement_timeout = '5s'`,
    )
    onTestFinished(async () => {
      await createShop()
      await cluster.query('drop role "Shop; Owner"')
    })
    const properties = () =>
      cluster.query(`select datacl::text, datdba::regrole::text, datconnlimit, shobj_description(oid, 'pg_database'),
        array(select setrole::regrole || item from pg_db_role_setting, unnest(setconfig) item where setdatabase = d.oid order by 1) as settings
        from pg_database d where datname = 'shop'`)
    const before = await properties()
    const point = await takePoint(openLogicalSource(config, cluster.connection('shop')), repository, nextRequest())
    for (const change of changes) await cluster.query(change)
    expect((await live.stage(point)).warnings).toBeUndefined()
    await live.commit(point, await live.fingerprint())
    expect(await properties()).toEqual(before)
    expect(JSON.stringify(point)).not.toContain('marker')
  })

  it('warns of a database setting that the server rejects, without its value', async () => {
    await cluster.query(
      `update pg_db_role_setting set setconfig = setconfig || 'removed_setting=secret'::text where setrole = 0`,
    )
    const point = await takePoint(openLogicalSource(config, cluster.connection('shop')), repository, nextRequest())
    const { warnings } = await live.stage(point)
    expect(warningsOf({ warnings })).toEqual([expect.stringContaining('lacks the setting removed_setting, because')])
    expect(JSON.stringify(warnings)).not.toContain('secret')
  })

  it('commits even if clients reconnect immediately after being terminated', async () => {
    const confirm = await live.fingerprint()
    await live.stage(manifest)
    let stop = false
    const clients = Array.from({ length: 8 }, async () => {
      while (!stop) {
        const client = await connect(cluster.connection('shop')).catch(() => undefined)
        await client?.query('select count(*) from sales.orders, pg_sleep(0.02)').catch(() => {})
        await client?.end().catch(() => {})
      }
    })
    const idle = await connect(cluster.connection('shop'))
    await idle.query('begin; update sales.orders set note = 1')
    await live.commit(manifest, confirm)
    stop = true
    await Promise.all(clients)
    await expect(idle.query('commit')).rejects.toThrow()
    expect(await count()).toBe(FEW_ORDERS)
  })

  it('reports affected logical slots and subscriptions before and after the commit, and drops the slots', async () => {
    await cluster.query("select pg_create_logical_replication_slot('cdc', 'test_decoding')", 'shop')
    const follow =
      "create subscription follows connection 'host=/nowhere' publication p with (connect = false, slot_name = 's')"
    await cluster.query(follow, 'shop')
    const driver = openLogicalSource(config, cluster.connection('shop'))
    const point = await takePoint(driver, repository, nextRequest())
    await cluster.query('alter subscription follows enable', 'shop')
    await cluster.query(follow.replace('follows', 'newer'), 'shop')
    await expect(live.check(point, '')).rejects.toMatchObject({
      next: expect.stringContaining('subscriptions follows, newer'),
    })
    await expect(live.check(point, '')).rejects.toMatchObject({ next: expect.stringContaining('logical slots cdc') })
    const confirm = await live.fingerprint()
    await live.stage(point)
    const { keptAs = '', notes } = await live.commit(point, confirm)
    expect(notes).toEqual([
      ...KEPT,
      expect.stringContaining('cdc'),
      expect.stringContaining('alter subscription follows enable'),
      expect.stringMatching(/newer .* not in the backup/),
    ])
    expect(await cluster.query('select slot_name from pg_replication_slots')).toEqual([])
    // Neither the restored subscription nor its twin in the old database may consume from their common slot.
    expect(await cluster.query('select subname from pg_subscription where subenabled')).toEqual([])
    await cluster.query(`alter database "${keptAs}" allow_connections true`)
    await cluster.query('alter subscription newer set (slot_name = none); drop subscription newer', keptAs)
    for (const database of [keptAs, 'shop'])
      for (const change of [
        'alter subscription follows disable',
        'alter subscription follows set (slot_name = none)',
        'drop subscription follows',
      ])
        await cluster.query(change, database)
  })

  it('runs functions with the database search path, preserves search paths, and warns only of unrefreshable views', async () => {
    await cluster.query(
      'create table divisors as select 1 as n; create materialized view shares as select 1 / n as share from divisors; update divisors set n = 0',
      'shop',
    )
    await cluster.query(
      `create schema "A, ""b"; alter database shop set search_path = '$user', "A, ""b", public; set search_path = "A, ""b";
       alter role clerk in database shop set search_path = '';
       create function one() returns int language sql immutable as 'select 1';
       create function by_path() returns int language sql immutable as 'select one()';
       create table public.k (n int check (by_path() = 1)); insert into public.k values (1); create materialized view public.v as select by_path()`,
      'shop',
    )
    const settings = () =>
      cluster.query(
        `select setrole, setconfig from pg_db_role_setting join pg_database d on d.oid = setdatabase where datname = 'shop' order by 1`,
      )
    const before = await settings()
    const point = await takePoint(openLogicalSource(config, cluster.connection('shop')), repository, nextRequest())
    await live.stage(point)
    expect(warningsOf(await live.commit(point, await live.fingerprint()))).toEqual([
      expect.stringContaining('public.shares is empty'),
    ])
    expect(await cluster.query('select * from public.k, public.v', 'shop')).toEqual([{ n: 1, by_path: 1 }])
    const sorted = (rows: Record<string, unknown>[]) =>
      rows.map((row) => [row['setrole'], (row['setconfig'] as string[]).toSorted()])
    expect(sorted(await settings())).toEqual(sorted(before))
  })

  it('does not commit a staging database that another attempt recreated under the same name', async () => {
    const confirm = await live.fingerprint()
    const { database } = await live.stage(manifest)
    const before = await count()
    await cluster.query(`drop database "${database}"`)
    await cluster.query(`create database "${database}"`)
    await expect(live.commit(manifest, confirm)).rejects.toMatchObject({ code: 'STORE_CONFLICT', object: database })
    expect(await count()).toBe(before)
    await live.rollback(manifest)
    await live.stage(manifest)
    await live.commit(manifest, confirm)
    expect(await count()).toBe(FEW_ORDERS)
  })

  it('refuses to commit if a prepared transaction exists, and leaves the live database unchanged', async () => {
    await cluster.query(`begin; update sales.orders set note = 1; prepare transaction 'pending'`, 'shop')
    await live.stage(manifest)
    await expect(live.commit(manifest, await live.fingerprint())).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('pending'),
    })
    expect(await count()).toBe(10)
    await cluster.query(`rollback prepared 'pending'`, 'shop')
    await live.rollback(manifest)
    await live.rollback(manifest)
    expect(await databases()).toEqual(['postgres', 'shop', 'template0', 'template1'])
  })

  it('removes the staging database and temporary files if cancelled, and can be retried', async () => {
    const context = contextFor(({ phase }) => phase === 'restore')
    await expect(live.stage(manifest, {}, context)).rejects.toMatchObject({ code: 'CANCELLED' })
    expect(await databases()).toEqual(['postgres', 'shop', 'template0', 'template1'])
    expect(await readdir(join(tmpdir(), `holdfast-in-place-${process.pid}`))).toEqual(['.holdfast-scratch'])
    await live.stage(manifest)
    await live.stage(manifest)
    expect(await count((await databases()).find((name) => name.includes('_restore_')))).toBe(FEW_ORDERS)
  })

  it('does not commit a staging database that differs from the manifest', async () => {
    const altered = structuredClone(manifest)
    Object.assign(altered.content?.tables['sales.orders'] ?? {}, { digest: '1' })
    await expect(live.stage(altered)).rejects.toMatchObject({
      code: 'VERIFY_FAILED',
      message: expect.stringContaining('sales.orders'),
    })
    expect(await databases()).toEqual(['postgres', 'shop', 'template0', 'template1'])
    await expect(live.commit(manifest, await live.fingerprint())).rejects.toMatchObject({ code: 'NOT_FOUND' })
    expect(await count()).toBe(10)
  })
})
