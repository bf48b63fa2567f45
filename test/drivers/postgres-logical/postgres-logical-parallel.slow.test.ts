/** Tests backups in which several pg_dump processes or page sessions read large tables at once. */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { type Cluster, createCluster, POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import type { LogicalSourceConfig } from '../../../src/config/schema.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { findSplitArchive, type SplitArchive, streamArchive } from '../../../src/postgres/dump/split-archive.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { run } from '../../../src/util/process/run.ts'
import { failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  openLogicalCases,
  programsWith,
  repository,
  restoreAndAsk,
  root,
  sessions,
  source,
} from '../../support/logical-cases.ts'
import { withCommandLines } from '../../support/spawned.ts'

const TUNING = { minParallelBytes: 100_000, splitSizes: { own: 50_000, object: 1_000_000 } }
/** Unless `skipPages` is true, all tables are left to pg_dump. */
const parallelDriver = (more: Partial<LogicalSourceConfig> = {}, connection = cluster.connection('bank')) =>
  driverOf({ parts: ['database'], skipPages: false, ...more }, connection, TUNING)
/** Counts the pg_dump processes and page sessions whose output a recovery point contains. */
const countStreams = ({ artifacts }: Manifest) => artifacts.filter(({ blocks }) => blocks).length
const countRows = ({ content }: Manifest) =>
  Object.values(content?.tables ?? {})
    .map(({ rows }) => rows)
    .sort((a, b) => a - b)
const psql = () => `${POSTGRES_BIN}/psql -qAt "${cluster.connection('bank')}" -c`

/**
 * Returns programs in which the additional pg_dump processes run `additional` first, and the main process runs `main`
 * first.
 */
async function programsFor({ additional = '', main = '' }): Promise<string> {
  const binDir = await programsWith(`case "$*" in *--section=data*) ${additional};; *--snapshot*) ${main};; esac`)
  onTestFinished(() => rm(binDir, { recursive: true }))
  return binDir
}

beforeAll(async () => {
  await openLogicalCases()
  // Both tables are larger than the buffers, so a pg_dump keeps its locks until its output is read. The additional
  // process gets `credits`.
  await createDatabase(
    'bank',
    `create table credits as select n, repeat(md5(n::text), 30) from generate_series(1, 1500) n;
     create table debits as table credits limit 1000; create table notes as select 1 as n`,
  )
})
afterAll(closeLogicalCases)

const SHAPES = `create schema "Odd ""Schema"; create extension pg_visibility;
  create table "Odd ""Schema"."T.*" (id serial primary key, parent int references "Odd ""Schema"."T.*", note text, size int generated always as (length(note)) stored);
  insert into "Odd ""Schema"."T.*" (parent, note) select 1, md5(i::text) from generate_series(1, 6000) i;
  create type mood as enum ('a', 'b', 'c', 'd', 'e', 'f', 'g', 'h', 'i', 'j', 'k', 'l', 'm', 'n', 'o', 'p', 'q', 'r', 's', 't');
  create table moods (mood mood, note text) partition by hash (mood);
  create table moods_0 partition of moods for values with (modulus 2, remainder 0);
  create table moods_1 partition of moods for values with (modulus 2, remainder 1);
  insert into moods select (enum_range(null::mood))[i % 20 + 1], md5(i::text) from generate_series(1, 12000) i;
  create table animals as select md5(i::text) as name from generate_series(1, 4000) i;
  create table cats () inherits (animals); insert into cats values ('Tom');
  create table excluded as table animals; create table small as select 1 as n;
  create materialized view totals as select count(*) from animals;
  select lo_from_bytea(4711, 'content')`

/**
 * Converts the stored archive to SQL through a pipe, which requires data in the order of the TOC. Returns the entries,
 * sorted.
 */
async function listStatements(manifest: Manifest, { binDir }: Cluster): Promise<string[]> {
  const stdin = await buffer(streamArchive(findSplitArchive(manifest) as SplitArchive, source()))
  const { stdout } = await run({ program: join(binDir, 'pg_restore'), args: ['--file=-'], stdin })
  const entries = stdout.split(/^-- (?=(?:Data for )?Name: )/m)
  return entries.map((entry) => entry.replace(/^(?:--|\\(?:un)?restrict ).*/gm, '').trim()).sort()
}

describe('a parallel dump', () => {
  it.for([15, 18] as const)(
    'has the contents of a single pg_dump, and restores on PostgreSQL %i',
    async (version, { skip }) => {
      skip(version === 18 && !lookUpProgram('postgres-18'))
      const server = version === 18 ? await createCluster({ version }) : cluster
      if (server !== cluster) onTestFinished(() => server.destroy())
      await server.query('create database shapes')
      await server.query(SHAPES, 'shapes')
      const config = { excludeTables: ['excluded'], ...(server !== cluster && { binDir: server.binDir }) }
      const driver = (jobs: number, skipPages = false) =>
        parallelDriver({ ...config, jobs, skipPages }, server.connection('shapes'))
      const single = await takePoint(driver(1), repository, nextRequest())
      const parallel = await takePoint(driver(4), repository, nextRequest())
      // The partitions of `moods` stay with pg_dump, so this backup has both kinds of stream.
      const mixed = await takePoint(driver(4, true), repository, nextRequest())

      expect([countStreams(single), countStreams(parallel)]).toEqual([1, 4])
      expect(countStreams(mixed)).toBeGreaterThanOrEqual(4)
      const describeResult = ({ content, omissions, warnings }: Manifest) => ({ content, omissions, warnings })
      for (const manifest of [parallel, mixed]) {
        expect(describeResult(manifest)).toEqual(describeResult(single))
        expect(await listStatements(manifest, server)).toEqual(await listStatements(single, server))
      }
      const { checks, warnings, rows } = await restoreAndAsk(driver(2), mixed, 'select count::int from totals')
      expect([failures(checks), warnings, rows]).toEqual([[], [], [{ count: 4001 }]])
    },
  )

  it("keeps the value of a sequence that a large table's pattern also matches", async () => {
    await cluster.query(`create database latin encoding latin1 locale 'C' template template0`)
    const fill = 'as select md5(i::text) from generate_series(1, 4000) i'
    await cluster.query(
      `create table a ${fill} limit 3000; create table U&"\\00e4" ${fill}; create table small ${fill} limit 1;
       create sequence U&"\\00f6"; select setval(U&'\\00f6', 41)`,
      'latin',
    )
    const manifest = await takePoint(parallelDriver({}, cluster.connection('latin')), repository, nextRequest())
    expect(Object.values(manifest.content?.sequences ?? {})).toEqual([{ value: '42', increment: '1' }])
    expect([countStreams(manifest), countRows(manifest)]).toEqual([2, [1, 3000, 4000]])
  })

  it('can have more than four processes', async () => {
    const tables = [...'abcde'].map((name) => `create table ${name} as select generate_series(1, 5000)`)
    await createDatabase('five', tables.join(';'))
    const driver = parallelDriver({ jobs: 5 }, cluster.connection('five'))
    expect(countStreams(await takePoint(driver, repository, nextRequest()))).toBe(5)
  })

  it('stores little as a delta of a backup that one pg_dump took', async () => {
    const base = await takePoint(parallelDriver({ jobs: 1 }), repository, nextRequest())
    const delta = await takePoint(parallelDriver(), repository, { ...nextRequest(), base })
    expect([countStreams(delta), delta.content]).toEqual([2, base.content])
    expect(delta.storedBytes).toBeLessThan(base.storedBytes / 10)
    expect(await listStatements(delta, cluster)).toEqual(await listStatements(base, cluster))
  })

  it('reads one snapshot, although transactions commit before each process starts', async () => {
    const write = `${psql()} 'insert into credits values (0); insert into debits values (0)' || exit 1`
    onTestFinished(
      async () => void (await cluster.query('delete from credits where n = 0; delete from debits where n = 0', 'bank')),
    )
    const binDir = await programsFor({ additional: write, main: write })
    const manifest = await takePoint(parallelDriver({ binDir }), repository, nextRequest())
    expect([countStreams(manifest), manifest.content?.tables]).toMatchObject([
      2,
      { 'public.credits': { rows: 1500 }, 'public.debits': { rows: 1000 } },
    ])
    expect(await cluster.query('select count(*)::int from credits', 'bank')).toEqual([{ count: 1502 }])
  })

  it.each([false, true])(
    'locks all tables in the main process, and only its own in each other session, with skipPages: %s',
    async (skipPages) => {
      // The main pg_dump keeps its locks while it has rows to write.
      await cluster.query(`select lo_from_bytea(1, convert_to(repeat('x', 20000000), 'utf8'))`, 'bank')
      onTestFinished(async () => void (await cluster.query('select lo_unlink(1)', 'bank')))
      const driver = parallelDriver({ skipPages })
      let locks: Promise<unknown> | undefined
      const backup: Source['backup'] = (context, request, sink) =>
        driver.backup(context, request, {
          ...sink,
          openChunked(part) {
            locks ??= cluster.query(
              `select string_agg(distinct relname || ' ' || mode, ', ') as locks from pg_locks l join pg_class c on c.oid = l.relation
             where c.relnamespace = 'public'::regnamespace group by pid order by count(*) desc, 1`,
              'bank',
            )
            const writer = sink.openChunked(part)
            const drain = writer.drain.bind(writer)
            return Object.assign(writer, { drain: async () => locks?.then(drain) })
          },
        })
      await takePoint({ ...driver, backup }, repository, nextRequest())
      expect(await locks).toEqual([
        { locks: 'credits AccessShareLock, debits AccessShareLock, notes AccessShareLock' },
        { locks: 'credits AccessShareLock' },
        ...(skipPages ? [{ locks: 'debits AccessShareLock' }] : []),
      ])
    },
  )

  it('fails and leaves no session if an additional process is killed midway', async () => {
    const binDir = await programsFor({ additional: `${POSTGRES_BIN}/pg_dump "$@" | head -c 1000000; kill -KILL $$` })
    await expect(takePoint(parallelDriver({ binDir }), repository, nextRequest())).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
      message: expect.stringContaining('SIGKILL'),
    })
    await expect.poll(sessions).toEqual([])
  })
})

