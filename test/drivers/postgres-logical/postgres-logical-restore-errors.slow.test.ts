/**
 * Tests valid dumps that the server partly rejects. The restore must report the rejected objects and restore everything
 * else.
 */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import type { LoadJob } from '../../../src/postgres/load/load-job.ts'
import { loadScript } from '../../../src/postgres/load/load-script.ts'
import { loadRoles } from '../../../src/postgres/load/roles-and-database.ts'
import { runPgRestore } from '../../../src/postgres/load/parse-restore-errors.ts'
import { formatConnection, parseConnection, withClient } from '../../../src/postgres/connection/client.ts'
import type { ArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  root,
  roundTrip,
  source,
} from '../../support/logical-cases.ts'
import { storingScripts } from '../../support/script-source.ts'
import { warningsOf } from '../../support/warnings.ts'

beforeAll(() => openLogicalCases())
afterAll(closeLogicalCases)

describe('restoring a dump that the server partly rejects', () => {
  it('restores all rows if functions need the search path or existing rows violate a check constraint', async () => {
    await createDatabase('lived')
    await cluster.query(
      `create extension unaccent; create function plain(text) returns text language sql immutable as 'select unaccent($1)';
       create table names (n text, p text generated always as (plain(n)) stored); insert into names values ('Zoë');
       create function most() returns int language sql immutable as 'select 10';
       create table small (n int constraint "a, b" check (n > 0) constraint few check (case when n > 0 then n < most() end) check (n <> 4));
       comment on constraint few on small is 'it''s kept'; insert into small values (3), (9);
       create or replace function most() returns int language sql immutable as 'select 5'`,
      'lived',
    )
    const driver = driverOf({}, cluster.connection('lived'))
    const { checks, rows, warnings, manifest } = await roundTrip(
      driver,
      `select (select p from names) as name, (select count(*)::int from small) as small`,
    )
    expect(rows).toEqual([{ name: 'Zoe', small: 2 }])
    expect(warningsOf({ warnings })).toEqual([
      expect.stringContaining('few is NOT VALID, because rows of the source violate it'),
    ])
    expect(failures(checks)).toEqual([])

    const live = inPlaceOf(driver)
    await live.stage(manifest)
    expect(warningsOf(await live.commit(manifest, await live.fingerprint()))).toEqual([
      'few of public.small is NOT VALID, so existing rows may violate it',
    ])
  })

  const BY_PATH = `create function one() returns int language sql immutable as 'select 1';
    create function by_path() returns int language sql immutable as 'select one()'`

  it('restores tables that need the search path despite row security, missing privileges or foreign keys', async () => {
    /** Setup SQL, keyed by the name that the table and its owner share. */
    const obstacles = {
      forced: 'alter table forced enable row level security, force row level security',
      revoked: 'revoke insert on revoked from revoked',
      shut: 'create schema closed; alter table shut set schema closed; create view shut as table closed.shut',
      referred: 'create table referring (n int references referred); insert into referring values (7)',
      child:
        'create table up (n int primary key); insert into up values (7); alter table child add foreign key (n) references up',
    }
    const tables = Object.entries(obstacles).map(
      ([
        name,
        sql,
      ]) => `create role ${name}; create table ${name} (n int primary key check (by_path() = 1)); insert into ${name} values (7);
        alter table ${name} owner to ${name}; ${sql};`,
    )
    // Partitions that are hashed on an enum are loaded through their parent table.
    await createDatabase(
      'obstacles',
      `${BY_PATH}; ${tables.join('\n')}
       create type mood as enum ('a', 'b', 'c'); create table moods (mood mood check (by_path() = 1)) partition by hash (mood);
       create table moods_0 partition of moods for values with (modulus 2, remainder 0);
       create table moods_1 partition of moods for values with (modulus 2, remainder 1); insert into moods values ('a'), ('b'), ('c')`,
    )
    const columns = Object.keys(obstacles).map((name) => `(table ${name}) as ${name}`)
    const ask = `select ${columns.join(', ')}, (select count(*)::int from moods) as moods`
    const { checks, rows, warnings } = await roundTrip(driverOf({}, cluster.connection('obstacles')), ask)
    expect([rows, warnings, failures(checks)]).toEqual([
      [{ forced: 7, revoked: 7, shut: 7, referred: 7, child: 7, moods: 3 }],
      [],
      [],
    ])
  })

  const most = (n: number) => `create or replace function most() returns int language sql immutable as 'select ${n}'`

  it('restores rows that violate an inherited check constraint', async () => {
    await createDatabase(
      'inherited',
      `${most(10)}; create table up (n int constraint few check (n < most())); create table kept () inherits (up);
       insert into kept values (7), (9); ${most(5)}`,
    )
    const { checks, rows, warnings } = await roundTrip(
      driverOf({}, cluster.connection('inherited')),
      'select sum(n)::int from kept',
    )
    expect([rows, warnings, failures(checks)]).toEqual([
      [{ sum: 16 }],
      [{ id: 'restored-differently', message: expect.stringMatching(/^few is NOT VALID/) }],
      [],
    ])
  })

  it('restores rows that violate a domain constraint, or a check or foreign key of a partitioned table', async () => {
    await createDatabase(
      'violated',
      `${most(10)}; create table parted (n int constraint of_parent check (n < most())) partition by list (n);
       create table p7 partition of parted for values in (7); create table rest partition of parted default; insert into parted values (7), (9);
       create domain little as int constraint of_domain check (value < most()); create table typed (n little); insert into typed values (7), (9);
       create table up (n int primary key); create table orphans (n int references up) partition by list (n);
       create table orphans_rest partition of orphans default; set session_replication_role = replica; insert into orphans values (7); ${most(5)}`,
    )
    const { checks, rows, warnings } = await roundTrip(
      driverOf({}, cluster.connection('violated')),
      `select (select sum(n)::int from parted) as parted, (select sum(n)::int from typed) as typed, (table orphans) as orphan, conname
       from pg_constraint where conrelid = 'orphans_rest'::regclass`,
    )
    expect(rows).toEqual([{ parted: 16, typed: 16, orphan: 7, conname: 'orphans_n_fkey' }])
    expect(warningsOf({ warnings }).toSorted()).toEqual(
      ['of_domain', 'of_parent', 'orphans_n_fkey'].map((name) =>
        expect.stringMatching(new RegExp(`^${name} is NOT VALID`)),
      ),
    )
    // pg_dump prints a partition or a domain differently once its check is NOT VALID.
    expect(failures(checks).map(({ name }) => name)).toEqual(['definitions'])
  })

  it('recovers from errors in an SQL script too, and never runs the rows of a missing table as SQL', async () => {
    await createDatabase('scripted')
    await cluster.query(
      `${BY_PATH}; create function gone(text) returns text language c as '$libdir/unaccent', 'unaccent_dict';
       create table a_lost (note text default gone('')); insert into a_lost values ('create table public.was_run ();');
       create table kept (n int primary key check (by_path() = 1), m int generated always as (n + by_path()) stored);
       insert into kept select generate_series(1, 200000); create materialized view total as select count(*)::int as n from kept;
       create table late (n int check (by_path() = 1)); insert into late values (1); create materialized view seen as table late;
       create table child (n int references kept); insert into child values (7);
       create table orphan (n int references kept); set session_replication_role = replica; insert into orphan values (0);
       update pg_proc set probin = '$libdir/no_such_library' where proname = 'gone'`,
      'scripted',
    )
    const { checks, rows, warnings } = await roundTrip(
      storingScripts(driverOf({}, cluster.connection('scripted'))),
      `select (table total) as total, (table seen) as seen, to_regclass('public.was_run') as run`,
    )
    expect(rows).toEqual([{ total: 200000, seen: 1, run: null }])
    expect(warningsOf({ warnings })).toEqual([
      expect.stringMatching(/^missing: function public\.gone/),
      expect.stringMatching(/^also missing.* table public\.a_lost/),
      expect.stringMatching(/^missing: rows of public\.a_lost/),
      expect.stringMatching(/^orphan_n_fkey is NOT VALID/),
    ])
    expect(failures(checks).map(({ name }) => name)).toEqual(['table public.a_lost', 'definitions'])
  })

  it('restores each row once for same-named tables in several schemas, even if one table is missing', async () => {
    await createDatabase('tenants')
    const table = (schema: string) =>
      `create schema ${schema}; create table ${schema}.t (n int check (by_path() = 1)); insert into ${schema}.t values (7);`
    await cluster.query(
      `${BY_PATH}; ${['a', 'b', 'c'].map(table).join('')}
       create function gone(text) returns text language c as '$libdir/unaccent', 'unaccent_dict';
       alter table a.t add note text, alter note set default gone(''); update pg_proc set probin = '$libdir/no_such_library' where proname = 'gone'`,
      'tenants',
    )
    const { rows, warnings } = await roundTrip(
      driverOf({}, cluster.connection('tenants')),
      'table b.t union all table c.t',
      {
        verify: false,
      },
    )
    expect(rows).toEqual([{ n: 7 }, { n: 7 }])
    expect(warningsOf({ warnings }).join()).toContain('table a.t')
  })

  it('warns about rows of an extension table that the installed extension does not create', async () => {
    await createDatabase('extended')
    // Add a table to the extension that its installation script does not create.
    await cluster.query(
      `create extension unaccent; create table rules as select 7 as n; alter extension unaccent add table rules;
       update pg_extension set extconfig = array['rules'::regclass::oid], extcondition = '{""}' where extname = 'unaccent'`,
      'extended',
    )
    const { warnings } = await roundTrip(driverOf({}, cluster.connection('extended')), 'select 1', { verify: false })
    expect(warningsOf({ warnings })).toEqual([
      expect.stringContaining('missing: rows of public.rules: relation "public.rules" does not exist; '),
    ])
  })

  it('reports objects that need a missing library, restores the rest, and refuses a restore in place', async () => {
    await createDatabase('older')
    await cluster.query(
      `create function gone(internal, internal, internal, internal) returns internal language c as '$libdir/unaccent', 'unaccent_lexize';
       create table kept as select 7 as n; create function asks(internal) returns internal language internal as 'boolin';
       create operator family needed using btree; create view seen as select 'gone(internal,internal,internal,internal)'::regprocedure as f;
       comment on function gone is 'of a library'; update pg_proc set probin = '$libdir/no_such_library' where proname = 'gone'`,
      'older',
    )
    const driver = driverOf({}, cluster.connection('older'))
    const { checks, rows, warnings, manifest } = await roundTrip(driver, 'select n from kept')
    expect(rows).toEqual([{ n: 7 }])
    expect(warningsOf({ warnings })).toEqual([
      expect.stringMatching(
        /^missing: function public\.gone\(.*could not access file "\$libdir\/no_such_library".*; install this library /,
      ),
      expect.stringMatching(/^also missing, because of a missing dependency: .*seen/),
    ])
    expect(failures(checks)).not.toEqual([])

    const live = inPlaceOf(driver)
    const restoring = live.stage(manifest)
    await expect(restoring).rejects.toMatchObject({
      code: 'VERIFY_FAILED',
      message: expect.stringContaining('no_such_library'),
    })
    expect(await cluster.query('select n from kept', 'older')).toEqual([{ n: 7 }])
  })

  it('restores role memberships whose grantor is missing, and reports other errors without passwords', async () => {
    const script = [
      'CREATE ROLE team;',
      'CREATE ROLE "An a";',
      'GRANT team TO "An a" GRANTED BY nobody;',
      "ALTER ROLE nobody WITH LOGIN PASSWORD 'secret';",
      '',
    ].join('\n')
    const read: ArtifactSource['read'] = async () => Readable.from([Buffer.from(script)])
    const load = {
      ...contextFor(),
      manifest: { versions: {}, artifacts: [{ part: 'globals', role: 'globals' }] },
      artifacts: { read },
      binDir: POSTGRES_BIN,
      connection: cluster.connection('postgres'),
    } as unknown as LoadJob
    expect(await loadRoles(load)).toEqual([
      { id: 'privileges', message: 'ALTER ROLE nobody failed: role "nobody" does not exist' },
    ])
    expect(await cluster.query(`select pg_has_role('An a', 'team', 'member') as member`)).toEqual([{ member: true }])
  })
})

it('preflight reports unavailable extensions and unreadable large objects', async () => {
  await createDatabase('doubtful')
  await cluster.query(
    `create role dumper login in role pg_read_all_data; select lo_from_bytea(0, 'x'); insert into pg_extension
       select 99999, 'no_such_extension', 10, extnamespace, true, '1', null, null from pg_extension limit 1`,
    'doubtful',
  )
  const connection = formatConnection(parseConnection(cluster.connection('doubtful')), { user: 'dumper' })
  const { checks } = await driverOf({}, connection).preflight(contextFor())
  const wrong = checks.filter(({ ok }) => !ok).map(({ name, required, detail, next }) => [name, required, detail, next])
  expect(wrong).toContainEqual([
    'extensions',
    false,
    expect.stringContaining('no_such_extension'),
    expect.stringContaining('install'),
  ])
  expect(wrong).toContainEqual([
    'large objects',
    true,
    expect.any(String),
    expect.stringContaining('alter role "dumper" set lo_compat_privileges'),
  ])
})

it('verification compares check constraints', async () => {
  await createDatabase('checked')
  await cluster.query('create table t (n int constraint few check (n < 5))', 'checked')
  const driver = driverOf({}, cluster.connection('checked'))
  const manifest = await takePoint(driver, repository, nextRequest())
  const dir = join(root, 'checked')
  onTestFinished(() => driver.destroy({ dir }))
  const { target } = await driver.restore(contextFor(), manifest, source(), { dir })
  const failedWith = async (check: string) => {
    const sql = `drop extension if exists amcheck; alter table public.t drop constraint few, add constraint few check (${check})`
    await withClient(target.connection, {}, (client) => client.query(sql))
    return failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })).map(
      ({ name }) => name,
    )
  }
  expect(await failedWith('n < 6')).toEqual(['definitions'])
  expect(await failedWith('n < 5')).toEqual([])
})

