/**
 * Tests that the code of a database's owner gains no privileges on a live server. A marker function logs the roles that
 * run it.
 */
import { appendFile, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { fillEventStore } from '../../../scripts/sources/event-store.ts'
import { POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { isInertDefinition } from '../../../src/postgres/load/admin-statements.ts'
import { runServiceChecks } from '../../../src/failover/checks/service-checks.ts'
import { exportDatabase, type RowSink } from '../../../src/failover/lost-writes/rows.ts'
import { queryRows, withClient } from '../../../src/postgres/connection/client.ts'
import { measureContent } from '../../../src/postgres/verify/content-digests.ts'
import { withReaders } from '../../../src/postgres/backup/snapshot-readers.ts'
import { isSafeToWriteSql } from '../../../src/postgres/privileges/user-code.ts'
import { run } from '../../../src/util/process/run.ts'
import { copyTablesBack } from '../../../src/restore/tables/copy-tables.ts'
import { contextFor, nextRequest, takePoint } from '../../conformance/driver.ts'
import { eventsConfig } from '../../support/events.ts'
import { importWithDriver } from '../../support/import.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  openLogicalSource,
  repository,
  root,
  source,
} from '../../support/logical-cases.ts'
import { pgEnvironment } from '../../support/session.ts'
import { storingScripts } from '../../support/script-source.ts'

beforeAll(async () => {
  await openLogicalCases()
  await cluster.query(
    'create role app; create role other; create role reader; create role backup login in role pg_read_all_data',
  )
})
afterAll(closeLogicalCases)

/** Logs the current role, and whether the session's role is or can become a superuser. */
const MARKER = `create function public.mark() returns int language plpgsql immutable as $$ begin
    raise log 'marker: %, %', current_user, case when pg_has_role(session_user, 'postgres', 'member') then 'superuser session' else 'own session' end;
    return 1; end $$;
  create domain public.marked as int check (public.mark() = 1);
  alter function public.mark owner to app; alter domain public.marked owner to app`

/** Returns the distinct markers that `action` causes. */
async function recordMarkers(action: () => Promise<unknown>): Promise<string[]> {
  const { length } = await readFile(cluster.logFile, 'utf8')
  await action()
  const log = (await readFile(cluster.logFile, 'utf8')).slice(length)
  return [...new Set(log.match(/(?<=LOG: {2}marker: ).*/g))].sort()
}

const listLogins = () => cluster.query(`select rolname from pg_roles where rolname ~ '^holdfast'`)
const open = (database: string, more = {}) => driverOf(more, cluster.connection(database))
const backUp = (database: string, more = {}) => takePoint(open(database, more), repository, nextRequest())
/** Dumps a database of the source, given by its name, or any other, given by its connection string. */
async function pgDump(database: string, ...args: string[]): Promise<string> {
  const { stdout } = await run({
    program: join(POSTGRES_BIN, 'pg_dump'),
    args,
    env: pgEnvironment(database.includes('=') ? database : cluster.connection(database)),
  })
  return stdout.replace(/^\\(?:un)?restrict .*$/gm, '')
}

/**
 * Restores in place, and expects warnings only about `filledByLogin`, the materialized views that their owners could
 * not refresh.
 */
async function restoreInPlace(database: string, manifest: Manifest, filledByLogin?: string): Promise<void> {
  const live = inPlaceOf(open(database))
  const confirm = await live.fingerprint()
  await live.check(manifest, confirm)
  const { warnings } = await live.stage(manifest)
  expect(warnings).toEqual(
    filledByLogin && [
      { id: 'restored-differently', message: expect.stringContaining(`instead of their owners: ${filledByLogin}. `) },
    ],
  )
  expect((await live.commit(manifest, confirm)).warnings).toBeUndefined()
}

describe('a restore in place', () => {
  const OWNERS = `${MARKER}; create extension citext; create schema "Öl" authorization other;
    create table "Öl".rows (n marked primary key, twice int generated always as (n + mark()) stored, name citext) ;
    create index on "Öl".rows ((n + mark())); insert into "Öl".rows values (1); alter table "Öl".rows owner to other;
    comment on table "Öl".rows is E'two\\nlines, ''quoted'' \\\\ --';
    create table of_superuser (id serial, n int check (n = mark())); insert into of_superuser (n) values (1);
    create table secrets as select 1 as n; alter table secrets owner to app;
    create materialized view superusers_view as select mark() from secrets;
    create materialized view apps_view as select current_user::text as role; alter materialized view apps_view owner to app;
    revoke update on "Öl".rows from other; grant select on of_superuser to app with grant option;
    set role app; grant select on of_superuser to reader; reset role;
    alter default privileges for role app grant select on tables to reader;
    select lo_from_bytea(7001, 'large'); alter large object 7001 owner to app; grant select on large object 7001 to reader`
  const PRIVILEGED = `create function in_c(text) returns int language internal immutable as 'textlen'; revoke all on function in_c from public;
    create table words (word text check (in_c(word) > 0)); create index on words (in_c(word)); insert into words values ('a');
    alter table secrets enable row level security, force row level security;
    create extension file_fdw; create server files foreign data wrapper file_fdw; create user mapping for app server files;
    create foreign table lines (line text) server files options (filename '/dev/null'); alter foreign table lines owner to app;
    create type state as enum ('new'); create foreign table defaults (tags text[] default '{}', state state default 'new') server files options (filename '/dev/null');
    create function first_rank() returns bigint language sql leakproof as 'select rank() over (PARTITION BY 1)';
    create function audit() returns trigger language plpgsql set holdfast_test.audit = 'on' as 'begin return new; end';
    revoke all on function audit from public; create trigger audit before insert on of_superuser for each row execute function audit();
    create publication everything for all tables;
    create function on_ddl() returns event_trigger language plpgsql as $$ begin perform public.mark(); end $$; alter function on_ddl owner to app;
    create event trigger on_ddl on ddl_command_end execute function on_ddl(); alter event trigger on_ddl enable always`

  it.each([
    ['archive', open],
    ['script', (database: string) => storingScripts(open(database))],
  ])(
    'runs code only as a login without privileges, and restores all owners and privileges (%s)',
    async (database, openDriver) => {
      await createDatabase(database, `${OWNERS}; ${PRIVILEGED}`)
      const [before, manifest] = [
        await pgDump(database),
        await takePoint(openDriver(database), repository, nextRequest()),
      ]
      await cluster.query('drop event trigger on_ddl', database)
      const restore = () => restoreInPlace(database, manifest, 'public.superusers_view')
      expect(await recordMarkers(restore)).toEqual([`holdfast_load_${database}, own session`])
      expect(await pgDump(database)).toBe(before)
      expect(await cluster.query('select * from apps_view, superusers_view', database)).toEqual([
        { role: 'app', mark: 1 },
      ])
      expect(await listLogins()).toEqual([])
    },
  )

  it('loads a new instance in the same way, with the properties of its database', async () => {
    await createDatabase(
      'instance',
      `${OWNERS}; ${PRIVILEGED}; update pg_event_trigger set evtowner = 'app'::regrole;
       alter database instance owner to app; alter database instance set holdfast_test.tenant = 'a';
       alter database instance connection limit 1; revoke connect on database instance from public`,
    )
    const [driver, dir] = [open('instance'), join(root, 'instance')]
    onTestFinished(() => driver.destroy({ dir }))
    const { target, warnings, notes } = await driver.restore(contextFor(), await backUp('instance'), source(), { dir })
    expect([target.isUntrusted, warnings]).toEqual([undefined, undefined])
    expect(notes).toContainEqual(expect.stringContaining('instead of their owners: public.superusers_view.'))

    const log = await readFile(join(dir, 'data.log'), 'utf8')
    expect(new Set(log.match(/(?<=LOG: {2}marker: ).*/g))).toEqual(new Set(['holdfast_load, own session']))
    expect(await pgDump(target.connection, '--create')).toBe(await pgDump('instance', '--create'))
    expect(await queryRows(target.connection, `select from pg_roles where rolname ~ '^holdfast'`)).toEqual([])
  })

  it.each([
    ['postgres', 'table'],
    ['app', 'table'],
    ['postgres', 'view'],
  ])('refreshes a materialized view of %s over a %s of app as its owner, or else warns', async (owner, kind) => {
    const database = `${owner}_${kind}`
    await createDatabase(
      database,
      `create ${kind} base as select 1 as n; alter table base owner to app;
       create materialized view v as select current_user::text as role from base; alter table v owner to ${owner}`,
    )
    await restoreInPlace(database, await backUp(database), kind === 'view' ? 'public.v' : undefined)
    expect(await cluster.query('table v', database)).toEqual([
      { role: kind === 'view' ? `holdfast_load_${database}` : owner },
    ])
  })

  it('is refused if a check needs a revoked function that can have side effects', async () => {
    await createDatabase(
      'revoked',
      `create function in_c(text) returns int language internal as 'textlen'; revoke all on function in_c from public;
       create table t (word text check (in_c(word) > 0)); insert into t values ('a')`,
    )
    await expect(inPlaceOf(open('revoked')).stage(await backUp('revoked'))).rejects.toThrow(
      /function in_c; the temporary role/,
    )
  })

  it('loads an imported script in the same way, and refuses it if it needs a superuser or has a psql command', async () => {
    await createDatabase('imported', OWNERS)
    const script = await pgDump('imported')
    const importScript = async (name: string, text: string) => {
      await writeFile(join(root, name), text)
      return (await importWithDriver(open('imported'), repository, [join(root, name)]))[0] as Manifest
    }
    const honest = await importScript('backup_20250120_000000.sql', `\\restrict key\n${script}\\unrestrict key\n`)
    const restore = () => restoreInPlace('imported', honest, 'public.apps_view, public.superusers_view')
    expect(await recordMarkers(restore)).toEqual(['holdfast_load_imported, own session'])
    expect(await pgDump('imported')).toBe(script)

    const edited = await importScript(
      'backup_20250121_000000.sql',
      script.replace('CREATE SCHEMA', 'GRANT other TO reader;\n$&'),
    )
    await expect(inPlaceOf(open('imported')).stage(edited)).rejects.toMatchObject({ code: 'VERIFY_FAILED' })
    expect(await cluster.query(`select pg_has_role('reader', 'other', 'member') as member`)).toEqual([
      { member: false },
    ])

    const withCommand = await importScript(
      'backup_20250122_000000.sql',
      script.replace('CREATE SCHEMA', 'SELECT 1; \\echo marker\n$&'),
    )
    await expect(inPlaceOf(open('imported')).stage(withCommand)).rejects.toThrow('backslash commands are restricted')
  })

  it.each([
    ['definition', 'create table public.planted ()', /may not run CREATE TABLE/],
    ['password', `alter role current_user password 'marker'`, /changed the role holdfast_load_password/],
  ])('is refused if code changes a %s during the load', async (database, statement, message) => {
    await createDatabase(
      database,
      `create function change() returns int language plpgsql as $$ begin
         if current_user ~ '^holdfast' then ${statement}; end if; return 1; end $$;
       create table t (n int check (change() = 1)); insert into t values (1)`,
    )
    await expect(inPlaceOf(open(database)).stage(await backUp(database))).rejects.toThrow(message)
    expect(await listLogins()).toEqual([])
  })

  it("does not run a line of a role's setting as a statement", async () => {
    await createDatabase('settings')
    await cluster.query(`alter role reader set holdfast_test.note = E'first\\ncreate role marker;\\nlast'`)
    onTestFinished(() => cluster.query('alter role reader reset all').then(() => {}))
    await restoreInPlace('settings', await backUp('settings'))
    expect(await cluster.query(`select from pg_roles where rolname = 'marker'`)).toEqual([])
  })

  it('removes the login of a crashed attempt, in a rollback and in the next attempt', async () => {
    await createDatabase('crashed', 'create table t ()')
    const [live, manifest] = [inPlaceOf(open('crashed')), await backUp('crashed')]
    for (const next of [live.rollback, live.stage]) {
      await cluster.query(
        'create role holdfast_load_crashed login; grant create on tablespace pg_default to holdfast_load_crashed',
      )
      await next(manifest)
      expect(await listLogins()).toEqual([])
    }
  })

  it('names the missing line of pg_hba.conf in the preview, and works with that line', async () => {
    await createDatabase('guarded', 'create table t ()')
    const [live, manifest] = [inPlaceOf(open('guarded')), await backUp('guarded')]
    const file = join(cluster.dataDir, 'pg_hba.conf')
    const original = await readFile(file, 'utf8')
    const putFirst = async (line: string) => {
      await writeFile(file, `${line}\n`)
      await appendFile(file, original)
      await cluster.stop()
      await cluster.start()
    }
    await putFirst('host all holdfast_load_guarded all reject')
    await expect(live.preview(manifest)).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      next: expect.stringContaining('host all "holdfast_load_guarded" WORKER_ADDRESS/32 scram-sha-256'),
    })
    await putFirst('host all "holdfast_load_guarded" 127.0.0.1/32 scram-sha-256')
    await restoreInPlace('guarded', manifest)
  })
})

