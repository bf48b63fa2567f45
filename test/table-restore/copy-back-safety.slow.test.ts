/**
 * Tests that a copy-back grants no additional privileges, is atomic and idempotent, and does not block applications.
 */
import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { beforeAll, describe, expect, it, vi } from 'vitest'
import { prepareCopyBack } from '../../activities/restore/copy-back.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { errors } from '../../src/core/errors.ts'
import { cluster, copyBack, live, mistake, newReceipt, preview, useDatabases, values } from '../support/copy-back.ts'
import { connect } from '../support/session.ts'
import { warningsOf } from '../support/warnings.ts'

useDatabases()

const T =
  'create table t (id serial primary key, secret text); insert into t values (default), (default); alter table t owner to app'
const GUARDED = `${T}; create table allowed (id int); grant select (id) on t to reader; grant insert on t to reader with grant option;
  alter table t enable row level security, force row level security; create policy few on t using (exists (select from allowed a where a.id = t.id));
  create policy never on t as restrictive for insert to reader with check (false); alter default privileges grant all on tables to public`
const rightsOf = (database: string, table: string) =>
  cluster.query(
    `select relowner, array(select unnest(relacl)::text order by 1) as rights, relrowsecurity, relforcerowsecurity,
       array(select attacl::text from pg_attribute where attrelid = c.oid and attnum > 0 order by attnum) as columns,
       array(select replace((policyname, permissive, roles, cmd, qual, with_check)::text, relname || '.id', '') from pg_policies where tablename = relname order by 1)
     from pg_class c where relname = '${table}'`,
    database,
  )

describe('privileges in a copy-back', () => {
  it.each([undefined, 'before'])(
    'keeps the owner, grants and policies of the old table and ignores default privileges (into: %s)',
    async (into) => {
      await mistake(GUARDED, 'drop table t')
      expect(await copyBack('t', { into })).toMatchObject({ tables: [{ rows: 2 }], warnings: [] })
      expect(await rightsOf('live', into ?? 't')).toEqual(await rightsOf('copy', 't'))
    },
  )

  it('does not grant revoked privileges again on a new table', async () => {
    await mistake(`${T}; grant select on t to reader`, 'revoke select on t from reader')
    expect(warningsOf(await copyBack('t', { into: 'before' }))).toEqual([expect.stringContaining('only its owner')])
    expect(await values(`select has_table_privilege('reader', 'before', 'select')`)).toEqual(['false'])
  })

  it('runs functions in a table definition as the owner, who gains no privilege on the schema', async () => {
    const f = (body: string) =>
      `create or replace function f(int) returns int language plpgsql immutable as $$ begin ${body} return 1; end $$`
    await mistake(
      `${T}; ${f('')}; alter table t add g int generated always as (id + f(1)) stored`,
      `drop table t; ${f("assert current_user = 'app';")}`,
    )
    await copyBack('t')
    expect(await values(`select sum(g), has_schema_privilege('app', 'public', 'create') from t`)).toEqual(['5 false'])
  })

  it.each(['delete from t where id = 1', 'drop table t'])(
    'evaluates index expressions only as the owner, and with the search path (%s)',
    async (sql) => {
      await mistake(
        `create function one() returns int language sql immutable as 'select 1';
         create function by_path(int) returns int language sql immutable as 'select $1 + one()';
         create function who() returns int language plpgsql immutable as $$ begin assert current_user = 'app'; return 1; end $$;
         create table t (id int primary key, flag bool, note text, boss int references t); alter table t owner to app;
         insert into t values (1, true, 'a "b"', null), (2, null, '', 2), (3, false, 'c, d', 2);
         grant create on schema public to app; set role app; create index on t (by_path(id)); create index on t ((id + who()))`,
        `set role app; ${sql}`,
      )
      expect(await preview('t')).toMatch(
        /^(1 of 1 come back, 0 edited|3 of 3 come back, 0 edited\nThe table is missing.*)$/,
      )
      expect(await copyBack('t')).toMatchObject({ warnings: [] })
      expect(await values('set role app; select count(*) from t')).toEqual(['3'])
    },
  )

  it('validates the foreign key of a table with forced row security', async () => {
    await mistake(`${GUARDED}; alter table t add boss int references t; update t set boss = 1`, 'drop table t')
    expect(await copyBack('t')).toMatchObject({ warnings: [] })
  })

  it('copies all rows even if row security is forced on the owner', async () => {
    await mistake(GUARDED, 'delete from t')
    await copyBack('t')
    expect([
      await values('select count(*) from t'),
      await values(`select from pg_roles where rolname ~ 'holdfast'`),
    ]).toEqual([['2'], []])
  })

  it('runs triggers, including deferred ones, as the owner and not as the superuser', async () => {
    await mistake(
      `${T}; create table seen (who name); grant insert on seen to app;
       create function note() returns trigger language plpgsql as $$ begin insert into seen values (current_user); return new; end $$;
       create trigger early before insert on t for each row execute function note();
       create constraint trigger late after insert on t initially deferred for each row execute function note();
       create table u (); grant insert on u to app;
       create function defer() returns trigger language plpgsql as $$ begin set constraints all deferred; insert into u default values; return new; end $$;
       create constraint trigger again after insert on t initially deferred for each row execute function defer();
       create constraint trigger last after insert on u initially deferred for each row execute function note()`,
      'delete from t where id = 1',
    )
    await copyBack('t')
    expect(await values('select who from seen')).toEqual(['app', 'app', 'app'])
  })

  it.each(['drop table t', 'truncate t restart identity'])(
    'advises a restore login if the backup role lacks privileges, and succeeds with the privileges of the owner (%s)',
    async (sql) => {
      await mistake(`${T}; grant create on schema public to app`, sql)
      const asBackup = { live: async () => `${cluster.connection('live')} user=backup` }
      const advice = 'restore.connection in holdfast.yaml'
      expect(await preview('t', asBackup)).toContain(advice)
      await expect(copyBack('t', asBackup)).rejects.toMatchObject({
        code: 'SOURCE_UNFIT',
        next: expect.stringContaining(advice),
      })
      await live('grant app to backup')
      await copyBack('t', asBackup).finally(() => live('revoke app from backup'))
      expect(await values('insert into t default values returning id, (select count(*) from t)')).toEqual(['3 2'])
    },
  )
})

