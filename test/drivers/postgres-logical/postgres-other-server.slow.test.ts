/**
 * Tests that an application works after a restore without a superuser, that nobody gains rights, and that the rows
 * always come back.
 */
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  roundTrip,
  runInPlace,
} from '../../support/logical-cases.ts'
import { storingScripts } from '../../support/script-source.ts'
import {
  backUpNewDatabase,
  connectionOf,
  listAs,
  openSecondServer,
  type SecondServer,
} from '../../support/second-server.ts'
import { warningsOf } from '../../support/warnings.ts'

let second: SecondServer
beforeAll(async () => {
  await openLogicalCases()
  await cluster.query(`create role tenant; create role app login in role tenant; create role support; create role migrator;
    create role backup login; create role admin login createdb createrole in role app`)
  second = await openSecondServer()
})
afterAll(async () => {
  await second?.server.destroy()
  await closeLogicalCases()
})

const inPlaceAs = (user: string, database: string) => inPlaceOf(driverOf({}, connectionOf(cluster, user, database)))
const containing = (text: string) => expect.stringContaining(text)

describe('roles that the server lacks', () => {
  const ITEMS_SQL = `set role app; create table item (tenant int, is_hidden bool); insert into item values (1, false), (1, true), (2, false);
    alter table item enable row level security, force row level security; create policy own on item to app, support using (tenant = 1);
    create policy staff on item to support using (true); comment on policy staff on item is 'everything';
    create policy visible on item as restrictive to tenant using (not is_hidden);
    create table audit (); revoke all on audit from app; grant select on audit to support; grant create on schema public to support`
  const count = 'select count(*)::int from item'

  it.each([
    ['named', { app: 'st_app' }],
    ['wildcard', { app: 'st_app', '*': 'st_app' }],
  ])('pass no policy or privilege to the application, with the %s mapping', async (name, roles) => {
    const { limits, warnings } = await second.copy(await backUpNewDatabase(name, ITEMS_SQL), name, { roles })
    expect(await second.listAsApp(name, count)).toEqual([1])
    await expect(second.listAsApp(name, 'table audit')).rejects.toThrow('permission denied')
    expect(warnings).toEqual([])
    expect(limits).toEqual(
      expect.arrayContaining([
        expect.stringMatching(/privileges and policies of .*support.* are left out/),
        containing('st_app lacks the rights that app had as a member of tenant'),
      ]),
    )
  })

  it('leave their restrictive policy on a member that keeps its name', async () => {
    await cluster.query('create role viewer login in role tenant')
    await second.server.query('create role viewer login')
    const sql = `${ITEMS_SQL}; grant select on item to viewer; create policy viewable on item to viewer using (true)`
    await second.copy(await backUpNewDatabase('viewed', sql), 'viewed')
    expect(await listAs(second.server, 'viewer', 'viewed', count)).toEqual([2])
  })

  it('pass them on by an explicit mapping', async () => {
    await second.copy(await backUpNewDatabase('explicit', ITEMS_SQL), 'explicit', {
      roles: { app: 'st_app', support: 'st_app' },
    })
    expect(await second.listAsApp('explicit', count)).toEqual([2])
  })

  it('refuse to make the application the owner of a table whose policies it must obey', async () => {
    const manifest = await backUpNewDatabase(
      'owned',
      'create table item (); alter table item owner to migrator, enable row level security',
    )
    await expect(second.copy(manifest, 'owned')).rejects.toMatchObject({ next: containing('--role migrator=NEW') })
  })

  const PRIVATE_SQL = `set role app; create table private (is_public bool); insert into private values (true), (false);
    alter table private enable row level security; create policy shown on private using (is_public); grant select on private to migrator;
    create table other (); reset role`

  it.each([
    ['view', 'create view shown as table private; alter view shown owner to migrator'],
    [
      'function',
      `create function shown() returns setof private language sql security definer as 'table public.private'; alter function shown owner to migrator`,
    ],
  ])('refuse to give a %s that obeys policies to the owner of the table', async (kind, sql) => {
    const manifest = await backUpNewDatabase(`definer_${kind}`, `${PRIVATE_SQL}; ${sql}`)
    const refusal = { message: containing(`${kind} public.shown`), next: containing('--role migrator=NEW') }
    await expect(second.copy(manifest, `definer_${kind}`)).rejects.toMatchObject(refusal)
  })

  it('pass on a view that reads no table with row security', async () => {
    const sql = `${PRIVATE_SQL}; create view harmless as table other; alter view harmless owner to migrator`
    expect((await second.copy(await backUpNewDatabase('harmless', sql), 'harmless')).warnings).toEqual([])
  })

  it('cost no row if a value names them, with the option that goes on', async () => {
    const manifest = await backUpNewDatabase(
      'role_values',
      `set role app; create table subscription (id int primary key, claims regrole); insert into subscription values (1, 'support');
       create table parted (id int, acl aclitem[]) partition by list (id); create table part partition of parted default;
       insert into parted values (1, '{support=r/support}')`,
    )
    await expect(second.copy(manifest, 'role_values')).rejects.toMatchObject({
      message: containing('create this role'),
    })
    const copy = await second.copy(manifest, 'role_values', { skipUnrestorable: true })
    expect(warningsOf(copy)).toContainEqual(containing('with the column as: claims text'))
    const values = await second.listAsApp(
      'role_values',
      'select claims from subscription union all select acl from parted',
    )
    expect(values).toEqual(['support', '{support=r/support}'])
  })

  it('are named if they are left out, and a policy has their name in a string', async () => {
    const sql = `set role app; create table t (); grant select on t to support; create policy p on t using (pg_has_role('support', 'member'))`
    const { limits } = await second.copy(await backUpNewDatabase('by_missing_name', sql), 'by_missing_name')
    expect(limits).toContainEqual(containing('has the name support in a string, although the server has no such role'))
  })

  it('are named if a policy compares with their name', async () => {
    const manifest = await backUpNewDatabase(
      'by_name',
      `set role app; create table t (); create policy p on t using (current_user <> 'app')`,
    )
    expect((await second.copy(manifest, 'by_name')).limits).toContainEqual(
      containing('policy public.t p has the name app in a string'),
    )
  })
})

