/**
 * Tests scanning the WAL of a stopped cluster with complete, recycled and missing segments. The scan either counts the
 * commits or reports the result as unknown.
 */
import { copyFile, mkdir, mkdtemp, readdir, rename, rm, writeFile, appendFile } from 'node:fs/promises'
import { join } from 'node:path'
import pg from 'pg'
import { afterAll, beforeAll, expect, test, onTestFinished } from 'vitest'
import {
  type Cluster,
  createCluster,
  OS_USER,
  POSTGRES_BIN,
  createAccessibleTempDir,
} from '../../scripts/toolbox/postgres.ts'
import { removeOldDataCopy } from '../../src/failover/rebuild/old-data-dir.ts'
import { folderSink } from '../support/failback.ts'
import { exportLostWrites } from '../../src/failover/lost-writes/export.ts'
import { type WalScanResult, scanCommitsAfter } from '../../src/failover/lost-writes/wal-scan.ts'
import { parseHistory } from '../../src/core/wal/lsns.ts'
import { readHistoryFile } from '../../src/postgres/replication/wal-files.ts'
import { run } from '../../src/util/process/run.ts'

let cluster: Cluster
let folder: string
let archive: string
/** The table's database OID and filenode, as `oid/filenode`. */
let file: string
/**
 * LSNs: `fork` is before the long transaction's commit, `boundary` is at a segment boundary, and `end` is the end of
 * the WAL.
 */
let fork: string
let boundary: string
let end: string

const lsn = async () => String((await cluster.query('select pg_current_wal_insert_lsn()::text as lsn'))[0]?.['lsn'])
const segments = async () =>
  (await readdir(join(cluster.dataDir, 'pg_wal'))).filter((name) => /^[0-9A-F]{24}$/.test(name)).sort()

beforeAll(async () => {
  folder = await createAccessibleTempDir('holdfast-walk-')
  archive = join(folder, 'archive')
  cluster = await createCluster({ settings: { wal_keep_size: '1GB', max_wal_size: '1GB' } })
  await cluster.query(
    "create table t (id int primary key, v text); insert into t select g, 'x' from generate_series(1, 100) g; create table filler (v text)",
  )
  const long = new pg.Client({ host: cluster.address, port: cluster.port, user: 'postgres', database: 'postgres' })
  await long.connect()
  await long.query('begin; delete from t where id <= 7')
  for (let round = 0; round < 3; round++) {
    await cluster.query(`insert into filler select repeat('f', 100) from generate_series(1, 1000)`)
    await cluster.query('select pg_switch_wal()')
    await cluster.query('checkpoint')
  }
  fork = await lsn()
  await long.query('commit')
  await long.end()
  await cluster.query("insert into t values (1000, 'after')")
  await cluster.query("begin; insert into t values (1001, 'undone'); rollback")
  file = String(
    (
      await cluster.query(
        "select (select oid from pg_database where datname = 'postgres') || '/' || pg_relation_filenode('t') as file",
      )
    )[0]?.['file'],
  )
  await cluster.query('select pg_switch_wal()')
  boundary = await lsn()
  await cluster.query("insert into t values (1002, 'last')")
  end = await lsn()
  await cluster.stop('immediate')
  await mkdir(archive)
  for (const name of await segments()) await copyFile(join(cluster.dataDir, 'pg_wal', name), join(archive, name))
})
afterAll(async () => {
  await cluster?.destroy()
  await rm(folder, { recursive: true, force: true })
})

function walk(from: string, withArchive = false, binDir = POSTGRES_BIN): Promise<WalScanResult> {
  const archiveGet = async (segment: string, into: string) =>
    copyFile(join(archive, segment), into).then(
      () => true,
      () => false,
    )
  return scanCommitsAfter({
    binDir,
    walDir: join(cluster.dataDir, 'pg_wal'),
    timeline: 1,
    from,
    workDir: join(folder, 'work'),
    ...(withArchive ? { archiveGet } : {}),
  })
}

/** Runs `use` with the given segments removed from pg_wal, then puts them back. */
async function withoutSegments<T>(names: string[], use: () => Promise<T>): Promise<T> {
  const wal = join(cluster.dataDir, 'pg_wal')
  for (const name of names) await rename(join(wal, name), join(folder, name))
  try {
    return await use()
  } finally {
    for (const name of names) await rename(join(folder, name), join(wal, name))
  }
}

test('counts changes made before the divergence point if their transaction commits after it', async () => {
  const walked = await walk(fork)
  expect(walked).toMatchObject({ complete: true, commits: [{ subxids: [] }, { subxids: [] }, { subxids: [] }] })
  expect(walked.unreadable).toBeUndefined()
  expect(walked.changesByTable.get(file)).toEqual({ inserts: 2, updates: 0, deletes: 7 })
})

test('returns the same result with the pg_waldump of PostgreSQL 14, which accepts only one resource manager', async () => {
  const older = await mkdtemp(join(folder, 'bin-'))
  // Stand-in for pg_waldump 14, which may not be installed.
  const program = `#!/bin/bash
    [ "$1" = --version ] && { echo 'pg_waldump (PostgreSQL) 14.23'; exit; }
    last=() rest=()
    while [ $# -gt 0 ]; do [ "$1" = -r ] && { last=(-r "$2"); shift 2; } || { rest+=("$1"); shift; }; done
    exec ${POSTGRES_BIN}/pg_waldump "\${last[@]}" "\${rest[@]}"`
  await writeFile(join(older, 'pg_waldump'), program, { mode: 0o755 })
  expect(await walk(fork, false, older)).toEqual(await walk(fork))
  await rm(older, { recursive: true })
})

