/**
 * Tests the second pass of a restore, which retries statements that failed in the first pass and must change nothing
 * else.
 */
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { createCluster, POSTGRES_BIN, postgresBin } from '../../../scripts/toolbox/postgres.ts'
import type { LogicalSourceConfig } from '../../../src/config/schema.ts'
import type { LoadJob } from '../../../src/postgres/load/load-job.ts'
import { formatProblem } from '../../../src/postgres/load/load-problems.ts'
import { loadScript } from '../../../src/postgres/load/load-script.ts'
import { retryDefinitions } from '../../../src/postgres/load/retry-failed.ts'
import { run } from '../../../src/util/process/run.ts'
import { contextFor, failures } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  openLogicalCases,
  root,
  roundTrip,
} from '../../support/logical-cases.ts'
import { storingScripts } from '../../support/script-source.ts'

const BY_PATH = `create function one() returns int language sql immutable as 'select 1';
  create function by_path() returns int language sql immutable as 'select one()';`
const LOOKS_LIKE_SQL = `E'it''s\\n\\nSET SESSION AUTHORIZATION DEFAULT; create table public.was_run ();\\n--\\n-- Data for Name: q; Type: TABLE DATA; Schema: public; Owner: -\\nCOPY public.q FROM stdin;\\n'`

/** Partitions that are hashed on an enum are loaded through their parent table. */
const tenant = (schema: string, check: string) =>
  `create schema ${schema}; create table ${schema}.m (e letter ${check}) partition by hash (e);
   ${[0, 1, 2, 3, 4, 5].map((n) => `create table ${schema}.m${n} partition of ${schema}.m for values with (modulus 6, remainder ${n});`).join('')}
   insert into ${schema}.m select unnest(enum_range(null::letter));`

const TRAPS = {
  'a trigger that always fires': `create table k (n int check (by_path() = 1)); create table audit (n int);
    create function note() returns trigger language plpgsql as 'begin insert into public.audit values (1); return new; end';
    create trigger note before insert on k for each row execute function note(); alter table k enable always trigger note; insert into k values (1);`,
  'a check that reads a table which is loaded later': `create function in_k(int) returns bool language sql as 'select $1 in (table k)';
    create table early (n int check (in_k(n))); insert into early values (1);`,
  'default privileges that are younger than a table': `create table s (n int, m int generated always as (n + by_path()) stored);
    insert into s values (1); alter default privileges grant select on tables to public;`,
  'statements that are long, or have others inside': `create view long as select n, '${'x'.repeat(70_000)}'::text as x from s;
    create function both_of() returns int language sql begin atomic select 1; select n from s; end; comment on table s is ${LOOKS_LIKE_SQL};`,
  'a name of two lines': `create table "a\nb" ("c\nd" int check (by_path() = 1)); insert into "a\nb" values (1);`,
  'partitions with the same names': `create type letter as enum ('a', 'b', 'c', 'd', 'e', 'f', 'g');
    ${tenant('refused', 'check (by_path() = 1)')} ${tenant('healthy', '')}`,
  'an owner who has no right to create what the second pass creates': `create role keeper;
    create table owned (n int generated always as (by_path()) stored, id serial); create view owned_view as table owned;
    create function of_owned(owned) returns int language sql security definer as 'select 1';
    alter table owned owner to keeper; alter view owned_view owner to keeper; alter function of_owned owner to keeper;`,
  'an event trigger and a materialized view': `create materialized view v as table k;
    create function noted() returns event_trigger language plpgsql as 'begin insert into public.audit values (2); end';
    create event trigger noted on ddl_command_end execute function noted();`,
}
const ALL = [BY_PATH, ...Object.values(TRAPS)].join('\n')

beforeAll(async () => {
  await openLogicalCases()
  await createDatabase('traps')
  await cluster.query(ALL, 'traps')
})
afterAll(closeLogicalCases)

it.each(['database', 'plain'] as const)(
  'the second pass preserves owners and adds no rows, privileges or tables (part %s)',
  async (part) => {
    const ask = `select n, (select count(*)::int from pg_shdepend where deptype = 'o' and refobjid = 'keeper'::regrole) as owned from v`
    const driver = driverOf({}, cluster.connection('traps'))
    const { checks, warnings, rows } = await roundTrip(part === 'plain' ? storingScripts(driver) : driver, ask)
    expect([warnings, failures(checks), rows]).toEqual([[], [], [{ n: 1, owned: 4 }]])
  },
)