describe('a query on a table whose index reaches code through a type', () => {
  const TABLE = `${MARKER}; create table t (id int primary key); insert into t values (1), (2); create index on t ((id::marked));
    create table plain (id int, note text); create index on plain (lower(note)) where id > 0; create statistics pairs on id, note from plain; alter table t owner to app`
  beforeAll(async () => {
    for (const database of ['typed', 'typed_copy']) await createDatabase(database, TABLE)
  })

  it('does not run the code as the backup role when the table is measured', async () => {
    const measure = () =>
      withReaders(`${cluster.connection('typed')} user=backup`, {}, async ({ clients }) => {
        const { tables } = await measureContent(clients)
        // The digest of an empty table is 0 only if a query has read it.
        expect(tables).toMatchObject({ 'public.t': { rows: 2 }, 'public.plain': { digest: '0' } })
      })
    expect(await recordMarkers(measure)).toEqual([])
  })

  it('runs the code only as the owner in a copy-back', async () => {
    await cluster.query('delete from t where id = 2', 'typed')
    const copy = () =>
      copyTablesBack({
        ...{
          restored: cluster.connection('typed_copy'),
          live: async () => cluster.connection('typed'),
          tables: ['t'],
          suffix: '',
        },
        ...{
          triggers: true,
          signal: contextFor().signal,
          dir: join(root, 'rows'),
          receipt: join(root, 'receipt'),
          beforeCommit: async () => {},
        },
      })
    expect(await recordMarkers(copy)).toEqual(['app, superuser session'])
  })

  it('runs the code only as the owner in the SQL check of a failover', async () => {
    const check = async () => {
      const checks = [
        'select count(*) > 0 from t',
        "select current_user = 'postgres' from (select count(*) from plain) counted",
      ].map((sql) => ({ sql }))
      expect(
        await runServiceChecks(checks, { connection: cluster.connection('typed') }, contextFor().signal),
      ).toMatchObject([{ ok: true }, { ok: true }])
    }
    expect(await recordMarkers(check)).toEqual(['app, superuser session'])
  })

  it('does not run the code in an export of lost writes', async () => {
    const connection = cluster.connection('typed_copy')
    const [{ xmin } = {}] = await cluster.query('select xmin::text from t', 'typed_copy')
    const loss = { tables: [], files: [], bytes: 0, warnings: [] }
    const sink: RowSink = {
      store: async ({ stages }) => ({ key: (await run(stages[0] as never)).stdout, storedBytes: 0 }),
    }
    const query = {
      connection,
      binDir: POSTGRES_BIN,
      database: { oid: 0, name: 'old' },
      xids: `{${xmin}}`,
      changes: new Map(),
      complete: false,
      sink,
    }
    expect(
      await recordMarkers(() => withClient(connection, {}, (client) => exportDatabase({ ...query, client }, loss))),
    ).toEqual([])
    expect(loss.files).toEqual(['id\n1\n2\n'])
  })
})

