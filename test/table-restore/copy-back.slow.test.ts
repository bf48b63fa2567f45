/** Tests copying rows from a restored table into the live database without changing any live row. */
import { describe, expect, it } from 'vitest'
import {
  newReceipt,
  cluster,
  copyBack,
  live,
  previewNamedTables,
  mistake,
  preview,
  useDatabases,
  values,
} from '../support/copy-back.ts'
import { connect } from '../support/session.ts'
import { setTraps, readTriggeredTraps } from '../support/traps.ts'
import { warningsOf } from '../support/warnings.ts'

useDatabases()

const KEYLESS = `create table victims (n int, note text collate "C", twice int generated always as (n * 2) stored, at timestamptz default now());
  insert into victims (n, note) values (1, 'a\\b'), (2, E'tab\\tline\\n\\\\.'), (2, null), (3, 'c')`

describe('copy-back of a table without a key', () => {
  it('copies the rows into a new table and leaves the live table unchanged', async () => {
    await mistake(KEYLESS, `delete from victims where n = 3; update victims set note = 'new' where n = 1`)
    const before = await values('select r::text from victims r order by 1')
    expect(await preview('victims')).toContain('the table has no unique key')
    await copyBack('victims')
    expect(await values('select r::text from victims r order by 1')).toEqual(before)
    expect(await values('select n, note, twice from victims_recovered_0a1b2c order by n, note')).toEqual([
      '1 a\\b 2',
      '2 tab\tline\n\\. 4',
      '2  4',
      '3 c 6',
    ])
  })

  it('names the way to insert the rows by counting, and its risk', async () => {
    await mistake(KEYLESS, 'delete from victims where n = 2')
    const advice = /--where true\. A row that was edited since then comes back as a duplicate/
    expect(await preview('victims')).toMatch(advice)
    expect((await copyBack('victims')).warnings).toMatchObject([{ message: expect.stringMatching(advice) }])
    await copyBack('victims', { where: 'true' })
    expect(await values('select n from victims order by n')).toEqual(['1', '2', '2', '3'])
  })

  it('refills an empty table, and only once', async () => {
    await mistake(KEYLESS, 'truncate victims')
    const dir = newReceipt()
    expect(await preview('victims', { dir })).toBe('4 of 4 come back, 0 edited')
    expect(await copyBack('victims', { dir })).toMatchObject({ tables: [{ method: 'merge', rows: 4 }], warnings: [] })
    await copyBack('victims', { dir })
    expect(await values('select n from victims order by n')).toEqual(['1', '2', '2', '3'])
  })

  it('refuses a second copy-back and keeps the first new table', async () => {
    await mistake(KEYLESS, 'delete from victims where n > 1')
    await copyBack('victims')
    await expect(copyBack('victims')).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('already exists'),
    })
    expect(await values('select count(*) from victims_recovered_0a1b2c')).toEqual(['4'])
  })

  it('recreates the table if it was dropped', async () => {
    await mistake(KEYLESS, 'drop table victims')
    await copyBack('victims')
    expect(await values('select count(*), sum(twice) from victims')).toEqual(['4 16'])
    expect(await values(`select to_regclass('victims_recovered_0a1b2c')`)).toEqual([''])
  })

  it.each([
    ['a unique column that may be null', 'create table t (a int unique, b text)'],
    [
      'a key of a part of its rows',
      'create table t (a int not null, b text); create unique index on t (a) where a > 1',
    ],
    ['a key of an expression', 'create table t (a int, b text); create unique index on t ((a + 1))'],
    ['a key that is checked at the end only', 'create table t (a int primary key deferrable, b text)'],
    ['an exclusion', 'create table t (a int not null, b text, exclude using btree (a with =))'],
    ['a table that inherits from it', 'create table t (a int primary key, b text); create table heir () inherits (t)'],
  ])('treats a table with %s as keyless', async (_, made) => {
    const row = made.includes('heir') ? 'insert into heir' : 'insert into t'
    await mistake(
      `${made}; ${row} values (1, 'here'), (${made.includes('may be') || made.includes('unique,') ? 'null' : '2'}, 'gone')`,
      `delete from t where b = 'gone'`,
    )
    await copyBack('t')
    expect(await values('select b from t')).toEqual(['here'])
    expect(await values('select b from t_recovered_0a1b2c order by 1')).toEqual(['gone', 'here'])
  })

  it('treats a table as keyless if the live table has a different key', async () => {
    await mistake(
      `create table t (code text primary key); insert into t values ('x'), ('y')`,
      `alter table t drop constraint t_pkey, add column id serial primary key; delete from t where code = 'y'`,
    )
    await copyBack('t')
    expect(await values('select code from t')).toEqual(['x'])
    expect(await values('select code from t_recovered_0a1b2c order by 1')).toEqual(['x', 'y'])
  })

  it('truncates a long table name so that the suffix of the new table fits', async () => {
    const name = 'é'.repeat(31)
    await mistake(`create table "${name}" (a int); insert into "${name}" values (1)`, 'select 1')
    await copyBack(`"${name}"`)
    expect(await values(`select relname from pg_class where relname like '%recovered%'`)).toEqual([
      `${'é'.repeat(23)}_recovered_0a1b2c`,
    ])
  })
})

