/**
 * Tests a copy-back on PostgreSQL 18 with virtual columns, NOT VALID constraints and policies, and from a backup of an
 * older version.
 */
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import { cluster, copyBack, live, mistake, preview, useDatabases, values } from '../support/copy-back.ts'
import { connect } from '../support/session.ts'

useDatabases({ version: 18 })

describe('a virtual column that fails for a row', () => {
  const TABLE = `create table t (id int primary key, a int, b int, r int generated always as (a / b) virtual);
    insert into t values (1, 6, 3), (2, 1, 0)`

  it.each([
    ['delete from t', undefined],
    ['drop table t', undefined],
    ['delete from t', 'before'],
  ])('is not evaluated (%s, into: %s)', async (sql, into) => {
    await mistake(TABLE, sql)
    expect(await preview('t')).not.toContain('division')
    expect(await copyBack('t', { into })).toMatchObject({ tables: [{ rows: 2 }], warnings: [] })
    expect(await values(`select r from ${into ?? 't'} where id = 1`)).toEqual(['2'])
  })

  it('is not evaluated in a related table with a trigger', async () => {
    await mistake(
      `${TABLE}; create table owners (id int primary key); insert into owners values (1), (2);
       alter table t add foreign key (id) references owners on delete cascade;
       create function pass() returns trigger language plpgsql as 'begin return new; end';
       create trigger pass before insert on t for each row execute function pass()`,
      'delete from owners',
    )
    expect((await copyBack('owners')).relatedTables).toEqual(['public.t'])
    expect(await copyBack('t')).toMatchObject({ tables: [{ rows: 2 }], warnings: [] })
  })
})

describe('rows that violate a constraint of the live database', () => {
  const TABLE = `create domain positive as int; create domain amount as positive;
    create table t (id int primary key, n int, price amount) partition by list (id); create table t1 partition of t for values in (1, 2);
    create table t2 partition of t for values in (3); insert into t values (1, 1, 1), (2, null, -1), (3, -1, 1)`
  const DOMAIN = 'alter domain positive add constraint rule check (value > 0) not valid'

  it.each([
    ['alter table t add constraint rule not null n not valid', '', '1 row violates NOT NULL on public.t.n'],
    ['alter table t add constraint rule check (n > 0) not valid', '', '1 row violates the check rule of public.t'],
    ['alter table t1 add constraint rule check (id = 1) not valid', '', '1 row violates the check rule of public.t1'],
    [DOMAIN, '', '1 row violates the check rule of the domain public.positive'],
    ['', 'alter table t add constraint rule check (id = 1)', '2 rows violate the check rule of public.t'],
    ['', 'alter table t add extra int not null', '3 rows violate NOT NULL on public.t.extra'],
  ])('are not promised by the preview, and fit in a new table (%s%s)', async (before, since, violation) => {
    await mistake(`${TABLE}; ${before}`, `delete from t; ${since}`)
    const text = await preview('t')
    expect(text).toContain(`would be refused: ${violation}.`)
    expect(text).toMatch(/^0 of \d+ come back/)
    await expect(copyBack('t')).rejects.toMatchObject({ code: 'SOURCE_UNFIT', next: expect.stringContaining('--into') })
    expect((await copyBack('t', { into: 'before' })).tables).toMatchObject([{ rows: 3 }])
  })

  it('do not matter if the live table still has them', async () => {
    await mistake(`${TABLE}; ${DOMAIN}; alter table t add not null n not valid`, 'delete from t where id = 1')
    expect(await preview('t')).toBe('1 of 1 come back, 0 edited')
  })

  it('are counted for a dropped table if the constraint belongs to a domain', async () => {
    await mistake(`${TABLE}; ${DOMAIN}`, 'drop table t')
    expect(await preview('t')).toContain(
      'would be refused: 1 row violates the check rule of the domain public.positive',
    )
  })

  it('are not counted if the check calls a user-defined function, which the preview says', async () => {
    await mistake(
      `${TABLE}; create function f(int) returns bool language sql as 'select false'; alter table t add constraint rule check (f(n)) not valid`,
      'delete from t',
    )
    expect(await preview('t')).toContain('is refused if a row violates the check rule of public.t, which is NOT VALID')
  })

  it('are not mistaken for each other if their unique column is null', async () => {
    await mistake(
      `create table t (code int unique, note text); insert into t values (null, 'here'), (null, 'gone'); alter table t add not null code not valid`,
      `delete from t where note = 'gone'`,
    )
    expect((await copyBack('t')).tables).toMatchObject([{ method: 'new table', rows: 2 }])
  })

  it.each(['t', 't1'])('come back with the dropped table %s and its NOT VALID not-null constraint', async (table) => {
    await mistake(`${TABLE}; alter table t add constraint rule not null n not valid`, `drop table ${table}`)
    expect((await copyBack(table)).warnings).toEqual([])
    expect(await values('select count(*) from t')).toEqual(['3'])
    await expect(live('update t1 set n = null')).rejects.toThrow('not-null')
  })
})

describe('planner statistics', () => {
  const TABLE = `create table t (id int primary key) partition by list (id); create table t1 partition of t for values in (1, 2);
    insert into t values (1), (2); create table base (id int); create table heir () inherits (base); insert into heir values (1)`
  const listAnalyzed = () => values(`select distinct tablename from pg_stats where schemaname = 'public' order by 1`)

  it.each([
    ['drop table t', 't', undefined, ['t', 't1']],
    ['delete from t', 't', undefined, ['t', 't1']],
    ['drop table t1', 't1', undefined, ['t', 't1']],
    ['drop table base, heir', 'base', undefined, ['base', 'heir']],
    ['delete from t', 't', 'before', ['before']],
  ])('exist after a copy-back (%s, %s, into: %s)', async (sql, table, into, analyzed) => {
    await mistake(TABLE, sql)
    expect((await copyBack(table, { into })).warnings).toEqual([])
    expect(await listAnalyzed()).toEqual(analyzed)
  })

  it('are left to the user if another session holds the lock', async () => {
    await mistake(TABLE, 'delete from t')
    const other = await connect(cluster.connection('live'))
    await other.query('begin; lock table t in share update exclusive mode')
    const { tables, warnings } = await copyBack('t').finally(() => other.end())
    expect([tables[0]?.rows, warnings]).toEqual([
      2,
      [{ id: 'statistics', message: expect.stringContaining('To try again: analyze public.t;') }],
    ])
  })
})