it('does not warn about the setting with which the backup role reads large objects', async () => {
  await cluster.query(
    'alter role postgres set lo_compat_privileges = on; alter role backup set lo_compat_privileges = on',
  )
  onTestFinished(() => cluster.query('alter role postgres reset all; alter role backup reset all').then(() => {}))
  expect(
    (await second.copy(await backUpNewDatabase('compatible', 'set role app; create table t ()'), 'compatible'))
      .warnings,
  ).toEqual([])
})

describe('an object that the server rejects', () => {
  const QUIET_SQL = `create function quiet(n int) returns bool language sql immutable set log_min_messages = fatal as 'select n < 3';
    alter function quiet owner to app;
    create table item (id int primary key constraint small check (quiet(id) or true), is_small bool default quiet(1),
      was_small bool generated always as (quiet(id)) stored, note text not null default 'a,(b');
    insert into item (id) values (1), (2), (3); alter table item owner to app; set role app;
    create view small_items as select id from item where quiet(id);
    create table secret (id int references item); insert into secret values (1), (3);
    alter table secret enable row level security, force row level security; create policy everything on secret using (true);
    create policy small_only on secret as restrictive for select using (quiet(id))`

  it('is named in the preview, ends the restore with the option that goes on, and then costs no row', async () => {
    const manifest = await backUpNewDatabase('quiet', QUIET_SQL)
    const steps = inPlaceAs('admin', 'quiet')
    expect((await steps.preview(manifest)).limits).toContainEqual(
      expect.stringMatching(/may not set log_min_messages in function public\.quiet.*needed by .*--skip-unrestorable/),
    )
    await expect(runInPlace(steps, manifest)).rejects.toMatchObject({
      code: 'VERIFY_FAILED',
      next: containing('--skip-unrestorable'),
    })

    const { warnings } = await runInPlace(steps, manifest, { skipUnrestorable: true })
    for (const part of [
      'function public.quiet(integer)',
      'view public.small_items',
      'is_small in',
      'was_small in',
      'of small in',
    ])
      expect(warningsOf({ warnings })).toContainEqual(containing(part))
    expect(await listAs(cluster, 'app', 'quiet', `insert into item (id) values (4); select note from item`)).toEqual(
      Array(4).fill('a,(b'),
    )
    expect(await listAs(cluster, 'postgres', 'quiet', 'table secret')).toEqual([1, 3])
    // Without its restrictive policy, the application would see the row 3.
    expect(await listAs(cluster, 'app', 'quiet', 'table secret')).toEqual([])
    expect(warningsOf({ warnings })).toContainEqual(
      containing('restrictive policy small_only on public.secret could not be restored'),
    )
  })

  it('costs no row if it is a check whose function fails during the load', async () => {
    const manifest = await backUpNewDatabase(
      'picky',
      `create function picky(n int) returns bool language sql immutable set log_min_messages = fatal as 'select true';
       create table item (id int constraint is_picky check (picky(id))); insert into item values (1)`,
    )
    const steps = inPlaceAs('postgres', 'picky')
    await expect(runInPlace(steps, manifest)).rejects.toMatchObject({ next: containing('--skip-unrestorable') })
    const { warnings } = await runInPlace(steps, manifest, { skipUnrestorable: true })
    expect([warnings, await cluster.query('table item', 'picky')]).toEqual([
      [{ id: 'restored-differently', message: containing('is_picky of public.item is NOT VALID') }],
      [{ id: 1 }],
    ])
  })

  it('is left out with the indexes whose functions call it, if the preview has named them as needing a superuser', async () => {
    const manifest = await backUpNewDatabase(
      'folded',
      `create function fold(text) returns text language internal immutable strict as 'lower'; create type shell;
       create aggregate spread(int) (sfunc = int4_accum, stype = internal, finalfunc = numeric_poly_var_pop); set role app;
       create function sort_key(text) returns text language sql immutable as 'select public.fold($1)';
       create table artist as select 'A' as name; create index by_key on artist (sort_key(name))`,
    )
    const { limits, warnings } = await second.copy(manifest, 'folded')
    expect(limits).toContainEqual(
      containing('function public.fold(text) (needed by function public.sort_key(text) and index public.by_key)'),
    )
    expect(warningsOf({ warnings })).toEqual(
      Array(3).fill(expect.stringMatching(/^only a superuser can create the .*, so it is left out$/)),
    )
    expect((await runInPlace(inPlaceAs('postgres', 'folded'), manifest)).warnings).toEqual([])
  })

  it('leaves a column of a missing type as text', async () => {
    const manifest = await backUpNewDatabase(
      'places',
      `create extension earthdistance cascade; set role app; create table place (id int, at earth) partition by list (id);
       create table place_1 partition of place default; insert into place values (1, ll_to_earth(0, 0))`,
    )
    await expect(second.copy(manifest, 'places')).rejects.toMatchObject({ next: containing('--skip-unrestorable') })
    const { warnings } = await second.copy(manifest, 'places', { skipUnrestorable: true })
    expect(warningsOf({ warnings })).toContainEqual(containing('with the column as: at text'))
    expect(await second.listAsApp('places', 'select at from place')).toEqual(['(6378168, 0, 0)'])
  })

  it('does not open a table whose restrictive policy needs an extension that is left out', async () => {
    await cluster.query('create database guarded owner app')
    await cluster.query(
      `create extension earthdistance cascade; set role app; create table t as select 1 as id; create policy everything on t using (true);
       alter table t enable row level security, force row level security; create policy near on t as restrictive using (earth() < 0)`,
      'guarded',
    )
    const driver = driverOf({}, cluster.connection('guarded'))
    for (const [name, from] of Object.entries({ archive: driver, script: storingScripts(driver) })) {
      await second.copy(await takePoint(from, repository, nextRequest()), name, { skipUnrestorable: name === 'script' })
      expect(await second.listAsApp(name, 'table t')).toEqual([])
    }
  })

  it('can be an extension that is not installed, or a locale', async () => {
    const point = await backUpNewDatabase(
      'exotic',
      `set role app; create extension citext; create table t as select 'A'::citext as name`,
    )
    await cluster.query(`update pg_extension set extname = 'exotic' where extname = 'citext'`, 'exotic')
    const manifest = await takePoint(driverOf({}, cluster.connection('exotic')), repository, nextRequest())
    const database = { ...(point.consistency['database'] as object), collate: 'xx_XX.UTF-8' }
    const foreign = { ...manifest, consistency: { ...manifest.consistency, database } }
    await expect(second.copy(foreign, 'exotic')).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      next: containing('--skip-unrestorable'),
    })
    const { warnings } = await second.copy(foreign, 'exotic', { skipUnrestorable: true })
    expect(warningsOf({ warnings })).toEqual(
      expect.arrayContaining([containing('extension exotic'), containing('missing: locale xx_XX.UTF-8')]),
    )
    expect(await second.listAsApp('exotic', 'table t')).toEqual(['A'])
  })
})