describe('copy-back of a table with a key', () => {
  const ORDERS = `create table orders (id int generated always as identity primary key, v text, up text generated always as (upper(v)) stored);
    insert into orders (v) select 'v' || n from generate_series(1, 1200) n`

  it('inserts missing rows and keeps rows that were changed or added since the backup', async () => {
    await mistake(
      ORDERS,
      `delete from orders where id between 10 and 900; update orders set v = 'new' where id = 1; insert into orders (v) values ('since')`,
    )
    expect(await preview('orders')).toBe('891 of 891 come back, 1 edited')
    for (const rows of [891, 0])
      expect(await copyBack('orders')).toMatchObject({ tables: [{ method: 'merge', rows }], warnings: [] })
    expect(await values('select count(*), min(id), max(id) from orders')).toEqual(['1201 1 1201'])
    expect(await values('select v, up from orders where id in (1, 10, 1201) order by id')).toEqual([
      'new NEW',
      'v10 V10',
      'since SINCE',
    ])
  })

  it('does not move the sequence if it is ahead of the restored rows', async () => {
    await mistake(ORDERS, `insert into orders (v) values ('since'); delete from orders where id < 5`)
    await copyBack('orders')
    expect(await values(`insert into orders (v) values ('next') returning id`)).toEqual(['1202'])
  })

  it('advances a restarted sequence past the restored rows', async () => {
    await mistake(ORDERS, 'truncate orders restart identity')
    await copyBack('orders')
    expect(await values(`insert into orders (v) values ('next') returning id`)).toEqual(['1201'])
  })

  it('recreates a dropped table with its identity column, generated column and primary key', async () => {
    await mistake(ORDERS, 'drop table orders')
    await copyBack('orders')
    expect(await values(`insert into orders (v) values ('next') returning id, up`)).toEqual(['1201 NEXT'])
    await expect(
      live(`update orders set id = default where id = 2; insert into orders overriding system value values (1)`),
    ).rejects.toThrow(/orders_pkey/)
  })

  it('supports key columns whose names are SQL keywords', async () => {
    await mistake(
      `create table t ("order" int, "user" text, primary key ("order", "user")); insert into t values (1, 'a'), (2, 'b')`,
      'delete from t where "order" = 2',
    )
    await copyBack('t')
    expect(await values('select "order" from t order by 1')).toEqual(['1', '2'])
  })

  it('leaves the table unchanged if the restored database is dropped during the copy-back', async () => {
    await mistake(ORDERS, 'delete from orders')
    const gone = async () => {
      await cluster.query('drop database copy with (force)')
      return cluster.connection('live')
    }
    await expect(copyBack('orders', { live: gone })).rejects.toThrow()
    expect(await values('select count(*) from orders')).toEqual(['0'])
  })

  it('copies into a new table and warns if a column was renamed', async () => {
    await mistake(ORDERS, 'delete from orders; alter table orders rename v to w')
    expect(warningsOf(await copyBack('orders'))).toEqual([expect.stringContaining('no longer has the column v')])
    expect(await values('select count(v), (select count(*) from orders) as live from orders_recovered_0a1b2c')).toEqual(
      ['1200 0'],
    )
  })

  it('inserts the rows if the sequence was dropped', async () => {
    await mistake(
      `create table t (id serial primary key); insert into t values (default), (default)`,
      'drop sequence t_id_seq cascade; delete from t where id = 2',
    )
    await copyBack('t')
    expect(await values('select id from t order by 1')).toEqual(['1', '2'])
  })

  it('does not set the sequence back if another session uses it concurrently', async () => {
    await mistake(ORDERS, 'truncate orders restart identity')
    const other = await connect(cluster.connection('live'))
    try {
      await other.query('begin; lock table orders in row exclusive mode')
      await expect(copyBack('orders')).rejects.toMatchObject({ code: 'SOURCE_LOCKED', retryable: true })
      await other.query(`select count(nextval('orders_id_seq')) from generate_series(1, 5000); commit`)
      await copyBack('orders')
    } finally {
      await other.end()
    }
    expect(await values(`insert into orders (v) values ('next') returning id`)).toEqual(['5001'])
  })

  it('warns about rows that are skipped because they conflict on a unique key', async () => {
    await mistake(
      `create table t (id int primary key, mail text unique); insert into t values (1, 'a'), (2, 'b')`,
      `delete from t; insert into t values (3, 'a')`,
    )
    expect(warningsOf(await copyBack('t'))).toEqual([
      expect.stringContaining('1 row: another row has its unique value in public.t_mail_key'),
    ])
    expect(await values('select id, mail from t order by id')).toEqual(['2 b', '3 a'])
  })

  it('names the foreign keys and views that were dropped with the table and are not recreated', async () => {
    await mistake(
      `create table t (id int primary key, boss int references t); insert into t values (1, 1);
       create table "Line" (t int constraint "to T" references t); create view v as select * from t; create view w as select * from v`,
      'drop table t cascade',
    )
    const lost = 'foreign key "to T" of public."Line", view public.v, view public.w'
    expect((await previewNamedTables('t')).dependents?.join(', ')).toBe(lost)
    const { warnings, dependentsSql } = await copyBack('t')
    expect(warningsOf({ warnings })).toEqual([expect.stringContaining(lost)])
    expect(dependentsSql).toContain('CREATE VIEW public.v')
    expect(await values(`select id, to_regclass('v') from t`)).toEqual(['1 '])
    expect(await values(`select conname from pg_constraint where contype = 'f'`)).toEqual(['t_boss_fkey'])
  })

  it('supports a changed column order', async () => {
    await mistake(
      `create table t (a text, b text, id int primary key); insert into t values ('a', 'b', 1)`,
      'delete from t; alter table t drop column a; alter table t add column a text',
    )
    await copyBack('t')
    expect(await values('select id, a, b from t')).toEqual(['1 a b'])
  })

  it('restores a partitioned table that lost rows or was dropped', async () => {
    const parts = `create table p (id int primary key) partition by range (id);
      create table p1 partition of p for values from (0) to (10); create table p2 partition of p for values from (10) to (20);
      insert into p select generate_series(1, 19)`
    await mistake(parts, 'delete from p where id > 5')
    expect((await previewNamedTables()).tables).toMatchObject([{ name: 'public.p', rows: 19 }])
    await copyBack('p')
    expect(await values('select count(*) as n, count(distinct id) as ids from p')).toEqual(['19 19'])
    await live('drop table p')
    await copyBack('p')
    expect(await values('select count(*) as n, max(tableoid::regclass::text) from p')).toEqual(['19 p2'])
  })
})