it('loads a script from another version without the settings and column options that the server does not know', async () => {
  await createDatabase('newer')
  const load = {
    binDir: POSTGRES_BIN,
    signal: contextFor().signal,
    manifest: { versions: {} },
    connection: cluster.connection('newer'),
    database: 'newer',
    dir: root,
  } as LoadJob
  const loading = async (...lines: string[]) => {
    await writeFile(join(root, 'script'), lines.join('\n'))
    return loadScript(load, join(root, 'script'))
  }
  const warnings = await loading(
    `SET timezone = 'Asia/Tokyo';`,
    'SET future_timeout = 0;',
    `CREATE TABLE public.t AS SELECT current_setting('timezone') AS zone;`,
    'ALTER TABLE ONLY public.t ALTER COLUMN zone SET (pg_attver=1);',
  )
  expect([warnings, await cluster.query('table t', 'newer')]).toEqual([[], [{ zone: 'Asia/Tokyo' }]])
  // Without pg_dump's comments, the end of the COPY data cannot be determined.
  await expect(loading('COPY public.none FROM stdin;', 'drop table t;', '\\.')).rejects.toMatchObject({
    retryable: false,
  })
  expect(await cluster.query('table t', 'newer')).toHaveLength(1)
})

it('an unreadable archive causes a non-retryable error', async () => {
  await writeFile(join(root, 'noise'), 'x'.repeat(2000))
  const command = { program: join(POSTGRES_BIN, 'pg_restore'), args: ['--file=-', join(root, 'noise')] }
  await expect(runPgRestore(command, contextFor().signal)).rejects.toMatchObject({
    code: 'PROCESS_FAILED',
    retryable: false,
  })
})

it('preflight suggests only BYPASSRLS for a role that is blocked only by row security', async () => {
  await createDatabase('secured')
  await cluster.query(
    'create role bound login in role pg_read_all_data; create table t (); alter table t enable row level security',
    'secured',
  )
  const connection = formatConnection({ ...parseConnection(cluster.connection('secured')), user: 'bound' })
  const { checks } = await driverOf({}, connection).preflight(contextFor())
  expect(checks.find(({ name }) => name === 'grants')).toMatchObject({
    detail: '"bound" may not read everything in public.t (row security)',
    next: 'alter role "bound" bypassrls',
  })
})
