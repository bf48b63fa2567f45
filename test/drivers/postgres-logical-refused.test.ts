/** What a server refuses of a good dump: it is named, and everything else is there. */
import { hash } from 'node:crypto'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { POSTGRES_BIN } from '../../scripts/toolbox/postgres.ts'
import type { ArtifactSource, LiveRestore } from '../../src/drivers/driver.ts'
import type { Artifact, Content } from '../../src/core/records.ts'
import { formatConnection, parseConnection, withClient } from '../../src/drivers/postgres-common/connect.ts'
import { restoreGlobals } from '../../src/drivers/postgres-logical/globals.ts'
import { contextFor, failures, nextRequest, takePoint } from '../conformance/driver.ts'
import { closeLogicalCases, cluster, driverOf, openLogicalCases, repository, root, roundTrip, source } from '../support/logical-cases.ts'

beforeAll(openLogicalCases)
afterAll(closeLogicalCases)

describe('what comes back of a good dump', () => {
  it('is every row, where functions need the search path, and checks hold no longer for rows of before', async () => {
    await cluster.query('create database lived')
    await cluster.query(
      `create extension unaccent; create function plain(text) returns text language sql immutable as 'select unaccent($1)';
       create table names (n text, p text generated always as (plain(n)) stored); insert into names values ('Zoë');
       create function most() returns int language sql immutable as 'select 10';
       create table small (n int constraint "a, b" check (n > 0) constraint few check (case when n > 0 then n < most() end) check (n <> 4));
       comment on constraint few on small is 'it''s kept'; insert into small values (3), (9);
       create or replace function most() returns int language sql immutable as 'select 5'`,
      'lived',
    )
    const driver = driverOf({}, cluster.connection('lived'))
    const { assertions, rows, warnings, manifest } = await roundTrip(
      driver,
      `select (select p from names) as name, (select count(*)::int from small) as small`,
    )
    expect(rows).toEqual([{ name: 'Zoe', small: 2 }])
    expect(warnings).toEqual([expect.stringContaining('few is NOT VALID, because rows of the source violate it')])
    expect(failures(assertions)).toEqual([])

    const live = driver.live as LiveRestore
    const { oid } = await live.restoreAside(contextFor(), manifest, source())
    expect((await live.swap(manifest, await live.fingerprint(), oid)).warnings).toEqual(['few of public.small is NOT VALID: rows break it'])
  })

  it('is all but what needs a library that is not there; that is named, and nothing live is replaced', async () => {
    await cluster.query('create database older')
    await cluster.query(
      `create function gone(internal, internal, internal, internal) returns internal language c as '$libdir/unaccent', 'unaccent_lexize';
       create table kept as select 7 as n; create function asks(internal) returns internal language internal as 'boolin';
       create operator family needed using btree; create view seen as select 'gone(internal,internal,internal,internal)'::regprocedure as f;
       comment on function gone is 'of a library'; update pg_proc set probin = '$libdir/no_such_library' where proname = 'gone'`,
      'older',
    )
    const driver = driverOf({}, cluster.connection('older'))
    const { assertions, rows, warnings, manifest } = await roundTrip(driver, 'select n from kept')
    expect(rows).toEqual([{ n: 7 }])
    expect(warnings).toEqual([
      expect.stringMatching(/^missing: function public\.gone\(.*could not access file "\$libdir\/no_such_library"/),
      expect.stringMatching(/^also missing, because it needs something that is: .*seen/),
    ])
    expect(failures(assertions)).not.toEqual([])

    const live = driver.live as LiveRestore
    const restoring = live.restoreAside(contextFor(), manifest, source())
    await expect(restoring).rejects.toMatchObject({ code: 'VERIFY_FAILED', message: expect.stringContaining('no_such_library') })
    expect(await cluster.query('select n from kept', 'older')).toEqual([{ n: 7 }])
  })

  it('is each membership of a role, whoever granted it; what else fails is said without a password', async () => {
    const script = [
      'CREATE ROLE team;',
      'CREATE ROLE "An a";',
      'GRANT team TO "An a" GRANTED BY nobody;',
      "ALTER ROLE nobody WITH LOGIN PASSWORD 'secret';",
      '',
    ].join('\n')
    const read: ArtifactSource['read'] = async () => [Buffer.from(script)] as never
    const options = {
      artifact: {} as Artifact,
      source: { read } as ArtifactSource,
      binDir: POSTGRES_BIN,
      keep: new Set<string>(),
      tablespaces: false,
    }
    const connection = cluster.connection('postgres')
    expect(await restoreGlobals({ ...options, connection, signal: new AbortController().signal })).toEqual([
      'ALTER ROLE nobody failed: role "nobody" does not exist',
    ])
    expect(await cluster.query(`select pg_has_role('An a', 'team', 'member') as member`)).toEqual([{ member: true }])
  })
})

it('what a restore would lack is said before the first backup', async () => {
  await cluster.query('create database doubtful')
  await cluster.query(
    `create role dumper login in role pg_read_all_data; select lo_from_bytea(0, 'x'); insert into pg_extension
       select 99999, 'no_such_extension', 10, extnamespace, true, '1', null, null from pg_extension limit 1;
     create table left_out (id int primary key); create table kept (id int references left_out)`,
    'doubtful',
  )
  const connection = formatConnection(parseConnection(cluster.connection('doubtful')), { user: 'dumper' })
  const { findings } = await driverOf({ excludeTables: ['left_out'] }, connection).preflight(contextFor())
  const wrong = findings.filter(({ ok }) => !ok).map(({ name, required, detail, next }) => [name, required, detail, next])
  expect(wrong).toContainEqual(['extensions', false, expect.stringContaining('no_such_extension'), expect.stringContaining('install')])
  expect(wrong).toContainEqual([
    'large objects',
    true,
    expect.any(String),
    expect.stringContaining('alter role "dumper" set lo_compat_privileges'),
  ])
  expect(wrong).toContainEqual(['left out', false, expect.stringContaining('public.kept refers to public.left_out'), expect.any(String)])
})

it('a check that differs fails a verification and an equal one passes, also for points that have it in the digest of its table', async () => {
  await cluster.query('create database checked')
  await cluster.query('create table t (n int constraint few check (n < 5))', 'checked')
  const driver = driverOf({}, cluster.connection('checked'))
  const manifest = await takePoint(driver, repository, nextRequest())
  const digest = (...parts: string[]) => hash('sha256', JSON.stringify(parts))
  const table = digest(
    'TABLE',
    'public',
    't',
    cluster.user,
    'CREATE TABLE public.t (\n    n integer,\n    CONSTRAINT few CHECK ((n < 5))\n);',
  )
  const older = { ...manifest, content: { ...(manifest.content as Content), schema: digest(table) } }
  const dir = join(root, 'checked')
  onTestFinished(() => driver.destroy({ dir }))
  for (const point of [manifest, older]) {
    const { target } = await driver.restore(contextFor(), point, source(), { dir })
    const failedWith = async (check: string) => {
      const sql = `drop extension if exists amcheck; alter table public.t drop constraint few, add constraint few check (${check})`
      await withClient(target.connection, {}, (client) => client.query(sql))
      return failures(await driver.verify(contextFor(), point, target, { depth: 'full', assertions: [] })).map(({ name }) => name)
    }
    expect(await failedWith('n < 6')).toEqual(['definitions'])
    expect(await failedWith('n < 5')).toEqual([])
  }
})
