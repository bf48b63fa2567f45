import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { LogicalSourceConfig } from '../../../src/config/schema.ts'
import { isDegrading } from '../../../src/core/points/omissions.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  roundTrip,
} from '../../support/logical-cases.ts'
import { withClient } from '../../support/session.ts'
import { warningsOf } from '../../support/warnings.ts'

beforeAll(async () => {
  await openLogicalCases()
  await cluster.query('create role dumper login in role pg_read_all_data')
})
afterAll(closeLogicalCases)

type Settings = Partial<LogicalSourceConfig>
const open = (database: string, settings: Settings = {}, user = 'postgres') =>
  driverOf({ parts: ['database'], ...settings }, cluster.connection(database).replace('user=postgres', `user=${user}`))
const backUp = (...source: Parameters<typeof open>) => takePoint(open(...source), repository, nextRequest())
const listLosses = ({ omissions = [] }: Manifest) => omissions.filter(isDegrading).flatMap(({ names }) => names)
const listAccepted = ({ omissions = [] }: Manifest) =>
  omissions.filter(({ cause }) => cause === 'configured').flatMap(({ names }) => names)

describe('data that pg_dump omits', () => {
  it('includes a table that was added to an extension, until the configuration accepts it', async () => {
    await createDatabase(
      'added',
      'create extension hstore; create table q as select 1 as id; alter extension hstore add table q',
    )
    const manifest = await backUp('added')
    expect(listLosses(manifest)).toEqual(['public.q'])
    expect(manifest.omissions?.[0]?.next).toContain('alter extension hstore drop')
    for (const settings of [{ acceptOmissions: ['public.*'] }, { excludeTables: ['q'] }]) {
      const accepted = await backUp('added', settings)
      expect([listLosses(accepted), listAccepted(accepted)]).toEqual([[], expect.arrayContaining(['public.q'])])
    }
  })

  it('is named before and after a restore in place, as is a table that joined an extension after the backup', async () => {
    await createDatabase(
      'replaced',
      'create extension hstore; create table q as select 1 as id; alter extension hstore add table q',
    )
    const manifest = await backUp('replaced')
    await cluster.query('create table later (); alter extension hstore add table later', 'replaced')
    const live = inPlaceOf(open('replaced'))
    const preview = await live.preview(manifest)
    expect(preview.target.effects).toContainEqual(expect.stringContaining('public.q'))
    expect(JSON.stringify(preview.difference)).toContain('public.q')
    expect(warningsOf(await live.stage(manifest))).toEqual([
      expect.stringContaining('public.q'),
      expect.stringContaining('public.later'),
    ])
    await live.rollback(manifest)
  })

  it('includes changes to the objects of an extension, but not grants or maintenance', async () => {
    // The catalog now looks as if the extension's script had created both tables.
    await createDatabase(
      'changed',
      `create extension hstore; create table state (id int, note text); create table rules (is_custom bool); insert into rules values (false);
       insert into pg_depend select classid, objid, 0, 'pg_extension'::regclass, e.oid, 0, deptype
         from pg_extension e, pg_class c, lateral (values ('pg_class'::regclass, c.oid, 'e'), ('pg_class', c.oid, 'x')) d (classid, objid, deptype)
         where extname = 'hstore' and relname in ('state', 'rules');
       update pg_extension set extconfig = array['rules'::regclass::oid], extcondition = '{where is_custom}' where extname = 'hstore'`,
    )
    const change = (sql: string) => cluster.query(sql, 'changed')
    await change(
      'insert into rules values (true); grant select (id) on state to dumper; revoke all on function akeys from public',
    )
    await change('vacuum full state')
    expect(listLosses(await backUp('changed'))).toEqual([])

    await change(`insert into state values (1); insert into rules values (false); alter table state add extra int;
      create trigger quiet before update on state for each row execute function suppress_redundant_updates_trigger();
      create or replace function akeys(hstore) returns text[] language sql as 'select null::text[]';
      create function mine() returns int language sql as 'select 1'; alter extension hstore add function mine`)
    expect(listLosses(await backUp('changed')).sort()).toEqual([
      'function public.akeys(public.hstore)',
      'function public.mine()',
      'public.rules',
      'public.state',
      'table column public.state.extra',
      'trigger quiet on public.state',
    ])

    await withClient(cluster.connection('changed'), {}, async (locker) => {
      await locker.query('begin; lock table public.state')
      expect((await backUp('changed')).omissions).toContainEqual(
        expect.objectContaining({ reason: expect.stringContaining('could not obtain lock'), names: ['public.state'] }),
      )
    })
  })

  it('includes user mapping options that the role cannot read, and tables in a system schema', async () => {
    await createDatabase(
      'mapped',
      `create foreign data wrapper nowhere; create server far foreign data wrapper nowhere; grant usage on foreign server far to dumper;
       create user mapping for postgres server far options (password 's-e-c-r-e-t'); create user mapping for dumper server far options (a 'b');
       create table information_schema.hidden (id int)`,
    )
    expect(listLosses(await backUp('mapped'))).toEqual(['information_schema.hidden'])
    const manifest = await backUp('mapped', {}, 'dumper')
    expect(listLosses(manifest)).toEqual(['information_schema.hidden', 'user mapping for postgres on server far'])
    expect(JSON.stringify(manifest)).not.toContain('s-e-c-r-e-t')
  })
})