it('refuses to write to a read-only live database', async () => {
  await mistake('create table t (id int primary key); insert into t values (1)', 'delete from t')
  await cluster.query('alter database live set default_transaction_read_only = on')
  expect(await preview('t')).toContain('1 of 1 come back')
  await expect(copyBack('t')).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
    message: expect.stringContaining('read-only transaction'),
  })
})

describe('names with special characters', () => {
  const schema = `"My 'own' $chema"`
  const odd = (key: string) =>
    `create schema ${schema}; create type ${schema}."Mood" as enum ('so so');
     create table ${schema}."Or.der; ""x""\n! *" ("Id %s" int generated always as identity ${key}, "sel'ect" ${schema}."Mood", "b\\s" text);
     insert into ${schema}."Or.der; ""x""\n! *" ("sel'ect", "b\\s") values ('so so', 'p'), ('so so', 'q')`
  const table = `${schema}."Or.der; ""x""\n! *"`

  it.each([
    ['with a key', 'primary key', table],
    ['without a key', '', `${schema}."Or.der; ""x""\n! *_recovered_0a1b2c"`],
  ])('are supported for a table %s', async (_, key, into) => {
    await mistake(odd(key), `delete from ${table} where "b\\s" = 'q'`)
    await copyBack(table)
    expect(await values(`select * from ${into} order by 1`)).toEqual(['1 so so p', '2 so so q'])
    expect(await values(`select count(*) from ${table}`)).toEqual([key ? '2' : '1'])
  })

  it.each(['primary key', ''])('are supported for a table that was dropped with its schema (%s)', async (key) => {
    await mistake(
      odd(key)
        .replaceAll(`${schema}."Mood"`, 'text')
        .replace(/create type [^;]*;/, ''),
      `drop schema ${schema} cascade`,
    )
    await copyBack(table)
    expect(await values(`select * from ${table} order by 1`)).toEqual(['1 so so p', '2 so so q'])
  })
})

