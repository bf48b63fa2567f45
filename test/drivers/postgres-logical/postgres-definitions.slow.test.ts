/** Tests that definitions are compared object by object, whatever a restore or a newer version does to their text. */
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { POSTGRES_BIN, postgresBin } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  restoreAndAsk,
  root,
  runInPlace,
  source,
} from '../../support/logical-cases.ts'
import { storingScripts } from '../../support/script-source.ts'
import { backUpNewDatabase, connectionOf, openSecondServer, type SecondServer } from '../../support/second-server.ts'
import { withClient } from '../../support/session.ts'

let second: SecondServer
beforeAll(async () => {
  await openLogicalCases()
  await cluster.query(
    'create role app login; create role system_user; create role admin login createdb createrole in role app',
  )
  second = await openSecondServer()
})
afterAll(async () => {
  await second?.server.destroy()
  await closeLogicalCases()
})

/** PostgreSQL prints this condition with fewer parentheses after a restore. */
const between = (column: string) => `${column} between 1 and 5 and ${column} <> 3`

const REPRINTED_SQL = `set role app;
  create domain rating as int check (${between('value')});
  create table review (id int primary key, stars int constraint few check (${between('stars')}), rating rating,
    state varchar(9) check (state in ('a', 'b')), is_fine bool generated always as (${between('stars')}) stored,
    is_lucky bool default (${between('random()')}), note text default 'hunter2');
  insert into review (id, stars) values (1, 4);
  create index fine on review (id) where ${between('stars')};
  create view fine_reviews as select id, 'x' as label, null as nothing from review where ${between('stars')} union select 0, 'y', null;
  create materialized view totals as select count(*) from review where ${between('stars')};
  alter table review enable row level security;
  create policy fine_only on review using (${between('stars')});
  create function is_fine(n int) returns bool language sql return ${between('n')};
  create function noop() returns trigger language plpgsql as 'begin return new; end';
  create trigger on_fine before insert on review for each row when (${between('new.stars')}) execute function noop();
  create rule skip as on delete to review where ${between('old.stars')} do instead nothing;
  create table part (n int check (${between('n')})) partition by list (n); create table part_1 partition of part default;
  create table a_b (c int not null); create table a (b_c int not null check (${between('b_c')}));
  create publication fine for table review where (${between('id')})`

describe('definitions that the server prints differently', () => {
  let manifest: Manifest
  beforeAll(async () => {
    manifest = await backUpNewDatabase('reviews', REPRINTED_SQL)
  })

  it.each([15, 18] as const)('pass a verification on version %s, which leaves no second database', async (version) => {
    const driver = driverOf(
      { binDir: version === 15 ? POSTGRES_BIN : postgresBin(version) },
      cluster.connection('reviews'),
    )
    const { checks, rows } = await restoreAndAsk(
      driver,
      manifest,
      `select datname from pg_database where datname ~ 'reviews'`,
    )
    expect(failures(checks)).toEqual([])
    expect(checks.map(({ name }) => name)).toContain('definitions')
    expect(rows).toEqual([{ datname: 'reviews' }])
  })

  it.each(['postgres', 'admin'])('can be restored in place by %s', async (user) => {
    const steps = inPlaceOf(driverOf({}, connectionOf(cluster, user, 'reviews')))
    expect((await runInPlace(steps, manifest)).warnings).toEqual([])
    const kept = await cluster.query(`select datname from pg_database where datname ~ '^reviews_'`)
    expect(kept).toEqual([{ datname: expect.stringMatching(/^reviews_pre_restore_/) }])
    await cluster.query(`drop database ${kept[0]?.['datname']}`)
  })

  it('can be restored to a newer server with other roles', async () => {
    expect((await second.copy(manifest, 'reviews')).warnings).toEqual([])
  })

  it.each([15, 18] as const)('do not hide a lost or changed object on version %s', async (version) => {
    const driver = driverOf(
      { binDir: version === 15 ? POSTGRES_BIN : postgresBin(version) },
      cluster.connection('reviews'),
    )
    const dir = join(root, `changed-${version}`)
    onTestFinished(() => driver.destroy({ dir }))
    const { target } = await driver.restore(contextFor(), manifest, source(), { dir })
    await withClient(target.connection, {}, (client) =>
      client.query(`drop index public.fine; drop policy fine_only on public.review; alter table public.a drop constraint a_b_c_check;
        alter table public.review alter note set default 'hunter3', drop constraint few, add constraint few check (stars between 1 and 6);
        alter view public.fine_reviews owner to admin; create index extra on public.a (b_c)`),
    )
    const [check, ...others] = failures(
      await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }),
    )
    expect(others).toEqual([])
    expect(check?.actual.split(' | ').sort()).toEqual([
      'check constraint public.a a_b_c_check: missing',
      'check constraint public.review few: CONSTRAINT few CHECK (((stars >= 1) AND (stars <= 6)))',
      'index public.extra: CREATE INDEX extra ON public.a USING btree (b_c);',
      'index public.fine: missing',
      'policy public.review fine_only: missing',
      expect.stringMatching(/^table public\.review: /),
      'view public.fine_reviews: owned by admin',
    ])
    expect(check?.expected).toContain(
      'review few: CONSTRAINT few CHECK ((((stars >= 1) AND (stars <= 5)) AND (stars <> 3)))',
    )
    expect(JSON.stringify(check)).not.toContain('hunter')
  })
})

