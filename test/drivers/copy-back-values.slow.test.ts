/** Rows come back with the values that they had, or the copy-back says why not. */
import { expect, it } from 'vitest'
import { cluster, copyBack, mistake, preview, useDatabases, values } from '../support/copy-back.ts'

useDatabases()

it('triggers and checks see the time zone of the database', async () => {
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
])('a type that has changed rounds no value (%s)', async (change, way) => {
  await mistake(
    'create table t (id int primary key, n numeric, v varchar(5)); insert into t values (1, 1.25)',
    `delete from t; alter table t ${change}`,
  )
  const [table] = (await copyBack('t')).tables
  expect([table?.way, await values(`select n from ${table?.target}`)]).toEqual([way, ['1.25']])
})

it('new rows that have taken old keys are not mistaken for the old rows', async () => {
  await mistake(
    `create table t (id serial primary key, who text); insert into t (who) values ('ana'), ('bo')`,
    `truncate t restart identity; insert into t (who) values ('cy')`,
  )
  expect(await preview('t')).toContain('t_id_seq was restarted')
  await expect(copyBack('t')).rejects.toMatchObject({ code: 'SOURCE_UNFIT', message: expect.stringContaining('1 other row') })
})

it("a dropped table keeps the operators of its columns' types, its statistics, and a sequence that it does not own", async () => {
  await mistake(
    `create extension citext; create sequence s;
     create table t (id int primary key default nextval('s'), a citext, b citext generated always as (nullif(a, 'none')) stored);
     create statistics pairs on id, a from t; insert into t (a) values ('NONE')`,
    'drop table t; alter sequence s restart',
  )
  await copyBack('t')
  expect(await values(`select b is null, nextval('s'), stxname from t, pg_statistic_ext`)).toEqual(['true 2 pairs'])
})

it('tables whose deferred foreign keys form a cycle come back together', async () => {
  await mistake(
    `create table a (id int primary key); create table b (id int primary key references a initially deferred);
     alter table a add foreign key (id) references b initially deferred; insert into a values (1); insert into b values (1)`,
    'truncate a, b',
  )
  expect(await copyBack(['a', 'b'])).toMatchObject({ tables: [{ rows: 1 }, { rows: 1 }] })
})

it('a new table names the tables whose own columns it lacks', async () => {
  await mistake('create table t (n int); create table k (extra text) inherits (t)', 'select')
  expect((await copyBack('t', { into: 'before' })).warnings).toEqual([expect.stringMatching(/lacks any columns .*: public\.k$/)])
})

it('--no-triggers is refused where it would wake a trigger for replicas', async () => {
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
])('new rows get keys after those that came back, where %s', async (_, before, after) => {
  await mistake(before, after)
  await copyBack('t')
  expect(await values('insert into ev (at) values (1) returning id')).toEqual(['3'])
})

it('policies, defaults, functions and columns that were dropped with a table are named', async () => {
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
  ].join(', ')
  expect((await preview('t'))?.split('\n')).toContain(`It does not bring back: ${lost}`)
  expect((await copyBack('t')).warnings).toEqual([expect.stringContaining(`dropped with it: ${lost}. `)])
})

it('a check that failed only for want of another table is valid again; one that rows violate is named', async () => {
  await mistake(
    `create table currencies (c text); create table t (c text); alter table t owner to app; grant select on currencies to app; insert into t values ('EUR');
     create function known(text) returns bool language sql as $$ select current_user = 'app' and $1 in (table currencies) $$;
     alter table t add constraint is_known check (known(c)) not valid, add constraint is_dollar check (c = 'USD') not valid`,
    `drop table t; insert into currencies values ('EUR')`,
  )
  expect((await copyBack('t')).warnings).toEqual([expect.stringContaining('the check is_dollar of public.t is NOT VALID')])
  expect(await values(`select conname from pg_constraint where conrelid = 't'::regclass and convalidated`)).toEqual(['is_known'])
})

it.each([
  ['as it was', '', 'false'],
  ['valid in the live database only', 'alter table t validate constraint positive', 'true'],
])('a dropped partition comes back under a check that is NOT VALID: %s', async (_, since, isValid) => {
  await mistake(
    `create table t (id int) partition by list (id); create table t1 partition of t for values in (1); insert into t values (1);
     alter table t add constraint positive check (id > 0) not valid`,
    `drop table t1; ${since}`,
  )
  expect((await copyBack('t1')).warnings).toEqual([])
  expect(await values(`select id, convalidated from t, pg_constraint where conrelid = 't1'::regclass`)).toEqual([`1 ${isValid}`])
})

it('a sequence that has cycled is not taken for a restarted one', async () => {
  await mistake(
    `create sequence ticket maxvalue 3 cycle; create table t (id int primary key, ticket int default nextval('ticket')); insert into t values (1), (2), (3)`,
    'insert into t values (4); delete from t where id = 2; update t set ticket = 0 where id = 1',
  )
  expect((await copyBack('t')).tables).toMatchObject([{ rows: 1 }])
  expect(await values(`select nextval('ticket')`)).toEqual(['2'])
})