describe('the application afterwards', () => {
  it('finds the schema of its old name, and keeps the settings of its role', async () => {
    await cluster.query(`alter role app set timezone = 'Asia/Tokyo'`)
    const manifest = await backUpNewDatabase(
      'own_schema',
      'set role app; create schema app; create table app.t as select 7 as n',
    )
    await cluster.query('alter role app reset timezone')
    expect((await second.copy(manifest, 'own_schema')).warnings).toEqual([])
    expect(await second.listAsApp('own_schema', `select n || current_setting('timezone') from t`)).toEqual([
      '7Asia/Tokyo',
    ])
  })

  it('is told of transaction IDs that the new server has not reached, with a repair that works', async () => {
    const manifest = await backUpNewDatabase(
      'outbox',
      `set role app; create table outbox (tx xid8 default pg_current_xact_id(), old_tx bigint default txid_current(), unused xid8);
       insert into outbox values ('9000000', 9000000)`,
    )
    const { limits, warnings } = await second.copy(manifest, 'outbox')
    expect(limits).toContainEqual(containing('table public.outbox can hold transaction IDs'))
    expect(warningsOf({ warnings })).toEqual([
      expect.stringMatching(/^public\.outbox\.old_tx, public\.outbox\.tx has transaction IDs/),
    ])
    const repair = warnings[0]?.message.replace(/.*: update/, 'update')
    const sql = `${repair} select tx < pg_current_xact_id() and old_tx < txid_current() from outbox`
    expect(await second.listAsApp('outbox', sql)).toEqual([true])
  })

  it('has statistics, also for a partitioned parent and in a new instance', async () => {
    const manifest = await backUpNewDatabase(
      'parted',
      `set role app; create table log (n int) partition by list (n); create table log_1 partition of log default;
       insert into log values (1); create table plain as table log; create materialized view total as table log`,
    )
    const sql = `select string_agg(tablename, ' ' order by tablename) as tables from pg_stats where schemaname = 'public'`
    await second.copy(manifest, 'parted')
    expect(await second.listAsApp('parted', sql)).toEqual(['log log_1 plain total'])
    const { rows } = await roundTrip(driverOf({}, cluster.connection('parted')), sql, { verify: false })
    expect(rows).toEqual([{ tables: 'log log_1 plain total' }])
  })

  it('is told in the preview of a setting that it loses, without the value', async () => {
    const manifest = await backUpNewDatabase(
      'secretive',
      `alter database secretive set app.jwt_secret = 'hunter2'; alter database secretive set work_mem = '5MB';
       alter role app in database secretive set log_statement = 'ddl'`,
    )
    const { limits = [] } = await inPlaceAs('admin', 'secretive').preview(manifest)
    expect(limits.filter((limit) => limit.includes('will lack'))).toEqual([
      containing(`alter database "secretive" set "app.jwt_secret" to '…'`),
      containing(`alter role "app" in database "secretive" set "log_statement" to '…'`),
    ])
    expect(limits.join()).not.toContain('hunter2')
    expect(await cluster.query(`select from pg_db_role_setting where setrole = 'admin'::regrole`)).toEqual([])
  })

  it('is told that a wrapper has another owner, and not that it is missing', async () => {
    const manifest = await backUpNewDatabase(
      'wrapped',
      'alter role migrator superuser; set role migrator; create foreign data wrapper w; reset role; alter role migrator nosuperuser',
    )
    const { limits, warnings } = await runInPlace(inPlaceAs('postgres', 'wrapped'), manifest)
    expect(limits).toContainEqual(containing('wrapper w will belong to postgres instead of migrator'))
    expect(warningsOf({ warnings })).toEqual([
      containing('wrapper w belongs to the login of the restore instead of migrator'),
    ])
    await cluster.query(warnings[0]?.message.replace(/.*: begin/, 'begin') ?? '', 'wrapped')
    expect(
      await listAs(cluster, 'app', 'wrapped', 'select fdwowner::regrole::text from pg_foreign_data_wrapper'),
    ).toEqual(['migrator'])
  })

  it('gets no warning for a constraint or a view that was just as incomplete on the source', async () => {
    const sql =
      'set role app; create table t (n int); alter table t add check (n > 0) not valid; create materialized view v as table t with no data'
    expect((await second.copy(await backUpNewDatabase('unchecked', sql), 'unchecked')).warnings).toEqual([])
  })

  it("gets no warning for the README's grants to the backup role", async () => {
    const manifest = await backUpNewDatabase(
      'readme',
      'grant select on pg_file_settings to backup; grant execute on function pg_show_all_file_settings() to backup',
    )
    const copy = await second.copy(manifest, 'readme')
    expect(copy.warnings).toEqual([])
    expect(copy.limits.join('\n')).not.toMatch(/file_settings|policies of backup/)
    const { warnings, limits } = await runInPlace(inPlaceAs('admin', 'readme'), manifest)
    expect(warnings).toEqual([])
    expect(limits).toContainEqual(containing('GRANT SELECT ON TABLE pg_catalog.pg_file_settings TO backup;'))
  })

  // This test creates roles on the second server, so it is the last.
  it('can log in as a member of the owner after a recovery, which names the roles that it does not create', async () => {
    await cluster.query(
      'create role reports; create role web login in role app, reports; create role cron login in role web; create role stranger',
    )
    const { limits } = await second.recover(
      await backUpNewDatabase('members', 'set role app; create table t as select 1'),
      'members',
    )
    for (const user of ['web', 'cron']) expect(await listAs(second.server, user, 'members', 'table t')).toEqual([1])
    expect(await listAs(second.server, 'web', 'members', `select pg_has_role('reports', 'member')`)).toEqual([true])
    expect(limits).toContainEqual(expect.stringMatching(/are not created: .*stranger/))
  })
})
