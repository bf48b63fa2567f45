/**
 * Tests that a backup which skips pages checks itself, runs no user-defined code, and leaves the server's cache and
 * disk alone.
 */
import { execFileSync } from 'node:child_process'
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import pg from 'pg'
import { afterAll, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { describePages } from '../../../src/core/points/page-report.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { LogicalSourceConfig } from '../../../src/postgres/dump-config.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { ArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import { backUpAndCompare, updateInvisibly } from '../../support/differential-dump.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  openLogicalCases,
  repository,
} from '../../support/logical-cases.ts'

beforeAll(async () => {
  await openLogicalCases({ settings: { shared_buffers: '16MB' } })
  await cluster.query('create role app; create role backup login in role pg_read_all_data')
})
afterAll(closeLogicalCases)

const SCHEMA = `create table clips (id int primary key, start int not null default 0, note text) with (fillfactor = 70);
  insert into clips (id, note) select g, repeat(md5(g::text), 8) from generate_series(1, 2000) g;
  create table other as table clips`
const SPLIT_SIZES = { own: 32 * 1024, object: 256 * 1024 }

let serial = 0
async function startCase(sql = '') {
  const database = `case_${++serial}`
  await createDatabase(database, `${SCHEMA}; ${sql}`)
  return { database, query: (text: string) => cluster.query(text, database) }
}

/** Takes a backup, and returns its manifest and its note. `wrapSink` can observe its steps. */
async function backUp(
  connection: string,
  {
    base,
    wrapSink = (sink) => sink,
    ...config
  }: { base?: Manifest; wrapSink?(sink: ArtifactSink): ArtifactSink } & Partial<LogicalSourceConfig>,
) {
  const driver = driverOf(config, connection, { splitSizes: SPLIT_SIZES })
  let note: string | undefined
  const backup: Source['backup'] = async (context, request, sink) => {
    const output = await driver.backup(context, request, wrapSink(sink))
    note = output.note
    return output
  }
  const manifest = await takePoint({ ...driver, backup }, repository, { ...nextRequest(), base })
  return { manifest, pages: manifest.consistency.pages ?? {}, note }
}

/** Passes the text of each `COPY (SELECT …)` through `rewrite`, to imitate a faulty query. */
function rewriteQueries(rewrite: (sql: string) => string): void {
  const original = pg.Client.prototype.query as (...args: unknown[]) => unknown
  const spy = vi.spyOn(pg.Client.prototype, 'query').mockImplementation(function (this: pg.Client, ...args: unknown[]) {
    const query = args[0] as { text?: string }
    if (query.text?.startsWith('copy (')) query.text = rewrite(query.text)
    return original.apply(this, args)
  } as never)
  onTestFinished(() => spy.mockRestore())
}
const isScanOfClips = (sql: string) => sql.includes('group by') && sql.includes('public.clips u')

describe('the checks of a delta', () => {
  it.each([
    ['deleted', 'delete from clips where id between 1001 and 1100'],
    ['inserted', 'insert into clips (id) values (0)'],
  ])('notice a scan that misses %s rows, and the delta reads all tables', async (_, change) => {
    const { database, query } = await startCase(
      'create table stale (like clips) with (fillfactor = 70); insert into stale table clips',
    )
    const { manifest: base } = await backUpAndCompare(cluster, database)
    await query(change)
    rewriteQueries((sql) => (isScanOfClips(sql) ? sql.replace('public.clips', 'public.stale') : sql))
    const { manifest, differences, pages } = await backUpAndCompare(cluster, database, { base })
    expect({ differences, pages }).toEqual({
      differences: [],
      pages: { violation: { base: base.id, foundBy: manifest.id, tables: ['public.clips'] } },
    })
  })

  it('find a changed value in a page that looks unchanged, when the sample reaches that page', async () => {
    const { database, query } = await startCase('create extension pg_surgery')
    const { manifest: base } = await backUpAndCompare(cluster, database)
    await updateInvisibly(query, 'clips', `note = 'hidden'`, `ctid = '(34,1)'`)
    const found: unknown[] = []
    for (let previous = base; found.length < 4; ) {
      const { manifest, pages, differences } = await backUpAndCompare(cluster, database, {
        base,
        readPrevious: async () => previous,
      })
      found.push([pages.sampleRound, pages.violation?.tables, differences.length])
      previous = manifest
    }
    expect(found).toEqual([
      [0, undefined, 1],
      [1, undefined, 1],
      [undefined, ['public.clips'], 0],
      [undefined, ['public.clips'], 0],
    ])
  })

  it('use the page index of version 3, whose conditions have sentences as their keys', async () => {
    const { database, query } = await startCase()
    const toVersion3 = (index: Buffer) =>
      Buffer.from(
        index
          .toString('latin1')
          .replace(/"version":\d+/, '"version":3')
          .replace(/"conditions":\{.*?\}/g, (conditions) =>
            conditions.replace(/([{,]")(\w+":)/g, '$1a sentence about $2'),
          ),
        'latin1',
      )
    const wrapSink = ({ attachment, ...sink }: ArtifactSink): ArtifactSink => ({
      ...sink,
      attachment: { read: async () => [], write: (index) => attachment?.write?.(toVersion3(index)) },
    })
    const { manifest: base } = await backUp(cluster.connection(database), { wrapSink, binDir: cluster.binDir })
    await query('delete from clips where id = 7; alter table other add extra int')
    expect(await backUpAndCompare(cluster, database, { base })).toMatchObject({
      differences: [],
      pages: { readPages: 1, readWhole: { 'public.other': 'its definition has changed' } },
    })
  })

  it('do not use the page index of an older version', async () => {
    const { database } = await startCase()
    const withoutVersion = (index: Buffer) =>
      Buffer.from(index.toString('latin1').replace(/"version":\d+,/, ''), 'latin1')
    const wrapSink = ({ attachment, ...sink }: ArtifactSink): ArtifactSink => ({
      ...sink,
      attachment: { read: async () => [], write: (index) => attachment?.write?.(withoutVersion(index)) },
    })
    const { manifest: base } = await backUp(cluster.connection(database), { wrapSink })
    const reason = 'another version of Holdfast wrote the page index'
    expect((await backUpAndCompare(cluster, database, { base })).pages).toEqual({
      readWhole: { 'public.clips': reason, 'public.other': reason },
      isOutdated: true,
    })
  })
})

describe('a failed query', () => {
  const failure = { 'public.clips': 'a query failed: division by zero' }
  const failScan = (sql: string) => (isScanOfClips(sql) ? sql.replace('count(*)', 'count(*) / 0') : sql)

  const failAfterSomeRows = (sql: string) =>
    sql.includes('select tidsend') && sql.includes('public.clips')
      ? sql.replace(
          / u( where .* = 1)?\) to stdout/,
          (_, where = ' where true') => ` u${where} and 1 / (u.id - 1800) < 2) to stdout`,
        )
      : sql

  it('leaves only its own table without an index in a full backup', async () => {
    const { database } = await startCase()
    let isBroken = true
    rewriteQueries((sql) => (isBroken ? failAfterSomeRows(sql) : sql))
    const full = await backUpAndCompare(cluster, database)
    isBroken = false
    const { pages } = await backUpAndCompare(cluster, database, { base: full.manifest })
    expect([full.pages.readWhole, pages.readWhole]).toEqual([
      failure,
      { 'public.clips': 'the full backup has no page index for it' },
    ])
    expect(full.differences).toEqual([])
    expect(pages.skippedPages).toBeGreaterThan(0)
  })

  it.each([
    ['the scan', failScan],
    ['the changed pages, after some rows', failAfterSomeRows],
  ])('for %s makes a delta read only that table with COPY', async (_, fail) => {
    const { database, query } = await startCase()
    const { manifest: base } = await backUpAndCompare(cluster, database)
    await query(`update clips set note = 'x' where id % 40 = 0`)
    rewriteQueries(fail)
    const { differences, pages, manifest } = await backUpAndCompare(cluster, database, { base })
    expect([differences, pages.readWhole]).toEqual([[], failure])
    expect(manifest.content).toEqual(
      (await backUpAndCompare(cluster, database, {}, { skipPages: false })).manifest.content,
    )
  })
})

describe('user-defined code', () => {
  const OWNED = `alter table clips owner to app; grant create on schema public to app; set role app;
    create function marker() returns int language plpgsql immutable as $$ begin raise log 'marker ran as %', current_user; return 1; end $$`
  const asBackupRole = (database: string) => `${cluster.connection(database)} user=backup`

  it.each([
    ['an index', 'create index on clips ((id + marker()))'],
    ['a partial index', 'create index on clips (id) where id > marker()'],
    ['statistics', 'create statistics s on (id + marker()) from clips'],
  ])('does not run if the owner adds %s after the backup has its locks', async (_, statement) => {
    const { database, query } = await startCase(OWNED)
    const { manifest: base } = await backUp(asBackupRole(database), {})
    await query(`update clips set note = 'x' where id = 7`)
    let isAdded = false
    const wrapSink = (sink: ArtifactSink): ArtifactSink => ({
      ...sink,
      openChunked(part) {
        if (!isAdded)
          execFileSync(join(cluster.binDir, 'psql'), [
            '-qc',
            `set role app; ${statement}`,
            cluster.connection(database),
          ])
        isAdded = true
        return sink.openChunked(part)
      },
    })
    const { pages, manifest } = await backUp(asBackupRole(database), { base, wrapSink })
    expect(await readFile(cluster.logFile, 'utf8')).not.toContain('marker ran as backup')
    expect([pages.readWhole, manifest.content?.tables['public.clips']?.rows]).toEqual([
      { 'public.clips': 'a query could run user-defined code' },
      2000,
    ])
  })

  it("cannot reach a superuser, who plans no query on another role's table unless skipPages is true", async () => {
    const { database } = await startCase(`alter table clips owner to app;
      create table parted (like clips) partition by list (start); alter table parted owner to app;
      create table part partition of parted default; insert into parted table clips`)
    const takeDelta = async (config: Partial<LogicalSourceConfig>) => {
      const { manifest: base } = await backUp(cluster.connection(database), config)
      return (await backUp(cluster.connection(database), { ...config, base })).pages
    }
    const reason = expect.stringContaining('the login is a superuser')
    expect((await takeDelta({})).readWhole).toEqual({ 'public.clips': reason, 'public.part': reason })
    expect((await takeDelta({ skipPages: true })).readWhole).toEqual({})
  })
})

it.each([
  ['role', (name: string, limit: number) => `alter role ${name} connection limit ${limit}`, 3],
  ['database', (name: string, limit: number) => `alter database ${name} connection limit ${limit}`, 4],
])('says why it skips nothing if the %s has too few connections', async (_, setLimit, limit) => {
  const { database } = await startCase()
  await cluster.query(`create role ${database} login in role pg_read_all_data`)
  const connection = `${cluster.connection(database)} user=${database}`
  const { manifest: base } = await backUp(connection, {})
  await cluster.query(setLimit(database, limit))
  const { pages, note } = await backUp(connection, { base, parts: ['database'] })
  const reason = `the connection limit of the role, database or server is too low by ${5 - limit}`
  expect([note, describePages(0, pages)]).toEqual([
    `unchanged pages cannot be skipped, because ${reason}`,
    [`read whole: all tables (${reason})`],
  ])
  await cluster.query(setLimit(database, 5))
  expect((await backUp(connection, { base })).pages.skippedPages).toBeGreaterThan(0)
})

it('evicts no cached pages of another table, and writes no temporary files', async () => {
  // The table has six times the size of the cache.
  const { database, query } = await startCase(`create extension pg_buffercache;
    create table big as select n, repeat('x', 400) as note from generate_series(1, 220000) n;
    create table hot as select n from generate_series(1, 60000) n`)
  await query(`alter database ${database} set log_temp_files = 0`)
  await cluster.query(`alter role backup in database ${database} set work_mem = '64kB'`)
  const { manifest: base } = await backUp(`${cluster.connection(database)} user=backup`, { excludeTables: ['hot'] })
  const cached = `select count(*)::int from pg_buffercache where relfilenode = pg_relation_filenode('hot') and relforknumber = 0`
  const measure = async (request: { base?: Manifest }) => {
    // Repeated reads give the pages the highest usage count.
    await query('select count(*) from hot; '.repeat(5))
    const [before] = await query(cached)
    const { pages } = await backUp(`${cluster.connection(database)} user=backup`, {
      ...request,
      excludeTables: ['hot'],
    })
    const [after] = await query(cached)
    return { readWhole: pages.readWhole ?? {}, isKept: Number(after?.['count']) >= 0.9 * Number(before?.['count']) }
  }
  const kept = { readWhole: {}, isKept: true }
  expect([await measure({}), await measure({ base })]).toEqual([kept, kept])
  await query('delete from big where n % 30 = 0')
  // The first reader would prune the pages, and a page with unflushed WAL leaves the buffer ring. That holds for
  // pg_dump too.
  await query('vacuum big')
  expect(await measure({ base })).toEqual(kept)
  expect(await readFile(cluster.logFile, 'utf8')).not.toMatch(/temporary file: .*\n.*STATEMENT: +copy/)
})