it.skipIf(!lookUpProgram('postgres-18'))(
  'a script continues after a rejected COPY with psql 18, which skips the COPY data',
  async () => {
    const newer = await createCluster({ dbname: 'traps', version: 18 })
    onTestFinished(() => newer.destroy())
    await newer.query(
      `${ALL} create function gone(text) returns text language c as '$libdir/unaccent', 'unaccent_dict';
     create table a_lost (note text default gone('')); insert into a_lost values ('a'), ('b');
     update pg_proc set probin = '$libdir/no_such_library' where proname = 'gone'`,
      'traps',
    )
    const { checks } = await roundTrip(
      storingScripts(driverOf({ binDir: postgresBin(18) }, newer.connection('traps')), postgresBin(18)),
    )
    expect(failures(checks).map(({ name }) => name)).toEqual(['table public.a_lost', 'definitions'])
  },
)

it('the second pass does not use the search path as a superuser for a definition of another role', async () => {
  await createDatabase('elevated')
  await cluster.query(
    `create role tenant; create schema authorization tenant; grant create on schema public to tenant; set role tenant;
     create function who() returns int language plpgsql immutable as $$ begin assert current_user = 'tenant'; return 1; end $$;
     create function public.by_path() returns int language sql immutable as 'select who()';
     create table public.t (n int generated always as (by_path()) stored); reset role; revoke create on schema public from tenant`,
    'elevated',
  )
  const ask = `select has_schema_privilege('tenant', 'public', 'create') as "canCreate", count(*)::int from public.t`
  const { warnings, rows } = await roundTrip(driverOf({}, cluster.connection('elevated')), ask)
  expect([warnings, rows]).toEqual([[], [{ canCreate: false, count: 0 }]])
})

it('duplicate keys cause a missing unique index but no missing rows', async () => {
  await createDatabase('twice')
  const key = (value: string) =>
    `create or replace function key(int) returns int language plpgsql immutable as 'begin return ${value}; end'`
  await cluster.query(
    `${BY_PATH} create table k (n int check (by_path() = 1)); insert into k values (1), (2); ${key('$1')}; create unique index once on k (key(n)); ${key('1')}`,
    'twice',
  )
  const { warnings, rows } = await roundTrip(driverOf({}, cluster.connection('twice')), 'select count(*)::int from k', {
    verify: false,
  })
  expect([rows, warnings]).toEqual([
    [{ count: 2 }],
    [
      {
        id: 'not-restored',
        message: expect.stringMatching(/^missing: index public\.once: .*remove the duplicate rows/),
      },
    ],
  ])
})

it('row data in a script with INSERT statements is never run as SQL', async () => {
  for (const name of ['letters', 'loaded']) await createDatabase(name)
  await cluster.query(
    `create table up (n int primary key); create table letters (n int references up, note text); alter table up enable row level security;
     set session_replication_role = replica; insert into letters values (1, ${LOOKS_LIKE_SQL})`,
    'letters',
  )
  const file = join(root, 'inserts.sql')
  await run({
    program: join(POSTGRES_BIN, 'pg_dump'),
    args: ['--inserts', `--file=${file}`, cluster.connection('letters')],
  })
  const load = {
    binDir: POSTGRES_BIN,
    signal: contextFor().signal,
    manifest: { versions: {} },
    connection: cluster.connection('loaded'),
    database: 'loaded',
    dir: root,
  } as LoadJob
  expect((await loadScript(load, file)).map((problem) => formatProblem(problem))).toEqual([
    expect.stringMatching(/^letters_n_fkey is NOT VALID/),
  ])
  const ask = `select to_regclass('was_run') as run, relrowsecurity from pg_class where relname = 'up'`
  expect(await cluster.query(ask, 'loaded')).toEqual([{ run: null, relrowsecurity: true }])
})

it('row data that imitates a pg_restore error does not run SQL, duplicate rows or drop constraints', async () => {
  const refusal = (sql: string) => `pg_restore: error: could not execute query: ERROR:  no\nCommand was: ${sql}`
  const forged = [
    refusal('create table public.was_run ();'),
    refusal('ALTER TABLE public.up OWNER TO pg_monitor;'),
    'pg_restore: warning: ',
  ]
  await createDatabase('forged')
  await cluster.query(
    `create table up (key text primary key); create table down (key text references up); create table once as select 1 as n;
     set session_replication_role = replica;
     insert into down values ('\npg_restore: error: COPY failed for table "once": ERROR:  no\n${forged.join('\n')}')`,
    'forged',
  )
  const { rows } = await roundTrip(
    driverOf({}, cluster.connection('forged')),
    `select to_regclass('was_run') as run, (select count(*)::int from once), (select convalidated from pg_constraint where contype = 'f'),
       relowner = 'pg_monitor'::regrole as taken from pg_class where relname = 'up'`,
    { verify: false },
  )
  expect(rows).toEqual([{ run: null, count: 1, convalidated: false, taken: false }])
})

