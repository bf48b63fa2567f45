/** Tests that a copy-back restores large objects, does not reuse IDs, and previews what a schema change does to it. */
import { describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import {
  cluster,
  copyBack,
  live,
  mistake,
  preview,
  previewWith,
  prepareRevert,
  useDatabases,
  values,
} from '../support/copy-back.ts'
import { warningsOf } from '../support/warnings.ts'

useDatabases()

async function loginAsApp() {
  await live('alter role app login; grant create on schema public to app')
  return { live: async () => `${cluster.connection('live')} user=app` }
}

describe('large objects', () => {
  const OBJECTS = `select lo_from_bytea(70001, 'one'), lo_from_bytea(70002, 'two'), lo_from_bytea(70003, 'unused');
    alter large object 70001 owner to app; grant select on large object 70001 to reader; comment on large object 70001 is 'logo'`
  const DOCS = `${OBJECTS}; create table t (id int primary key, body oid); insert into t values (1, 70001), (2, 70002), (3, null)`
  const UNLINK = 'select lo_unlink(oid) from pg_largeobject_metadata'
  const listObjects = () => values(`select oid, encode(lo_get(oid), 'escape') from pg_largeobject_metadata order by 1`)

  it.each([
    ['delete from t', undefined],
    ['drop table t', undefined],
    ['delete from t', 'before'],
  ])('come back with owner, privileges and comment (%s, into: %s)', async (sql, into) => {
    await mistake(DOCS, `${sql}; ${UNLINK}`)
    expect(await preview('t')).toContain('2 large objects')
    expect((await copyBack('t', { into })).warnings).toEqual([])
    expect(await listObjects()).toEqual(['70001 one', '70002 two'])
    const access = `select lomowner::regrole, lomacl, obj_description(oid, 'pg_largeobject') from pg_largeobject_metadata where oid < 70003 order by oid`
    expect(await live(access)).toEqual(await cluster.query(access, 'copy'))
  })

  it.each([
    ['lo', '70001'],
    ['file', '70001'],
    ['oid[]', `'[70002:70003]={70001,null}'`],
    ['file[]', `'{{70001}}'`],
  ])('come back for a column of the type %s', async (type, value) => {
    await mistake(
      `${OBJECTS}; create extension lo; create domain file as lo; create table t (id int primary key, body ${type}); insert into t values (1, ${value})`,
      `delete from t; ${UNLINK}`,
    )
    expect((await copyBack('t')).warnings).toEqual([])
    expect(await listObjects()).toEqual(['70001 one'])
  })

  it('come back whole if they are empty or have many chunks', async () => {
    await mistake(
      `create table t (id int primary key, body oid); insert into t select n, lo_from_bytea(0, substr(convert_to(repeat(md5(n::text), 200000), 'UTF8'), 1, n))
         from unnest(array[0, 65536, 5000001]) n`,
      `delete from t; ${UNLINK}`,
    )
    await copyBack('t')
    const digests = 'select id, md5(lo_get(body)) from t order by 1'
    expect(await live(digests)).toEqual(await cluster.query(digests, 'copy'))
  })

  it('do not come back if the transaction fails', async () => {
    await mistake(DOCS, `delete from t; ${UNLINK}`)
    await expect(copyBack('t', { beforeCommit: () => Promise.reject(new Error('stale')) })).rejects.toThrow('stale')
    expect(await listObjects()).toEqual([])
  })

  it('are not changed if they exist, with a warning if their content differs', async () => {
    await mistake(DOCS, `delete from t; select lo_put(70002, 0, 'new')`)
    expect(warningsOf(await copyBack('t'))).toEqual([expect.stringMatching(/differs from the backup.*: 70002\./)])
    expect(await listObjects()).toEqual(['70001 one', '70002 new', '70003 unused'])
  })

  it.each([
    ['bigint', '70001', 'may refer to large objects'],
    ['text', `'70001'`, 'may refer to large objects'],
    ['jsonb', `'{"size": 3, "file": 70001}'`, 'may refer to large objects'],
    ['oid', '80000', 'the backup has no large object for 1 value of public.t.body'],
  ])('cause a warning if it is unknown whether a column of the type %s refers to them', async (type, value, text) => {
    await mistake(
      `${OBJECTS}; create table t (id int primary key, body ${type}); insert into t values (1, ${value})`,
      `delete from t; ${UNLINK}`,
    )
    expect(warningsOf(await copyBack('t'))).toEqual([expect.stringContaining(text)])
    expect(await listObjects()).toEqual([])
  })

  it('come back without a superuser, with a warning if their owner cannot be assigned', async () => {
    await mistake(`${DOCS}; alter table t owner to app`, `delete from t; ${UNLINK}`)
    expect(warningsOf(await copyBack('t', await loginAsApp()))).toEqual([
      expect.stringContaining('app owns 1 large object instead of postgres'),
    ])
    expect(await listObjects()).toEqual(['70001 one', '70002 two'])
  })

  it('cause a warning if the role cannot read them to compare them', async () => {
    await mistake(`${DOCS}; alter table t owner to app`, 'delete from t')
    expect(warningsOf(await copyBack('t', await loginAsApp()))).toEqual([expect.stringMatching(/may not read.*70002/)])
  })

  it('are refused if their comments would fill the lock table', async () => {
    await mistake('create table t (id int primary key, body oid)', 'select 1')
    await cluster.query(
      `insert into t select n, lo_create(0) from generate_series(0, current_setting('max_locks_per_transaction')::int * current_setting('max_connections')::int / 2) n;
       insert into pg_description select body, 'pg_largeobject'::regclass, 0, 'note' from t`,
      'copy',
    )
    await expect(copyBack('t')).rejects.toMatchObject({ next: expect.stringContaining('--where') })
  })

  describe('that live rows refer to', () => {
    const PARTITIONED = `${OBJECTS}; create table t (id int primary key, body oid[]) partition by hash (id);
      create table t0 partition of t for values with (modulus 1, remainder 0); insert into t values (1, '{70001,70002}')`

    it.each([
      ['alone', DOCS, UNLINK],
      ['together with those of lost rows', DOCS, `delete from t where id = 1; ${UNLINK}`],
      ['for a row that is newer than the backup', DOCS, `update t set id = 9 where id = 2; ${UNLINK}`],
      ['for an array in a partition', PARTITIONED, UNLINK],
    ])('come back %s', async (_, before, after) => {
      await mistake(before, after)
      expect(await preview('t')).toContain('restores 2 large objects')
      expect((await previewWith('t')).tables[0]?.isUnchanged).toBeUndefined()
      expect(await copyBack('t')).toMatchObject({ largeObjects: 2, warnings: [] })
      expect(await listObjects()).toEqual(['70001 one', '70002 two'])
      expect((await previewWith('t')).tables[0]?.isUnchanged).toBe(true)
    })

    it('come back only for the rows that match a condition', async () => {
      await mistake(DOCS, UNLINK)
      expect((await copyBack('t', { where: 'id = 2' })).warnings).toEqual([])
      expect(await listObjects()).toEqual(['70002 two'])
    })

    it('do not come back if no row refers to them any more', async () => {
      await mistake(DOCS, `update t set body = null where id = 1; ${UNLINK}`)
      await copyBack('t')
      expect(await listObjects()).toEqual(['70002 two'])
    })

    it('cause a warning if the backup has only some of them', async () => {
      await mistake(DOCS, `insert into t values (4, 80000); ${UNLINK}`)
      const text = /live rows .* public.t.body .* 1 large object .*: 80000\./
      expect(await preview('t')).toMatch(text)
      expect(warningsOf(await copyBack('t'))).toEqual([expect.stringMatching(text)])
    })

    it('are found without running the code of an index', async () => {
      await mistake(
        `${DOCS}; create function f() returns int immutable language plpgsql as $$begin return 1; end$$; create index on t ((id + f()))`,
        `${UNLINK}; create or replace function f() returns int immutable language plpgsql as $$begin raise 'ran'; end$$`,
      )
      expect(await preview('t')).toContain('restores 2 large objects')
    })
  })

  const MANAGED = `${DOCS}; create extension lo; create trigger files before update or delete on t for each row execute function lo_manage(body)`

  it('come back only for the values that a revert changes', async () => {
    await mistake(MANAGED, 'update t set body = null; delete from t where id = 2')
    expect((await copyBack('t', await prepareRevert('body = null', ['body']))).warnings).toMatchObject([
      { id: 'conflicts' },
    ])
    expect(await listObjects()).toEqual(['70001 one', '70003 unused'])
  })

  it('are not lost to a trigger that unlinks them during a revert', async () => {
    await mistake(MANAGED, 'set session_replication_role = replica; update t set body = 140003 - body::int; reset all')
    const options = await prepareRevert('body = 140003 - body::int', ['body'])
    await expect(copyBack('t', options)).rejects.toMatchObject({ next: expect.stringContaining('--no-triggers') })
    expect(await listObjects()).toHaveLength(3)
  })
})

describe('the sequence of a recreated table', () => {
  const PERSON = `create table person (id serial primary key, club int default 1, unique (club, id)); insert into person select from generate_series(1, 8)`
  const BILL = `${PERSON}; create table bill (person int references person); insert into bill values (1), (null)`
  const LOSS = 'insert into person default values; insert into bill (person) values (9), (9); drop table person cascade'
  const nextId = () => values('insert into person default values returning id')

  it.each([
    ['a serial column', BILL],
    ['an identity column', BILL.replace('serial', 'int generated always as identity')],
    [
      'a composite key of a partitioned table',
      `${PERSON}; create table bill (person int, club int default 1, foreign key (club, person) references person (club, id)) partition by hash (person);
       create table bill_0 partition of bill for values with (modulus 1, remainder 0)`,
    ],
    [
      'a table with user-defined code',
      `${BILL}; create function f(int) returns int immutable language sql as 'select $1'; create index on bill (f(person))`,
    ],
  ])('starts past the orphans, which the preview counts: %s', async (_, setup) => {
    await mistake(setup, LOSS)
    expect(await preview('person')).toContain('2 rows of public.bill')
    expect(warningsOf(await copyBack('person'))).toContainEqual(expect.stringContaining('2 rows of public.bill'))
    expect(await nextId()).toEqual(['10'])
  })

  it('starts past the values of a table that shared it', async () => {
    await mistake(
      `${PERSON}; create table guest (id int default nextval('person_id_seq'))`,
      'insert into guest select from generate_series(1, 3); drop table person cascade',
    )
    await copyBack('person')
    expect(await nextId()).toEqual(['12'])
  })

  it('keeps its direction and its step', async () => {
    await mistake(
      `create table person (id int generated always as identity (increment -10) primary key); insert into person default values;
       create table bill (person int references person)`,
      'drop table person cascade; insert into bill values (-15), (5)',
    )
    await copyBack('person')
    expect(await nextId()).toEqual(['-31'])
  })

  it('starts past the orphans if the application has created the table again', async () => {
    await mistake(BILL, `${LOSS}; create table person (id serial primary key, club int default 1)`)
    await copyBack('person')
    expect(await nextId()).toEqual(['10'])
  })

  it('has a warning if a referring table cannot be read', async () => {
    await mistake(`${BILL}; alter table person owner to app`, LOSS)
    expect(warningsOf(await copyBack('person', await loginAsApp()))).toContainEqual(
      expect.stringContaining('public.person_id_seq may generate values that public.bill.person still has'),
    )
  })

  it('advises a query for the orphans that keep the foreign key from being valid', async () => {
    await mistake(BILL, LOSS)
    await copyBack('person')
    const [warning = ''] = warningsOf(await copyBack('person', { dependents: 'only' }))
    expect(await values(/select .*;/.exec(warning)?.[0] ?? '')).toEqual(['9', '9'])
    await live('delete from bill where person = 9')
    expect((await copyBack('person', { dependents: 'only' })).warnings).toEqual([])
  })
})

describe('the preview after a schema change', () => {
  const MOODS = `create type mood as enum ('sad', 'ok'); create domain feeling as mood`
  const RENAME = `alter type mood rename value 'sad' to 'blue'`

  it.each([
    ['mood', `'sad'`, `'ok'`, 'delete from t'],
    ['feeling[]', `'{ok,sad}'`, `'{ok}'`, 'delete from t'],
    ['mood', `'sad'`, `'ok'`, 'drop table t'],
  ])('names a renamed enum label, as does the error (%s, %s, %s, %s)', async (type, first, second, sql) => {
    await mistake(
      `${MOODS}; create table t (id int primary key, m ${type}); insert into t values (1, ${first}), (2, ${second})`,
      `${sql}; ${RENAME}`,
    )
    expect(await preview('t')).toMatch(/^0 of 2 come back.*1 row violates .*'sad'/s)
    await expect(copyBack('t')).rejects.toThrow(`'sad'`)
    expect((await copyBack('t', { into: 'before' })).tables).toMatchObject([{ rows: 2 }])
  })

  it('names a renamed enum label in a revert', async () => {
    await mistake(
      `${MOODS}; create table t (id int primary key, m mood); insert into t values (1, 'sad')`,
      `update t set m = 'ok'; ${RENAME}`,
    )
    const options = await prepareRevert(`m = 'ok'`, ['m'])
    expect(await preview('t', options)).toMatch(/^0 change back.*'sad'/s)
    await expect(copyBack('t', options)).rejects.toThrow(`'sad'`)
  })

  const TABLE = `create type pair as (a int); create table t (id bigint primary key, name text, p pair);
    insert into t values (1, 'Ana', '(1)'), (5000000000, 'Robert', '(2)')`

  it.each([
    ['alter table t alter name type varchar(3)', /^0 of 2 .*1 row violates the type character varying\(3\)/s],
    ['alter table t alter id type int', /^0 of 2 .*1 row violates the type integer/s],
    ['alter type pair add attribute b int', /public\.pair.*not checked/],
    [
      `alter table t add unique (name); insert into t values (7, 'Ana')`,
      /^1 of 2 .*has its unique value in public.t_name_key/s,
    ],
    ['create unique index lower_name on t (lower(name))', /lower_name.*not checked/],
    [
      `create function f(text) returns bool language sql as 'select false'; alter table t add constraint rule check (f(name))`,
      /the check rule of public\.t.*not checked/,
    ],
  ])('does not promise rows after: %s', async (change, expected) => {
    await mistake(TABLE, `delete from t; ${change}`)
    expect(await preview('t')).toMatch(expected)
  })

  it('says that a dropped table needs a missing type, and a new table takes its rows as text', async () => {
    await mistake(TABLE, 'drop table t; drop type pair')
    expect(await preview('t')).toMatch(/^0 of 2 .*public\.pair/s)
    await copyBack('t', { into: 'before' })
    expect(await values('select p from before order by 1')).toEqual(['(1)', '(2)'])
  })

  it('names the functions and shared sequences that a dropped table needs, if they are missing', async () => {
    await mistake(
      `create function f() returns int language sql as 'select 1'; create sequence shared; create sequence kept;
       create table t (id serial, a int default f(), b int default nextval('shared'), c int default nextval('kept'))`,
      'drop table t; drop function f; drop sequence shared',
    )
    expect((await preview('t'))?.match(/(?<=unless ).*(?= is created)/g)).toEqual([
      'the function public.f()',
      'the sequence public.shared',
    ])
  })

  it('names the constraints that it does not check for a revert', async () => {
    await mistake(TABLE, `update t set name = id; alter table t add constraint rule check (name <> 'Ana')`)
    expect(await preview('t', await prepareRevert('name = id', ['name']))).toMatch(/rule.*not checked/)
  })

  const PARENTS = `create table t (id int primary key, name text); insert into t select n, 'n' || n from generate_series(1, 60) n`
  const CHILDREN = `${PARENTS}; create table child (t int references t on update cascade on delete cascade); insert into child select id from t`

  it('does not offer renumbered rows, and the copy-back does not duplicate them', async () => {
    await mistake(CHILDREN, 'update t set id = id + 1000 where id <= 50; delete from t where id = 60')
    expect(await preview('t')).toMatch(/^1 of 51 come back.*50 rows .*another key/s)
    expect(warningsOf(await copyBack(['t', 'child']))).toEqual([expect.stringContaining('another key')])
    expect(await values('select count(*), (select count(*) from child) as children from t')).toEqual(['60 60'])
  })

  it.each([
    [CHILDREN, `update t set id = id + 1000, name = 'edited' where id <= 50`],
    [PARENTS, 'update t set id = id + 1000 where id <= 50'],
  ])('says that rows may have been renumbered if it cannot tell (%#)', async (setup, change) => {
    await mistake(setup, change)
    expect(await preview('t')).toMatch(/^50 of 50 come back.*duplicate/s)
  })
})

it.skipIf(!lookUpProgram('pg_repack.so'))('recreates a table without the trigger of a running pg_repack', async () => {
  await mistake(
    `create extension pg_repack; create table t (id int primary key); insert into t values (1);
     do $$ declare r record; begin select * into r from repack.tables where relid = 't'::regclass;
       execute r.create_pktype; execute r.create_log; execute r.create_trigger; end $$`,
    'drop table t cascade',
  )
  await copyBack('t')
  await live('insert into t values (2)')
  expect(await values('select id from t order by id')).toEqual(['1', '2'])
})