describe('a selection', () => {
  beforeAll(() =>
    createDatabase(
      'selected',
      `create schema app; create schema parts; create schema shared; create schema ext; create extension citext schema ext;
       create table app.events (id int primary key) partition by range (id);
       create table parts.old partition of app.events for values from (0) to (10) partition by range (id);
       create table parts."Oldest ""1""" partition of parts.old default; create table parts.new partition of app.events default;
       insert into app.events values (1), (11); create table parts.unrelated as select 1 as id;
       create table app.animals (id serial); create table parts.cats () inherits (app.animals);
       insert into app.animals default values; insert into parts.cats default values;
       create type shared.mood as enum ('ok'); create table shared.moods (mood shared.mood);
       create table app.users (id int generated always as identity primary key, name ext.citext, mood shared.mood);
       insert into app.users (name, mood) values ('Ann', 'ok'); select lo_from_bytea(0, 'x');

       create table log (id serial primary key); insert into log default values;
       create view app.recent as select id from log; create view app.newest as select max(id) from app.recent;
       comment on view app.recent is 'a view'; grant select on app.recent to dumper;
       create materialized view app.totals as select count(*) from log; create index on app.totals (count);
       create function app.first() returns log language sql as 'select null::public.log';
       create type app.pair as (entry log); create view app.names as select name from app.users;
       create table app.notes (id int references log, event int references app.events); insert into app.notes values (1, 1);
       create policy logged on app.notes using (id in (select id from log));
       create function public.touch() returns trigger language plpgsql as 'begin return new; end';
       create trigger touch before update on app.notes for each row execute function touch()`,
    ),
  )
  const ROWS = `select string_agg(format('%s=%s', c.oid::regclass,
      (xpath('//count/text()', query_to_xml('select count(*) from ' || c.oid::regclass, false, true, '')))[1]), ' ' order by c.oid::regclass::text) as rows
    from pg_class c where c.oid >= 16384 and relkind in ('r', 'p', 'v', 'm')`
  const EVENTS = 'parts."Oldest ""1"""=1 parts.new=1 parts.old=1'

  /**
   * Returns the manifest and the row count of each restored relation. Fails unless the backup, restore and verification
   * are clean.
   */
  async function restore(settings: Settings) {
    const driver = open('selected', settings)
    expect((await driver.preflight(contextFor())).checks.filter(({ ok }) => !ok)).toEqual([])
    const { manifest, checks, warnings, rows } = await roundTrip(driver, ROWS)
    expect([listLosses(manifest), warnings, failures(checks)]).toEqual([[], [], []])
    return { manifest, rows: String(rows[0]?.['rows']).split(' ').sort() }
  }
  const sorted = (rows: string) => rows.split(' ').sort()

  it('of a schema has the partitions, children and types of its tables', async () => {
    const { manifest, rows } = await restore({ schemas: ['app'] })
    expect(rows).toEqual(
      sorted(`app.animals=2 app.events=2 app.names=1 app.notes=1 app.users=1 parts.cats=1 ${EVENTS}`),
    )
    expect(listAccepted(manifest)).toEqual(
      expect.arrayContaining([
        'parts.unrelated',
        'shared.moods',
        'large objects',
        'view app.newest',
        'trigger app.notes touch',
      ]),
    )
  })

  it('of a partitioned table or an inheritance parent has its descendants', async () => {
    expect((await restore({ tables: ['app.events', 'app.animals'] })).rows).toEqual(
      sorted(`app.animals=2 app.events=2 parts.cats=1 ${EVENTS}`),
    )
  })

  it('of a partition or a child has the definitions of its ancestors, and none of their other rows', async () => {
    const { manifest, rows } = await restore({ tables: ['parts.new', 'parts.cats', 'app.notes'] })
    expect(rows).toEqual(sorted('app.animals=1 app.events=1 app.notes=1 parts.cats=1 parts.new=1'))
    expect(listAccepted(manifest)).toContain('app.animals')
  })

  it('of views verifies, with or without the tables that they read', async () => {
    expect((await restore({ tables: ['app.users', 'app.names'] })).rows).toEqual(['app.names=1', 'app.users=1'])
    expect((await restore({ tables: ['app.animals', 'app.newest', 'app.totals'] })).rows).toEqual([
      'app.animals=2',
      'parts.cats=1',
    ])
    const { manifest } = await restore({ tables: ['app.recent', 'app.totals'] })
    expect(warningsOf(manifest)).toEqual([expect.stringContaining('selects only views')])
  })

  it('excludes descendants too, and verifies without the objects that depend on an excluded table', async () => {
    const { manifest, rows } = await restore({ excludeTables: ['log', 'app.events', 'app.animals'] })
    expect(rows).toEqual(sorted('app.names=1 app.notes=1 app.users=1 parts.unrelated=1 shared.moods=0'))
    expect(manifest.omissions?.find(({ reason }) => reason.includes('depend'))?.names.toSorted()).toEqual([
      'fk constraint app.notes notes_event_fkey',
      'fk constraint app.notes notes_id_fkey',
      'function app.first()',
      'index app.totals_count_idx',
      'materialized view app.totals',
      'policy app.notes logged',
      'type app.pair',
      'view app.newest',
      'view app.recent',
    ])
  })

  it('has the partitions with letters beyond ASCII in a database that is not UTF-8', async () => {
    await cluster.query(`create database latin template template0 encoding 'LATIN1' lc_collate 'C' lc_ctype 'C'`)
    await cluster.query(
      'create table t (id int) partition by list (id); create table "gr\u00fc\u00dfe" partition of t default',
      'latin',
    )
    const manifest = await backUp('latin', { tables: ['t'] })
    expect([listLosses(manifest), Object.keys(manifest.content?.tables ?? {})]).toEqual([
      [],
      ['public."gr\u00fc\u00dfe"'],
    ])
  })

  it('still fails verification if an object is lost for another reason', async () => {
    await createDatabase(
      'broken',
      `create table log (id int); create view recent as table log; create function gone(internal, internal, internal, internal) returns internal
       language c as '$libdir/unaccent', 'unaccent_lexize'; update pg_proc set probin = '$libdir/no_such_library' where proname = 'gone'`,
    )
    const { checks, warnings } = await roundTrip(open('broken', { excludeTables: ['log'] }))
    expect(warningsOf({ warnings })).toEqual([expect.stringMatching(/^missing: function public\.gone/)])
    expect(failures(checks).map(({ name }) => name)).toEqual(['definitions'])
  })
})

