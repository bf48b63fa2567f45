/**
 * Tests that a copy-back finds the rows and objects that were lost together with a table, and restores them on request.
 */
import { describe, expect, it } from 'vitest'
import { withClient } from '../../src/postgres/connection/client.ts'
import type { TablesPreview } from '../../src/restore/tables/preview.ts'
import { describeRelatedLoss, listReferencingTables } from '../../src/restore/tables/related-tables.ts'
import {
  cluster,
  copyBack,
  live,
  mistake,
  newReceipt,
  previewDependents,
  previewNamedTables,
  useDatabases,
  values,
} from '../support/copy-back.ts'
import { connect } from '../support/session.ts'
import { warningsOf } from '../support/warnings.ts'

useDatabases()

const describeLoss = ({ name, lostWith = '', counts }: TablesPreview['tables'][number]) =>
  describeRelatedLoss({ name, parent: lostWith, rows: counts?.restored ?? 0 })

describe('rows that were lost by cascade', () => {
  const INVOICES = `create table invoices (id int primary key); insert into invoices select generate_series(1, 200);
    create table lines (id int primary key, invoice int references invoices on delete cascade) partition by hash (id);
    create table lines_0 partition of lines for values with (modulus 1, remainder 0);
    insert into lines select n, (n + 2) / 3 from generate_series(1, 600) n;
    create table taxes (id int primary key, line int references lines on delete cascade); insert into taxes values (1, 1), (2, 600);
    create table notes (id int primary key, invoice int references invoices); insert into notes values (1, 200), (2, 200)`
  const DELETE = 'delete from invoices where id <= 100; delete from notes where id = 2'

  it('are offered transitively, unlike rows that were deleted for another reason', async () => {
    await mistake(INVOICES, DELETE)
    const referencing = await withClient(cluster.connection('live'), {}, (client) =>
      listReferencingTables(client, ['invoices']),
    )
    expect(referencing).toEqual(['public.lines', 'public.notes', 'public.taxes'])
    const { tables } = await previewNamedTables('invoices')
    expect(tables.slice(1).map(describeLoss)).toEqual([
      'public.lines lost 300 rows together with public.invoices',
      'public.taxes lost 1 row together with public.lines',
    ])
    const copied = await copyBack(tables.map(({ name }) => name))
    expect(copied).toMatchObject({ tables: [{ rows: 100 }, { rows: 300 }, { rows: 1 }], warnings: [] })
  })

  it('cause a warning if they are left out, also in a retry after the commit', async () => {
    await mistake(INVOICES, DELETE)
    const receipt = newReceipt()
    const first = await copyBack('invoices', { receipt })
    expect(first.relatedTables).toEqual(['public.lines', 'public.taxes'])
    expect(first.warnings[0]?.message).toBe(
      'public.lines lost 300 rows together with public.invoices, and was not copied back',
    )
    expect(await copyBack('invoices', { receipt })).toEqual(first)
    expect(await copyBack(first.relatedTables ?? [])).toMatchObject({
      tables: [{ rows: 300 }, { rows: 1 }],
      warnings: [],
    })
  })

  it('cause a warning if the instance lacks them, or if their live table cannot be read', async () => {
    await mistake(INVOICES, DELETE)
    const partial = await copyBack('invoices', { restoredTables: ['public.invoices'] })
    expect(partial.warnings[0]?.message).toMatch(/^public.lines refers to public.invoices and may have lost rows too/)
    await live('delete from invoices where id <= 100')
    const other = await connect(cluster.connection('live'))
    await other.query('begin; lock table lines')
    const locked = await copyBack('invoices').finally(() => other.end())
    expect(locked).toMatchObject({
      tables: [{ rows: 100 }],
      warnings: [{ id: 'not-checked', message: expect.stringContaining('cannot check whether related tables') }],
    })
  })

  it('are found if equal keys differ as text, through four levels with unusual names', async () => {
    await mistake(
      `create extension citext; create schema "a.b";
       create table "a.b"."User, ""x" (mail citext primary key); insert into "a.b"."User, ""x" values ('ana@x'), ('bo@x');
       create table "order" (id numeric primary key, key citext references "a.b"."User, ""x" on delete cascade);
       insert into "order" values (1, 'ANA@x'), (2, 'BO@x'), (3, null);
       create table "größe's" (id int primary key, "T t" numeric(9, 2) references "order" on delete cascade);
       insert into "größe's" values (1, 1), (2, 2);
       create table p (id int primary key, t int references "größe's" on delete cascade); insert into p values (1, 1), (2, 2)`,
      `delete from "a.b"."User, ""x" where mail = 'ana@x'; delete from "order" where id = 3`,
    )
    const { tables } = await previewNamedTables('"a.b"."User, ""x"')
    expect(tables.slice(1).map(describeLoss)).toEqual([
      'public."order" lost 1 row together with "a.b"."User, ""x"',
      `public."größe's" lost 1 row together with public."order"`,
      `public.p lost 1 row together with public."größe's"`,
    ])
    const copied = await copyBack(tables.map(({ name }) => name))
    expect(copied).toMatchObject({ tables: [{ rows: 1 }, { rows: 2 }, { rows: 1 }, { rows: 1 }], warnings: [] })
  })

  it('cause a warning if the table between them and the restored table cannot be merged', async () => {
    await mistake(`${INVOICES}; alter table lines add note text`, `${DELETE}; alter table lines drop note`)
    const { warnings } = await copyBack('invoices')
    expect(warningsOf({ warnings })).toContainEqual(
      expect.stringMatching(/^public.taxes refers to public.lines and may have lost rows too/),
    )
  })

  it('are found after TRUNCATE CASCADE, through an empty table and null keys', async () => {
    await mistake(
      `create table a (id int primary key); insert into a values (1); create table b (id int primary key, a int references a);
       create table c (id int primary key, b int references b); insert into c values (1), (2);
       create table keyless (a int references a); insert into keyless values (1)`,
      'truncate a cascade',
    )
    expect((await copyBack('a')).relatedTables).toEqual(['public.keyless', 'public.c'])
  })

  it.each(['SET NULL', 'SET DEFAULT'])(
    'cause a warning if ON DELETE %s changed them, and stay unchanged',
    async (action) => {
      await mistake(
        `create table staff (id int primary key, boss int references staff on delete ${action}); insert into staff values (1, null), (2, 1), (3, 1)`,
        'delete from staff where id = 1',
      )
      expect(warningsOf(await copyBack('staff'))).toEqual([
        expect.stringContaining(`${action} changed boss in 2 rows of public.staff`),
      ])
      expect(await values('select count(*) as rows, count(boss) from staff')).toEqual(['3 0'])
    },
  )
})