it('does not let the superuser create an aggregate with an initial value, which the server evaluates', () => {
  const aggregate = (more: string) =>
    `CREATE AGGREGATE public.a(integer) (\n    SFUNC = f,\n    STYPE = internal,\n    ${more}\n);`
  expect(['FINALFUNC = g', "MINITCOND = '1'"].map(aggregate).map(isInertDefinition)).toEqual([true, false])
})

it('does not trust an operator of a user, even if its function is built in', async () => {
  await createDatabase(
    'operators',
    `create operator === (leftarg = int, rightarg = int, function = int4eq);
     create table custom (n int check (n === 1)); create table plain (n int check (n = 1)); ${MARKER}`,
  )
  const [custom, plain] = ['custom', 'plain'].map((table) => isSafeToWriteSql(`array['${table}']::regclass[]`))
  expect(await cluster.query(`select ${custom} as custom, ${plain} as plain`, 'operators')).toEqual([
    { custom: false, plain: true },
  ])
})

describe('an event store', () => {
  const driver = () =>
    openLogicalSource(eventsConfig({ lenses: { lens_rel: { projector: 'rel' } } }), cluster.connection('nexus'))
  let manifest: Manifest
  beforeAll(async () => {
    await createDatabase('nexus', MARKER)
    await fillEventStore(cluster, 'nexus', 5)
    const owned = await cluster.query(
      `select format('alter table %I.%I owner to app', schemaname, tablename) as sql from pg_tables where schemaname ~ '^(event|lens)_'`,
      'nexus',
    )
    await cluster.query(
      `${owned.map(({ sql }) => sql).join(';')}; grant usage on schema event_core, lens_rel to app;
       alter table lens_rel.note add check (mark() = 1); alter table event_core.projector_watermarks add check (mark() = 1)`,
      'nexus',
    )
    manifest = await takePoint(driver(), repository, nextRequest())
  })

  it('refuses to load a lens with code if its owner can become a superuser', async () => {
    await cluster.query('grant postgres to app')
    onTestFinished(() => cluster.query('revoke postgres from app').then(() => {}))
    await expect(inPlaceOf(driver()).check(manifest, '', { parts: ['lens_rel'], mode: 'replace' })).rejects.toThrow(
      'may run user-defined code',
    )
  })

  it.each([{ parts: ['lens_rel'], mode: 'replace' as const }, { sequence: 3 }])(
    'is changed by a login without superuser rights (%j)',
    async (options) => {
      const live = inPlaceOf(driver())
      const restore = async () => {
        await live.stage(manifest, options)
        await live.commit(manifest, await live.fingerprint(), options)
      }
      expect(await recordMarkers(restore)).toEqual(['holdfast_load_nexus, own session'])
      expect(await listLogins()).toEqual([])
    },
  )

  it('fails the preflight instead of querying a table whose index has code', async () => {
    await queryRows(
      cluster.connection('nexus'),
      'create index on event_core.projector_watermarks ((last_processed_seq::public.marked))',
    )
    const preflight = async () => {
      const { checks } = await driver().preflight(contextFor())
      expect(checks.find(({ name }) => name === 'events')).toMatchObject({
        ok: false,
        detail: expect.stringContaining('may run user-defined code'),
      })
    }
    expect(await recordMarkers(preflight)).toEqual([])
  })
})