describe('copy-back of related tables', () => {
  const LINES = `${T}; create table lines (id int primary key, t int constraint to_t references t); insert into lines values (1, 1);
    comment on constraint to_t on lines is 'why'`
  const keys = () =>
    values(`select convalidated, obj_description(oid, 'pg_constraint') from pg_constraint where contype = 'f'`)

  it.each(['truncate t, lines', 'drop table t, lines'])('restores tables in foreign key order (%s)', async (sql) => {
    await mistake(LINES, sql)
    expect(await copyBack(['lines', 't'])).toMatchObject({ tables: [{ rows: 2 }, { rows: 1 }], warnings: [] })
    expect(await keys()).toEqual(['true why'])
  })

  it('restores no table if one of them fails', async () => {
    await mistake(LINES, 'truncate t, lines; alter table lines add check (id > 1)')
    await expect(copyBack(['lines', 't'])).rejects.toMatchObject({ code: 'SOURCE_UNFIT', retryable: false })
    expect(await values('select count(*) from t')).toEqual(['0'])
  })

  it('refuses a table whose rows were not restored to the instance', async () => {
    await mistake(LINES, 'drop table lines')
    await expect(copyBack('lines', { restoredTables: ['public.t'] })).rejects.toMatchObject({ code: 'NOT_FOUND' })
  })

  it('recreates a dropped table with a NOT VALID foreign key if the referenced rows are missing', async () => {
    await mistake(LINES, 'drop table lines; delete from t')
    expect(warningsOf(await copyBack('lines'))).toEqual([expect.stringContaining('to_t of public.lines is NOT VALID')])
    expect(await keys()).toEqual(['false why'])
  })

  it('skips a foreign key that a long transaction blocks, and puts its statement in a warning', async () => {
    await mistake(LINES, 'drop table lines')
    const other = await connect(cluster.connection('live'))
    await other.query('begin; insert into t default values')
    const { warnings } = await copyBack('lines').finally(() => other.end())
    await live(warnings[0]?.message.split('To try again: ')[1] ?? '')
    expect([await values('select count(*) from lines'), await keys()]).toEqual([['1'], ['true ']])
  })

  it('reattaches a dropped partition, and keeps the rows of inheriting tables separate', async () => {
    await mistake(
      `create table p (id int primary key) partition by list (id); create table p1 partition of p for values in (1); create index on p ((id + 1));
       create table a (n int); create table b (m int) inherits (a); insert into p values (1); insert into a values (1); insert into b values (2, 3)`,
      'drop table p1, a, b',
    )
    await copyBack(['p1', 'a'])
    expect(await values('select id, a.n as a, b.* from p, only a, b')).toEqual(['1 1 2 3'])
  })
})