it('a sample begins with the key', async () => {
  const wide = `create table wide (${[...'abcdefgh'].map((name) => `${name} int`)}, id int primary key); insert into wide (id) values (7)`
  await mistake(wide, 'delete from wide')
  const [sample] = (await previewNamedTables('wide')).samples
  expect([sample?.columns.join(''), sample?.rows[0]?.[0]]).toEqual(['idabcdef', '7'])
})

describe('a name that matches no restored table', () => {
  it('is reported as unknown even if it is malformed, unlike an empty table', async () => {
    await mistake('create table empty (a int); create view v as select 1', 'select 1')
    const names = ['nope', 'empty', 'nowhere.empty', 'two words', 'a.b.c.d', '"open', '', 'v']
    const { tables, unknown } = await previewNamedTables(...names, 'public.empty')
    expect(tables).toMatchObject([{ name: 'public.empty', rows: 0 }])
    expect(unknown).toEqual(names.filter((name) => name !== 'empty'))
  })
})

it('neither the preview nor the copy-back runs functions with which the database owner shadows built-in ones', async () => {
  await setTraps(cluster, 'copy')
  await cluster.query('create database live template copy')
  await cluster.query('alter database live set search_path = traps, pg_catalog, public')
  await live('set search_path = public; delete from trapped where id = 2')
  expect(await preview('trapped')).toContain('1 of 1 come back')
  await copyBack('trapped')
  await copyBack('trapped', { into: 'other' })
  await live('drop table public.trapped cascade')
  await copyBack('trapped')
  expect(await live('set search_path = public; select id from trapped order by id')).toEqual([{ id: 1 }, { id: 2 }])
  expect(await readTriggeredTraps(cluster.logFile)).toEqual([])
})