describe('a permanent error of pg_dump', () => {
  it('names the table with a value that is too large, and the way out', async () => {
    // A bit string prints one byte per bit, so 136 MB reach the limit for which a bytea needs 512 MB.
    await createDatabase(
      'huge',
      `create table blobs (bits varbit compression lz4); with one as materialized (select 0::bit(83886080) as b),
         three as materialized (select b || b || b as t, b from one) insert into blobs select (t || t) || (t || t || b) from three`,
    )
    await expect(backUp('huge')).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      retryable: false,
      object: 'public.blobs',
      message: expect.stringMatching(/public\.blobs.*invalid memory alloc request size/s),
      next: expect.stringMatching(/excludeTables.*physical/),
    })
  })

  it.each([
    ['a table', 'create table t (id int)', /permission denied for table t/, 'pg_read_all_data'],
    ['a sequence', 'create sequence s', /permission denied for sequence s/, 'pg_read_all_data'],
    [
      'hidden rows',
      'create table t (id int); grant select on t to public; alter table t enable row level security',
      /row-level/,
      'bypassrls',
    ],
  ])('is not retried if the role may not read %s', async (name, sql, message, next) => {
    const [database, role] = [name.replace(' ', '_'), `reader_of_${name.replace(' ', '_')}`]
    await createDatabase(database, `create role ${role} login; ${sql}`)
    await expect(backUp(database, {}, role)).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      retryable: false,
      message: expect.stringMatching(message),
      next: expect.stringContaining(next),
    })
  })
})
