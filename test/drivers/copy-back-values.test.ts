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