// Rows are restored with their original values, or the copy-back reports why they cannot be.
describe('values in a copy-back', () => {
  it('evaluates check constraints in the time zone of the database', async () => {
    await mistake(
      `set timezone = 'Asia/Tokyo'; create table t (at timestamptz, day date check (day = at::date)); insert into t values ('2026-01-02 03:00', '2026-01-02')`,
      'drop table t',
    )
    await cluster.query(`alter database live set timezone = 'Asia/Tokyo'`)
    expect(await copyBack('t')).toMatchObject({ tables: [{ rows: 1 }] })
  })

  it.each([
    ['alter n type numeric(9, 1)', 'new table'],
    ['alter id type bigint, alter v type text', 'merge'],
  ])('does not round values if a column type has changed (%s)', async (change, way) => {
    await mistake(
      'create table t (id int primary key, n numeric, v varchar(5)); insert into t values (1, 1.25)',
      `delete from t; alter table t ${change}`,
    )
    const [table] = (await copyBack('t')).tables
    expect([table?.method, await values(`select n from ${table?.target}`)]).toEqual([way, ['1.25']])
  })

  it('refuses to merge if new rows have reused old keys after a sequence restart', async () => {
    await mistake(
      `create table t (id serial primary key, who text); insert into t (who) values ('ana'), ('bo')`,
      `truncate t restart identity; insert into t (who) values ('cy')`,
    )
    expect(await preview('t')).toContain('t_id_seq was restarted')
    await expect(copyBack('t')).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('1 new row with reused keys'),
    })
  })

  it('recreates a dropped table with its type operators and statistics, and advances an unowned sequence', async () => {
    await mistake(
      `create extension citext; create sequence s;
     create table t (id int primary key default nextval('s'), a citext, b citext generated always as (nullif(a, 'none')) stored);
     create statistics pairs on id, a from t; insert into t (a) values ('NONE')`,
      'drop table t; alter sequence s restart',
    )
    await copyBack('t')
    expect(await values(`select b is null, nextval('s'), stxname from t, pg_statistic_ext`)).toEqual(['true 2 pairs'])
  })

  it('restores tables whose deferred foreign keys form a cycle', async () => {
    await mistake(
      `create table a (id int primary key); create table b (id int primary key references a initially deferred);
     alter table a add foreign key (id) references b initially deferred; insert into a values (1); insert into b values (1)`,
      'truncate a, b',
    )
    expect(await copyBack(['a', 'b'])).toMatchObject({ tables: [{ rows: 1 }, { rows: 1 }] })
  })

  it('warns that a new table lacks the extra columns of inheriting tables', async () => {
    await mistake('create table t (n int); create table k (extra text) inherits (t)', 'select')
    expect(warningsOf(await copyBack('t', { into: 'before' }))).toEqual([
      expect.stringMatching(/lacks any columns .*: public\.k$/),
    ])
  })

  it('refuses --no-triggers if it would fire an ENABLE REPLICA trigger', async () => {
    await mistake(
      `create table t (id int primary key); create function f() returns trigger language plpgsql as 'begin return new; end'`,
      'create trigger r before insert on t for each row execute function f(); alter table t enable replica trigger r',
    )
    await expect(copyBack('t', { triggers: false })).rejects.toThrow('ENABLE REPLICA')
  })

  const EVENTS = `create table ev (id int generated always as identity, at int, primary key (id, at)) partition by range (at);
  create table t partition of ev for values from (0) to (9); insert into ev (at) values (1), (1)`

  it.each([
    [
      'the table was created again',
      'create table t (id serial primary key, at int); insert into t (at) values (1), (1)',
      'alter table t rename to broken; create table t (id serial primary key, at int); create view ev as table t',
    ],
    ['a partition was emptied', EVENTS, 'truncate ev restart identity'],
    ['a partition was dropped', EVENTS, 'drop table t; truncate ev restart identity'],
  ])('assigns new keys after the restored ones if %s', async (_, before, after) => {
    await mistake(before, after)
    await copyBack('t')
    expect(await values('insert into ev (at) values (1) returning id')).toEqual(['3'])
  })

  it('names the policies, defaults, functions and columns that were dropped with a table', async () => {
    await mistake(
      `create table t (id serial primary key check (id > 0), boss int references t); create policy own on t using (id > 0); create view v as table t;
     create table docs (n int default nextval('t_id_seq'), copy t[]); create policy hide on docs using (not exists (table v));
     create function everyone() returns setof t language sql as 'table t'`,
      'drop table t cascade',
    )
    const lost = [
      'default value for public.docs.n',
      'function public.everyone()',
      'policy hide on public.docs',
      'table column public.docs.copy',
      'view public.v',
    ]
    expect((await previewNamedTables('t')).dependents?.toSorted()).toEqual(lost)
    const { warnings, dependents = [] } = await copyBack('t')
    expect([warnings, dependents.toSorted()]).toEqual([
      [{ id: 'not-restored', message: `these dependent objects are not restored: ${dependents.join(', ')}` }],
      lost,
    ])
    expect((await copyBack('t', { dependents: 'only' })).dependents).toEqual(['table column public.docs.copy'])
  })

  it('validates a check constraint that the rows now satisfy, and warns about a violated constraint', async () => {
    await mistake(
      `create table currencies (c text); create table t (c text); alter table t owner to app; grant select on currencies to app; insert into t values ('EUR');
     create function known(text) returns bool language sql as $$ select current_user = 'app' and $1 in (table currencies) $$;
     alter table t add constraint is_known check (known(c)) not valid, add constraint is_dollar check (c = 'USD') not valid`,
      `drop table t; insert into currencies values ('EUR')`,
    )
    expect(warningsOf(await copyBack('t'))).toEqual([
      expect.stringContaining('the check is_dollar of public.t is NOT VALID'),
    ])
    expect(await values(`select conname from pg_constraint where conrelid = 't'::regclass and convalidated`)).toEqual([
      'is_known',
    ])
  })

  it.each([
    ['as it was', '', 'false'],
    ['valid in the live database only', 'alter table t validate constraint positive', 'true'],
  ])('restores a dropped partition under a check constraint that was NOT VALID: %s', async (_, since, isValid) => {
    await mistake(
      `create table t (id int) partition by list (id); create table t1 partition of t for values in (1); insert into t values (1);
     alter table t add constraint positive check (id > 0) not valid`,
      `drop table t1; ${since}`,
    )
    expect((await copyBack('t1')).warnings).toEqual([])
    expect(await values(`select id, convalidated from t, pg_constraint where conrelid = 't1'::regclass`)).toEqual([
      `1 ${isValid}`,
    ])
  })

  it('does not treat a cycled sequence as restarted', async () => {
    await mistake(
      `create sequence ticket maxvalue 3 cycle; create table t (id int primary key, ticket int default nextval('ticket')); insert into t values (1), (2), (3)`,
      'insert into t values (4); delete from t where id = 2; update t set ticket = 0 where id = 1',
    )
    expect((await copyBack('t')).tables).toMatchObject([{ rows: 1 }])
    expect(await values(`select nextval('ticket')`)).toEqual(['2'])
  })
})