describe('a backup of PostgreSQL 15', () => {
  let old: Cluster
  let count = 0
  beforeAll(async () => {
    old = await createCluster()
    await old.query('create role app; create role reader; create role guest')
  })
  afterAll(() => old?.destroy())

  /**
   * Runs `before` on the old server and `now` on the live server, and returns the options of a copy-back between them.
   */
  async function upgrade(before: string, now: string) {
    const database = `copy_${++count}`
    await old.query(`create database ${database} strategy file_copy`)
    await old.query(before, database)
    await mistake('select', now)
    return { restored: old.connection(database), binDir: old.binDir }
  }

  const KEYWORDS = `create schema "system_user" authorization app;
    create table "system_user"."json" ("system_user" serial primary key, "json" json, v varchar(9),
      stars int, check (stars between 1 and 5 and "system_user" > 0));
    create table "system_user" ("json" int primary key, "system_user" int constraint "json" references "system_user"."json" on delete cascade);
    create view v as select "system_user" from "system_user"."json";
    create statistics "system_user".s on "system_user", stars from "system_user"."json";
    insert into "system_user"."json" values (default, '1', 'a', 1), (default, '2', 'b', 2); insert into "system_user" values (1, 1);
    alter table "system_user"."json" enable row level security, owner to app; grant select ("system_user") on "system_user"."json" to reader;
    create policy p on "system_user"."json" using ("system_user" = 1)`
  const NAMES = ['system_user.json', 'public.system_user']
  const restoredTables = NAMES

  it('is merged if names have become keywords', async () => {
    const options = { ...(await upgrade(KEYWORDS, `${KEYWORDS}; delete from "system_user"."json"`)), restoredTables }
    await live('alter table "system_user"."json" alter v type text')
    expect(await preview('system_user.json', options)).toBe('2 of 2 come back, 0 edited')
    const { tables, relatedTables = [] } = await copyBack('system_user.json', options)
    expect([tables, relatedTables.length]).toMatchObject([[{ method: 'merge', rows: 2 }], 1])
    expect(await copyBack(relatedTables, options)).toMatchObject({
      tables: [{ method: 'merge', rows: 1 }],
      warnings: [],
    })
  })

  it('is recreated with its dependents and statistics if names have become keywords', async () => {
    const options = await upgrade(KEYWORDS, 'select')
    expect(await copyBack(NAMES, { ...options, restoredTables, dependents: 'with' })).toMatchObject({ warnings: [] })
    expect(await values('select v."system_user" from v order by 1')).toEqual(['1', '2'])
    expect(
      await values(
        `select reltuples, has_table_privilege('app', oid, 'maintain') from pg_class where relname = 'json'`,
      ),
    ).toEqual(['2 true'])
  })

  it('keeps its privileges and policies in a new table if names have become keywords', async () => {
    const options = await upgrade(KEYWORDS, KEYWORDS)
    expect((await copyBack('system_user.json', { ...options, into: 'public.before' })).warnings).toEqual([])
    expect(await values('set role reader; select b."system_user" from before b')).toEqual(['1'])
  })

  const SECURED = `create table t (id int primary key, stars int); insert into t values (1, 1), (2, 9); grant select on t to reader;
    alter table t enable row level security; create policy everyone on t using (true)`

  it.each([
    `create function f(int) returns bool language sql as 'select $1 = 1'; create policy few on t as restrictive using (f(id))`,
    'create policy few on t as restrictive to guest, reader using (id = 1)',
  ])('is only for its owner if the live database lacks an object of a restrictive policy (%s)', async (policy) => {
    const options = await upgrade(`${SECURED}; ${policy}`, 'select')
    await expect(copyBack('t', options)).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      next: expect.stringContaining('--into'),
    })
    expect(await values(`select to_regclass('t')`)).toEqual([''])
    const copied = await copyBack('t', { ...options, into: 'before' })
    expect(copied).toMatchObject({
      tables: [{ rows: 2 }],
      warnings: [{ id: 'privileges', message: expect.stringContaining('only its owner may use public.before') }],
    })
    await expect(live('set role reader; table before')).rejects.toThrow('permission denied')
  })
})

describe('a condition that PostgreSQL prints differently after a restore', () => {
  const TABLE = `create table t (id int primary key, stars int); insert into t values (1, 1); grant select on t to reader;
    alter table t enable row level security`
  const define = (condition: string) =>
    `alter table t add check (${condition}); create policy p on t using (${condition})`
  const RESTORED = define('stars >= 1 and stars <= 5 and id > 0')

  it.each([
    ['stars between 1 and 5 and id > 0', []],
    ['stars between 1 and 4 and id > 0', [{ id: 'privileges', message: expect.stringContaining('only its owner') }]],
  ])('is a change only if its meaning differs (%s)', async (condition, warnings) => {
    await mistake(TABLE, `delete from t; ${define(condition)}`)
    await cluster.query(RESTORED, 'copy')
    expect(await preview('t')).toBe('1 of 1 come back, 0 edited')
    expect((await copyBack('t', { into: 'before' })).warnings).toEqual(warnings)
  })
})