describe('objects that were dropped with a table', () => {
  const SHOP = `grant create on schema public to app; set role app;
    create table t (id int primary key, note text); insert into t select n, 'n' from generate_series(1, 50) n;
    create table lines (id serial primary key, t int constraint to_t references t); insert into lines (t) values (1);
    comment on constraint to_t on lines is 'why';
    create view z with (security_barrier) as select id, note from t group by id; grant select (id) on z to reader;
    create view a as table z; comment on column a.note is 'text';
    create function who() returns name language sql as 'select current_user';
    create materialized view m as select count(*), who() from a; create unique index on m (count); grant select on m to reader;
    create function everyone() returns setof a language sql security definer as 'table public.a'; revoke all on function everyone from public;
    create policy known on lines using (t in (select id from a)); reset role;
    revoke create on schema public from app; create publication feed for table t;
    alter default privileges for role app grant all on tables to public; alter default privileges for role app grant all on functions to reader`
  const describeObjects = (database: string) =>
    cluster.query(
      `select relname as name, concat(relowner, reloptions, relispopulated, pg_get_viewdef(oid), col_description(oid, 2),
           array(select unnest(coalesce(relacl, acldefault('r', relowner)))::text order by 1), array(select attacl::text from pg_attribute where attrelid = c.oid and attacl is not null))
         from pg_class c where relnamespace = 'public'::regnamespace
       union all select proname, concat(proowner, prosecdef, proacl) from pg_proc where pronamespace = 'public'::regnamespace
       union all select conname, concat(convalidated, obj_description(oid, 'pg_constraint')) from pg_constraint where contype = 'f'
       union all select policyname, qual from pg_policies union all select pubname, tablename from pg_publication_tables
       union all select nspname, nspacl::text from pg_namespace where nspname = 'public' order by 1, 2`,
      database,
    )

  it('are recreated as their owners, with their privileges, while an application writes', async () => {
    await mistake(SHOP, 'drop table t cascade')
    const writer = await connect(cluster.connection('live'))
    let isWriting = true
    const writes = (async () => {
      while (isWriting) await writer.query('insert into lines (t) values (1); select pg_sleep(0.01)')
    })()
    const copied = await copyBack('t', { dependents: 'with' }).finally(() => {
      isWriting = false
    })
    await writes.finally(() => writer.end())
    expect(copied.warnings).toEqual([])
    expect(await describeObjects('live')).toEqual(await describeObjects('copy'))
    expect(await values('table m')).toEqual(['50 app'])
  })

  it('are shown as a script that creates them in dependency order', async () => {
    await mistake(SHOP, 'drop table t cascade')
    const { dependentsSql = '' } = await previewNamedTables('t')
    expect((await copyBack('t')).dependentsSql).toBe(dependentsSql)
    await live(dependentsSql)
    expect(await describeObjects('live')).toEqual(await describeObjects('copy'))
  })

  it('are skipped if a long transaction blocks them, and a later run completes them', async () => {
    await mistake(
      'create table t (id int primary key); create table lines (t int constraint to_t references t); create view v as table t',
      'drop table t cascade; insert into lines values (7)',
    )
    const other = await connect(cluster.connection('live'))
    await other.query('begin; lock table lines in row exclusive mode')
    const blocked = await copyBack('t', { dependents: 'with' }).finally(() => other.end())
    expect(blocked).toMatchObject({
      createdDependents: ['view public.v'],
      dependents: ['foreign key to_t of public.lines'],
    })
    const violated = await copyBack('t', { dependents: 'only' })
    expect(violated.warnings[0]?.message).toMatch(/^cannot complete the foreign key to_t .* violates/)
    expect(violated.dependentsSql).toMatch(/lines\nalter table public.lines validate constraint to_t;$/)
    await live('delete from lines')
    expect(await copyBack('t', { dependents: 'only' })).toEqual({
      tables: [],
      warnings: [],
      createdDependents: blocked.dependents,
    })
  })

  it('are all listed in the preview of a request to recreate them, even if their table exists', async () => {
    await mistake('create table t (id int primary key); create view retired as table t', 'drop view retired')
    const shown = await previewDependents('t')
    expect((await copyBack('t', { dependents: 'with' })).createdDependents).toEqual(['view public.retired'])
    expect(shown).toEqual(['view public.retired'])
  })

  it('keep calling built-in functions if another role has added an overload, and so does the table', async () => {
    await mistake(
      `create table t (tags text[], size int generated always as (cardinality(tags)) stored); insert into t values ('{a}');
       create index on t (cardinality(tags)); create materialized view m as select cardinality(tags) from t`,
      `drop table t cascade; create function cardinality(text[]) returns int language sql immutable as 'select 42';
       alter function cardinality(text[]) owner to reader`,
    )
    await copyBack('t', { dependents: 'with' })
    expect(await values('select size, m.* from t, m')).toEqual(['1 1'])
    expect(
      await values(`select count(*) from pg_depend where refobjid = 'public.cardinality(text[])'::regprocedure`),
    ).toEqual(['0'])
  })

  it("run the owner's functions without additional privileges", async () => {
    await mistake(
      `create table t (id int); create table guarded (id int); insert into guarded values (1);
       create function is_plain(t) returns bool language sql as $$ select current_user in ('app', session_user) $$;
       alter table guarded add check (is_plain(null)), owner to app, enable row level security, force row level security;
       create materialized view m as select has_schema_privilege('public', 'create') as can_create, (select count(*) from t);
       alter table m owner to app; alter table t owner to app`,
      'drop table t cascade',
    )
    const { warnings } = await copyBack('t', { dependents: 'with' })
    expect([warnings, await values('select can_create from m')]).toEqual([[], ['false']])
  })

  it('do not include the keys of another dropped table, and their SQL hides credentials', async () => {
    await mistake(
      `create table t (id int primary key); create table lines (t int references t);
       create view v as select 'host=a password=hunter2' as dsn, 'postgres://ana:hunter2@db/shop' as url from t`,
      'drop table t, lines cascade',
    )
    const { dependents, dependentsSql } = await previewNamedTables('t', 'lines')
    expect([dependents, dependentsSql?.includes('hunter2')]).toEqual([['view public.v'], false])
    await copyBack(['t', 'lines'], { dependents: 'with' })
    expect(await values(`select pg_get_viewdef('v') ~ 'hunter2'`)).toEqual(['true'])
  })
})
