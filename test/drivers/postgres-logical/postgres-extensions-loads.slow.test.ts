/**
 * Tests that every way to load a dump handles extensions and late definitions, and that verification notices a broken
 * extension.
 */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { createCluster, postgresBin } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { restoreFiles } from '../../../src/restore/download/plain-files.ts'
import type { RestoredInstance } from '../../../src/driver-kit/job.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { probeExtensions } from '../../../src/postgres/verify/extension-checks.ts'
import { run } from '../../../src/util/process/run.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import { createBasebackupSource } from '../../support/basebackup.ts'
import {
  answerOf,
  driverFor,
  EXTENSION_SERVER_SETTINGS,
  SAMPLES,
  withRestored,
} from '../../support/extension-samples.ts'
import { importWithDriver } from '../../support/import.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  root,
  source,
} from '../../support/logical-cases.ts'
import { pgEnvironment } from '../../support/session.ts'
import { storingScripts } from '../../support/script-source.ts'

/**
 * `scans` needs a row of pointcloud, and TimescaleDB's catalog needs `scans`. `paints` needs a row of the user's table
 * `colours`, because its default is checked when it is parsed.
 */
const LATE_DEFINITIONS = `${SAMPLES.pointcloud.create};
  create table scans (t int not null, p pcpoint(1) default '01010000000100000002000000'); select create_hypertable('scans', by_range('t', 10));
  insert into scans (t) values (1), (11);
  create table colours as select 'red' as name;
  create function is_colour(text) returns bool language sql as 'select $1 in (select name from public.colours)';
  create domain colour as text check (is_colour(value));
  create table paints (id serial primary key, mix colour[] default '{red}'); insert into paints default values;
  create view palette as select id from paints; comment on table paints is 'late'; grant select on paints to public;
  create table walls (paint int references paints); insert into walls values (1)`
const USES = [
  SAMPLES.age.use,
  SAMPLES.timescaledb.use,
  `insert into scans (t) values (21); insert into paints default values;
   select (select count(*) from show_chunks('scans')) as chunks, array(select id from palette order by 1) as paints`,
]

const useAll = (connection: string) => Array.fromAsync(USES, (sql) => answerOf(connection, sql))
const backUp = (driver: Source) => takePoint(driver, repository, nextRequest())
const verify = (driver: Source, manifest: Manifest, target: RestoredInstance) =>
  driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
const listSchedulers = async () =>
  (
    await cluster.query(
      `select datname from pg_stat_activity where backend_type ~ 'Scheduler' and datname ~ '^metrics'`,
    )
  ).map(Object.values)

async function importDump(database: string, format: string): Promise<Manifest> {
  const file = join(root, `${database}.${format}`)
  const args = [`--format=${format}`, `--file=${file}`]
  await run({ program: join(cluster.binDir, 'pg_dump'), args, env: pgEnvironment(cluster.connection(database)) })
  return (await importWithDriver(driverFor(database), repository, [file]))[0] as Manifest
}