describe('a backup uses one pg_dump', () => {
  it('if a statement queues for a lock between two processes', async () => {
    const altered = join(root, 'altered')
    const waitFor = (which: string) =>
      `until ${psql()} "select 'yes' from pg_locks where relation = 'credits'::regclass and ${which}" | grep -q yes; do sleep 0.1; done`
    const binDir = await programsFor({
      additional: `${waitFor('granted')}
        setsid ${psql()} "alter table credits alter n set default 0; select 'done'" >${altered} 2>&1 &
        ${waitFor('not granted')}`,
    })
    const manifest = await takePoint(parallelDriver({ binDir }), repository, nextRequest())
    expect([countStreams(manifest), countRows(manifest)]).toEqual([1, [1, 1000, 1500]])
    await expect.poll(() => readFile(altered, 'utf8')).toBe('done\n')
  })

  it('if an additional process cannot connect', async () => {
    const binDir = await programsFor({ additional: 'export PGUSER=unknown' })
    const manifest = await takePoint(parallelDriver({ binDir }), repository, nextRequest())
    expect([countStreams(manifest), countRows(manifest)]).toEqual([1, [1, 1000, 1500]])
  })

  it('and starts no other, if few connection slots are free', async () => {
    await cluster.query('create role limited login connection limit 20 in role pg_read_all_data')
    const driver = parallelDriver({}, cluster.connection('bank').replace('user=postgres', 'user=limited'))
    expect(countStreams(await takePoint(driver, repository, nextRequest()))).toBe(2)
    await cluster.query('alter role limited connection limit 8')
    const { commandLines } = await withCommandLines(() => takePoint(driver, repository, nextRequest()))
    expect(commandLines.filter((line) => line.includes('--snapshot'))).toHaveLength(1)
  })

  it('if an additional process selects other tables than planned', async () => {
    const binDir = await programsFor({ additional: 'set -- "$@" --table=notes' })
    const manifest = await takePoint(parallelDriver({ binDir }), repository, nextRequest())
    expect([countStreams(manifest), countRows(manifest)]).toEqual([1, [1, 1000, 1500]])
  })
})