it('restores everything if parallel jobs fail at the same time and their error messages interleave', async () => {
  const table = (n: number) =>
    `create table t${n} (n int primary key check (loud(n) = 1)); insert into t${n} values (1); create index i${n} on t${n} (loud(n));
     comment on index i${n} is 'refused'; comment on constraint t${n}_pkey on t${n} is 'not refused';`
  await createDatabase('chorus')
  await cluster.query(
    `create function loud(int) returns int language plpgsql immutable as $$ begin
       if current_schema is not null or current_query() ~ '^ANALYZE' then return 1; end if;
       perform pg_sleep(0.1 - extract(epoch from clock_timestamp()) % 0.1);
       raise 'no search path' using detail = repeat('long ', 50000); end $$;
     ${Array.from({ length: 12 }, (_, n) => table(n)).join('\n')}`,
    'chorus',
  )
  const { checks, warnings } = await roundTrip(driverOf({ jobs: 4 }, cluster.connection('chorus')))
  expect([warnings, failures(checks)]).toEqual([[], []])
})

it('does not confuse a foreign key with a same-named key that the server created for a partition', async () => {
  await createDatabase('clash')
  await cluster.query(
    `create table p (id int primary key) partition by list (id); create table c (x int references p references p on delete cascade);
     create table p1 partition of p default`,
    'clash',
  )
  const keys = `select from pg_constraint where contype = 'f' and conparentid = 0`
  const { warnings, rows } = await roundTrip(driverOf({}, cluster.connection('clash')), keys, { verify: false })
  // Each of the two foreign keys must exist or be reported as missing. See findings/pg-restore-partition-key-name.sh.
  expect([...rows, ...warnings.filter(({ message }) => message.startsWith('missing: fk constraint'))]).toHaveLength(2)
})

it.each([
  ['abort', { name: 'AbortError' }],
  ['pg_terminate_backend', { code: 'SOURCE_UNREACHABLE', retryable: true }],
  ['pg_cancel_backend', { code: 'PROCESS_FAILED', retryable: true }],
])('a second pass interrupted by %s throws instead of reporting objects as missing', async (how, error) => {
  const abort = new AbortController()
  const statement = `select pg_sleep(600) as by_${how}`
  const session = `from pg_stat_activity where query = '${statement}'`
  onTestFinished(async () => void (await cluster.query(`select pg_terminate_backend(pid) ${session}`)))
  const place = { connection: cluster.connection('traps'), database: 'traps', signal: abort.signal }
  const outcome = retryDefinitions(place, [{ statement, error: { kind: 'other', message: 'refused' } }]).catch(
    (thrown: unknown) => thrown,
  )
  await expect.poll(() => cluster.query(`select ${session}`)).toHaveLength(1)
  if (how === 'abort') abort.abort()
  else await cluster.query(`select ${how}(pid) ${session}`)
  expect(await outcome).toMatchObject(error)
})

it('the temp_file_limit and idle_session_timeout of a database do not apply to its restore', async () => {
  await createDatabase(
    'limited',
    `create table t as select n as a from generate_series(1, 50000) n;
     create function spills() returns int language sql immutable set work_mem = '64kB' as 'select count(*)::int from generate_series(1, 50000)';
     create table k (n int check (n < spills())); insert into k values (1); create materialized view v as select spills();
     create function checks_timeout(n int) returns int language plpgsql immutable as $$ begin
       if current_query() ~ 'CREATE INDEX' and current_setting('idle_session_timeout') <> '0' then raise 'the timeout is on'; end if;
       return n; end $$;
     create index on k (checks_timeout(n));
     alter database limited set idle_session_timeout = '1h';
     alter database limited set temp_file_limit = '64kB'`,
  )
  const { checks, warnings, rows } = await roundTrip(driverOf({}, cluster.connection('limited')), 'table public.v')
  expect([warnings, failures(checks), rows.length]).toEqual([[], [], 1])
})

it.each([
  ['script', {}],
  ['selection', { tables: ['k'] }],
] satisfies [string, Partial<LogicalSourceConfig>][])(
  'restoring a %s applies the search path of the source database, although the dump has no settings',
  async (name, config) => {
    await createDatabase(name)
    await cluster.query(
      `create schema app; alter database ${name} set search_path = app, public; set search_path = app;
     create table k (n int); insert into k values (1); ${'tables' in config ? '' : `${BY_PATH} alter table k add check (by_path() = 1)`}`,
      name,
    )
    const ask = `select n, setconfig from app.k, pg_db_role_setting join pg_database d on d.oid = setdatabase where datname = '${name}'`
    const driver = driverOf(config, cluster.connection(name))
    const { checks, warnings, rows } = await roundTrip(name === 'script' ? storingScripts(driver) : driver, ask)
    expect([warnings, failures(checks), rows]).toEqual([[], [], [{ n: 1, setconfig: ['search_path=app, public'] }]])
  },
)