describe.skipIf(!lookUpProgram('postgres-18-extensions'))('a dump with extensions', () => {
  let expected: unknown[]
  beforeAll(async () => {
    await openLogicalCases({ version: '18-extensions', settings: EXTENSION_SERVER_SETTINGS })
    for (const name of ['mixed', 'twin']) {
      await createDatabase(name, `${SAMPLES.timescaledb.create}; ${LATE_DEFINITIONS}`)
      await cluster.query(SAMPLES.age.create, name)
    }
    expected = await Array.fromAsync(USES, (sql) => cluster.query(sql, 'twin'))
    await createDatabase('metrics', SAMPLES.timescaledb.create)
  })
  afterAll(closeLogicalCases)

  it.each(['an SQL script', 'an imported archive'])(
    'is restored from %s, with the definitions that need rows',
    async (kind) => {
      const driver = driverFor('mixed')
      const manifest = await (kind === 'an SQL script'
        ? backUp(storingScripts(driver, cluster.binDir))
        : importDump('mixed', 'custom'))
      await withRestored(driver, manifest, async (target, warnings) => {
        expect([warnings, failures(await verify(driver, manifest, target))]).toEqual([[], []])
        expect(await useAll(target.connection)).toEqual(expected)
      })
    },
  )

  it('gives a restore of selected tables the rows of the extensions', async () => {
    await createDatabase('selected', `${SAMPLES.timescaledb.create}; ${SAMPLES.pointcloud.create}`)
    const driver = driverFor('selected')
    const sql = `select (select count(*)::int from m) as rows, (select count(*)::int from show_chunks('m')) as chunks, pc_get(p, 'X') as x from points`
    const read = async ({ connection }: RestoredInstance, warnings: unknown) => [
      warnings,
      await answerOf(connection, sql),
    ]
    expect(await withRestored(driver, await backUp(driver), read, { tables: ['m', 'points'] })).toEqual([
      [],
      [{ rows: 20, chunks: 3, x: '3' }],
    ])
  })

  it('is restored in place by another superuser, and its preview ignores the built-in rows of an extension', async () => {
    await cluster.query('create role restorer login superuser')
    await createDatabase(
      'granted',
      `${SAMPLES.timescaledb.create}; grant update on _timescaledb_catalog.metadata to public; analyze`,
    )
    const manifest = await backUp(driverFor('granted'))
    const inPlace = inPlaceOf(driverOf({ binDir: cluster.binDir }, `${cluster.connection('granted')} user=restorer`))
    expect(JSON.stringify(await inPlace.preview(manifest))).not.toContain('gained since the backup')
    await expect(inPlace.stage(manifest)).resolves.toMatchObject({ warnings: undefined })
  })

  it('answers Cypher queries after a restore, although the backup role cannot read the preloaded libraries', async () => {
    await cluster.query('create role reader login bypassrls in role pg_read_all_data')
    await createDatabase('graph', SAMPLES.age.create)
    const driver = driverOf(
      { binDir: cluster.binDir, rolePasswords: false },
      `${cluster.connection('graph')} user=reader`,
    )
    const sql = `set search_path = ag_catalog; select count(*)::int from cypher('people', $$ match (n) return n $$) as (n agtype)`
    expect(await withRestored(driver, await backUp(driver), ({ connection }) => answerOf(connection, sql))).toEqual([
      { count: 2 },
    ])
  })

  it('starts the background jobs of a restore in place only after the swap', async () => {
    const manifest = await backUp(driverFor('metrics'))
    const inPlace = inPlaceOf(driverFor('metrics'))
    await inPlace.stage(manifest)
    expect(await listSchedulers()).toEqual([['metrics']])
    await inPlace.commit(manifest, await inPlace.fingerprint())
    await expect.poll(listSchedulers, { timeout: 30_000 }).toEqual([['metrics']])
    expect(await cluster.query('show timescaledb.restoring', 'metrics')).toEqual([{ 'timescaledb.restoring': 'off' }])
  })

  it("is not restored in place if the server lacks the source's version of TimescaleDB", async () => {
    const manifest = await backUp(driverFor('metrics'))
    const older = { ...manifest, versions: { ...manifest.versions, 'extension timescaledb': '2.19.3' } }
    await expect(inPlaceOf(driverFor('metrics')).stage(older)).rejects.toThrow(
      /missing: extension timescaledb: .* for version "2.19.3"/,
    )
    expect(await cluster.query(`select from pg_database where datname ~ '${manifest.id}'`)).toEqual([])
  })

  it('fails verification and is not restored in place if an extension does not work, although all rows are equal', async () => {
    await createDatabase('orphan', `${SAMPLES.pg_partman.create}; alter table events rename to renamed`)
    const driver = driverFor('orphan')
    const manifest = await backUp(driver)
    const actual = 'partition set public.events: relation "public.events" does not exist'
    expect(failures(await withRestored(driver, manifest, (target) => verify(driver, manifest, target)))).toEqual([
      { id: 'extension', object: 'pg_partman', name: 'extension pg_partman', ok: false, expected: 'usable', actual },
    ])
    await expect(inPlaceOf(driver).stage(manifest)).rejects.toThrow(actual)
  })

  it.skipIf(!lookUpProgram('postgres-18'))(
    'fails verification if it was imported and the worker lacks an extension',
    async () => {
      await createDatabase('counted', SAMPLES.hll.create)
      const manifest = await importDump('counted', 'plain')
      const driver = driverFor('counted', { binDir: postgresBin(18) })
      const checks = await withRestored(driver, manifest, (target) => verify(driver, manifest, target))
      expect(failures(checks)).toMatchObject([{ name: 'extension hll', actual: 'missing' }])
    },
  )

  it('is restored by the commands of an offline restore', async () => {
    await createDatabase('manual', `${SAMPLES.timescaledb.create}; ${SAMPLES.age.create}`)
    const manifest = await backUp(driverFor('manual', { parts: ['database'] }))
    await cluster.query('drop database manual with (force)')
    const into = join(root, 'offline')
    await mkdir(into)
    const { next } = await restoreFiles(manifest, source(), { into, onProgress: () => {} })
    const env = { ...pgEnvironment(cluster.connection()), PATH: `${cluster.binDir}:${process.env['PATH']}` }
    await run({ program: 'sh', args: ['-ec', next.join('\n')], env })
    expect((await useAll(cluster.connection('manual'))).slice(0, 2)).toEqual(expected.slice(0, 2))
  })
})