test('finds no commits if the WAL ends exactly at the divergence point, even at a segment boundary', async () => {
  expect(await walk(end)).toMatchObject({ commits: [], complete: true, end })
  const last = (await segments()).filter((name) => name >= segmentAt(boundary))
  expect(await withoutSegments(last, () => walk(boundary))).toMatchObject({ commits: [], complete: true })
})

test('fetches recycled segments from the archive, and reports an incomplete scan without an archive', async () => {
  const [first, second, third] = (await segments()) as [string, string, string]
  const gone = [first, second, third]
  expect(await withoutSegments(gone, () => walk(fork))).toMatchObject({ complete: false, commits: [{}, {}, {}] })
  const fetched = await withoutSegments(gone, () => walk(fork, true))
  expect(fetched).toMatchObject({ complete: true })
  expect(fetched.changesByTable.get(file)?.deletes).toBe(7)
})

test('ignores a segment file that contains the pages of another segment', async () => {
  const wal = join(cluster.dataDir, 'pg_wal')
  const [first] = (await segments()) as [string]
  const at = segmentAt(boundary)
  await withoutSegments([at], async () => {
    await copyFile(join(wal, first), join(wal, at))
    expect((await walk(fork)).commits).toHaveLength(2)
    expect((await walk(fork, true)).commits).toHaveLength(3)
    await rm(join(wal, at))
  })
})

test('reports the WAL as unreadable if a segment is missing at the divergence point or after it', async () => {
  expect(await withoutSegments([segmentAt(fork)], () => walk(fork))).toMatchObject({
    commits: [],
    complete: false,
    unreadable: expect.stringContaining('neither in'),
  })
  const [, second] = (await segments()) as [string, string]
  expect((await withoutSegments([second], () => walk('0/1500000'))).unreadable).toContain('although 0000')
  expect((await walk('7/0')).unreadable).toContain('neither in')
  expect((await withoutSegments(await segments(), () => walk(fork))).unreadable).toContain('has no WAL')
  expect(await readdir(folder), 'nothing of the reading is left').toEqual(['archive'])
})

const toSite = (cluster: Cluster) => ({
  name: 'old',
  host: 'old',
  dataDir: cluster.dataDir,
  address: cluster.address,
  port: cluster.port,
  binDir: POSTGRES_BIN,
  osUser: OS_USER,
  supervisor: { start: ['true'], stop: ['true'], mask: ['true'], unmask: ['true'] },
  database: {
    user: 'postgres',
    dbname: 'postgres',
    replicationUser: 'repl',
    slot: 'none',
    canary: true,
    sslmode: 'prefer',
  },
})

test("does not mistake the new primary's WAL for that of an old primary that began a timeline with the same number", async () => {
  const [east, west] = [await createCluster(), await createCluster({ start: false })]
  onTestFinished(async () => void (await Promise.all([east.destroy(), west.destroy()])))
  await east.query('create table t (id int)')
  await east.stop()
  await run({ program: 'cp', args: ['-aT', east.dataDir, west.dataDir] })
  await appendFile(
    join(west.dataDir, 'postgresql.conf'),
    `port = ${west.port}\nunix_socket_directories = '${west.socketDir}'\n`,
  )
  for (const site of [east, west]) {
    await writeFile(join(site.dataDir, 'standby.signal'), '')
    await site.start()
    await site.query('select pg_promote()')
    await site.query('insert into t values (1)')
  }
  for (let segment = 0; segment < 4; segment++) await west.query('select pg_switch_wal(); insert into t values (2)')
  await east.stop()

  const [{ lsn = '' } = {}] = parseHistory(await readHistoryFile(join(east.dataDir, 'pg_wal'), 2))
  const archiveGet = (segment: string, into: string) =>
    copyFile(join(west.dataDir, 'pg_wal', segment), into).then(
      () => true,
      () => false,
    )
  const sink = folderSink(join(east.dir, 'rows'))
  const report = await exportLostWrites({ old: toSite(east), fork: { timeline: 2, lsn }, sink, archiveGet })
  expect(report).toMatchObject({ unknown: false, transactions: 1, tables: [{ name: 'public.t', rows: 1 }] })
})

test('reports the lost rows as unknown if their WAL exists only in the archive', async () => {
  const old = toSite(cluster)
  const archiveGet = async (segment: string, into: string) =>
    copyFile(join(archive, segment), into).then(
      () => true,
      () => false,
    )
  const lost = (from = fork) =>
    exportLostWrites({ old, fork: { timeline: 1, lsn: from }, sink: folderSink(join(folder, 'rows')), archiveGet })
  for (const [gone, why] of [
    [
      (await segments()).filter((name) => name >= segmentAt(boundary)),
      /rows of 3 transactions .* recovers only up to /,
    ],
    [await segments(), /rows of 3 transactions .* Cannot start a copy of the old data/],
  ] as const) {
    const report = await withoutSegments([...gone], () => lost())
    expect(report).toMatchObject({ unknown: true, reason: expect.stringMatching(why) })
    await removeOldDataCopy(old)
  }
  expect(await lost()).toMatchObject({
    unknown: false,
    transactions: 3,
    tables: [{ name: 'public.t', rows: 2, deletes: 7 }],
  })
  await removeOldDataCopy(old)
})

function segmentAt(position: string): string {
  const [high, low] = position.split('/').map((part) => Number.parseInt(part, 16)) as [number, number]
  return `00000001${high.toString(16).padStart(8, '0')}${Math.floor(low / 0x1000000)
    .toString(16)
    .padStart(8, '0')}`.toUpperCase()
}