const KEYWORDS_SQL = `set role app;
  create schema system_user; create type json_table as enum ('json'); create sequence json_query;
  create table json (id serial primary key, json json, system_user text check (system_user <> ''), json_value json_table);
  insert into json (json, system_user, json_value) values ('"system_user"', 'mine', 'json'), ('1', 'other', null);
  create table system_user.child (json_array int) inherits (json); alter table json add json_exists int;
  insert into system_user.child (system_user, json_array, json_exists) values ('mine', 1, 2);
  create index merge_action on json (lower(system_user));
  create function json_scalar(system_user json_table) returns text language sql as $$ select 'system_user' $$;
  comment on column json.system_user is 'system_user'; grant select (system_user) on json to system_user;
  create view names as select system_user, json_object('{a,b}') from json;
  alter table json enable row level security, force row level security; create policy mine on json using (system_user = 'mine')`

describe('names that are keywords in a newer version', () => {
  let manifest: Manifest
  beforeAll(async () => {
    manifest = await backUpNewDatabase('words', KEYWORDS_SQL)
  })
  const ask = `select string_agg(concat("system_user", "json", public.json_scalar('json')), ' ') as text from public."json"`
  const expected = 'mine"system_user"system_user minesystem_user'

  it.each(['restore', 'full'] as const)('pass a verification on that version at depth %s', async (depth) => {
    const driver = driverOf({ binDir: postgresBin(18) }, cluster.connection('words'))
    const dir = join(root, `words-${depth}`)
    onTestFinished(() => driver.destroy({ dir }))
    const { target, warnings } = await driver.restore(contextFor(), manifest, source(), { dir })
    expect([warnings, failures(await driver.verify(contextFor(), manifest, target, { depth, checks: [] }))]).toEqual([
      undefined,
      [],
    ])
  })

  it.each(['whole', 'split', 'script'])(
    'keep their meaning on a newer server, in a dump that is stored as %s',
    async (form) => {
      const tuning = form === 'split' ? { splitSizes: { own: 1, object: 1024 ** 2 } } : {}
      const driver = driverOf({}, cluster.connection('words'), tuning)
      const point = await takePoint(form === 'script' ? storingScripts(driver) : driver, repository, nextRequest())
      expect((await second.copy(point, `words_${form}`, { createRoles: true })).warnings).toEqual([])
      expect(await second.listAsApp(`words_${form}`, ask)).toEqual([expected])
    },
  )
})