it.skipIf(!lookUpProgram('postgres-18-extensions'))(
  'a physical verification uses the extensions of every database',
  async () => {
    const physical = await createBasebackupSource({
      version: '18-extensions',
      // A background worker would connect to the database that serves as a template below.
      settings: {
        shared_preload_libraries: 'timescaledb',
        'timescaledb.telemetry_level': 'off',
        'timescaledb.max_background_workers': '0',
      },
    })
    onTestFinished(() => physical.destroy())
    const { driver, artifacts } = physical
    await physical.cluster.query('create database graphs template postgres strategy file_copy')
    const unlogged = 'create unlogged table cache (v vector(1)); create index on cache using hnsw (v vector_l2_ops)'
    await physical.cluster.query(
      `${SAMPLES.timescaledb.create}; ${SAMPLES.vector.create}; ${unlogged}; ${SAMPLES.age.create}`,
    )
    // This is the state that plain pg_restore leaves.
    const stale =
      'set session_replication_role = replica; update ag_graph set graphid = graphid::int + 9999; update ag_label set graph = graph::int + 9999'
    await physical.cluster.query(`${SAMPLES.pgq.create}; ${SAMPLES.age.create}; ${stale}`, 'graphs')
    const manifest = await physical.take('full')
    const { target } = await driver.restore(contextFor(), manifest, artifacts, { dir: physical.scratch() })
    const checks = await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
    expect(
      checks
        .filter(({ name, ok }) => !ok || name.startsWith('extension'))
        .map(({ name, ok, actual }) => [name, ok, actual]),
    ).toEqual([
      ['extension age in graphs', false, expect.stringMatching(/graph people: graph with oid \d+ does not exist/)],
      ['extension pgq in graphs (not checked)', true, expect.stringContaining('pgq.consumer')],
      ['extension age in postgres', true, 'used graph people, graph empty'],
      ['extension timescaledb in postgres', true, expect.stringContaining('hypertable public.m')],
      ['extension vector in postgres', true, expect.stringContaining('index public.items_v_idx')],
    ])
  },
)

it.skipIf(!lookUpProgram('postgres-18-extensions'))(
  "the checks of a staged physical cluster run no probe that could run an owner's code",
  async () => {
    const staged = await createCluster({ version: '18-extensions' })
    onTestFinished(() => staged.destroy())
    await staged.query(
      `create extension vector; create role app; grant create on schema public to app; set role app;
       create function marked(v vector) returns vector language plpgsql immutable as $$ begin
         if current_user <> 'app' then raise 'marker'; end if; return v; end $$;
       create table items (v vector(1)); insert into items values ('[1]');
       create index on items using hnsw ((marked(v)::vector(1)) vector_l2_ops)`,
    )
    const probe = (isTrusted: boolean) => probeExtensions(staged.connection(), { isTrusted })
    expect(await probe(false)).toMatchObject([{ ok: false, actual: expect.stringContaining('marker') }])
    expect(await probe(true)).toMatchObject([{ ok: true, isSkipped: true }])
  },
)