it('a stale attempt writes nothing, and a retry after the commit returns the first result', async () => {
  await mistake('create table t (n int); insert into t values (1)', 'drop table t')
  const receipt = newReceipt()
  await expect(copyBack('t', { receipt, beforeCommit: () => Promise.reject(new Error('stale')) })).rejects.toThrow(
    'stale',
  )
  const first = await copyBack('t', { receipt })
  expect([first.tables[0]?.method, await copyBack('t', { receipt })]).toEqual(['recreate', first])
  expect(await values(`select tablename from pg_tables where schemaname = 'public'`)).toEqual(['t'])
})

// A copy-back must not fill the disk of the live server. A script stands in for the server's `df`, because a test
// cannot rely on mounting a small disk.
describe('free space', () => {
  beforeAll(async () => {
    await cluster.stop()
    vi.stubEnv('PATH', `${cluster.socketDir}:${process.env['PATH']}`)
    await cluster.start()
    vi.unstubAllEnvs()
  })

  const df = (script: string) => writeFile(join(cluster.socketDir, 'df'), `#!/bin/sh\n${script}\n`, { mode: 0o755 })
  const ONE_MEGABYTE = 'echo heading; echo disk 9000 8000 1000 89% /'
  const table = (name: string) =>
    `create table ${name} (id int primary key, t text); insert into ${name} select n, md5(n::text) from generate_series(1, 2500) n`
  const TABLES = `${table('a')}; ${table('b')}`

  it('refuses tables that fit individually but not together, before writing anything', async () => {
    await df(ONE_MEGABYTE)
    await mistake(TABLES, 'drop table a, b')
    await expect(copyBack(['a', 'b'])).rejects.toMatchObject({ code: 'SPACE_SHORT', object: cluster.dataDir })
    expect(await values(`select count(*) from pg_tables where schemaname = 'public'`)).toEqual(['0'])
    expect(await copyBack('a')).toMatchObject({ tables: [{ rows: 2500 }] })
  })

  it('requires space only for the missing rows of each table', async () => {
    await df(ONE_MEGABYTE)
    await mistake(TABLES, 'delete from a where id <= 10; delete from b where id > 2480')
    expect(await copyBack(['a', 'b'])).toMatchObject({ tables: [{ rows: 10 }, { rows: 20 }] })
  })

  it('copies the rows if the server cannot report its free space', async () => {
    await df('exit 1')
    await mistake(TABLES, 'drop table a')
    expect(await copyBack('a')).toMatchObject({ tables: [{ rows: 2500 }] })
  })
})

it('previews the tables of a recovered instance while its failover group has no primary', async () => {
  await cluster.query(T, 'copy')
  await mkdir(join(cluster.socketDir, 'pitr-1'))
  const noPrimary = () => Promise.reject(errors.sourceUnreachable('no site accepts writes'))
  const config = { sources: { shop: { driver: 'postgres-physical' } } }
  const services = {
    config,
    scratchRoot: () => cluster.socketDir,
    driver: noPrimary,
    liveConnection: noPrimary,
  } as unknown as Services
  const instance = {
    source: 'shop',
    instance: 'pitr-1',
    connection: cluster.connection('copy'),
    signal: new AbortController().signal,
  }
  expect(await prepareCopyBack(services, { ...instance, tables: ['t'] })).toMatchObject({
    tables: [{ name: 'public.t', rows: 2 }],
  })
})
