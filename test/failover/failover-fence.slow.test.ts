/**
 * Property test of fencing, in seeded rounds. Set HOLDFAST_ROUNDS to run more rounds and HOLDFAST_SEED to reproduce a
 * round.
 */
import { createHash } from 'node:crypto'
import { readdir, readFile, stat } from 'node:fs/promises'
import { setTimeout as delay } from 'node:timers/promises'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { awaitStreaming, createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import { fenceSite } from '../../src/failover/fence/fence-site.ts'
import { readPidFile } from '../../src/failover/fence/stop-server.ts'
import { inspectSite, listSitePids, type Site } from '../../src/failover/site.ts'
import { unfenceSite } from '../../src/failover/promote/abort.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import {
  hammer,
  openTransaction,
  type WriterEndpoint,
  prepared,
  procedure,
  silentSocket,
  type Writer,
} from '../support/fence-writers.ts'
import { QUIET, seeded, siteOf } from '../support/sites.ts'

const ROUNDS = Number(process.env.HOLDFAST_ROUNDS ?? 4)
const SEED = Number(process.env.HOLDFAST_SEED ?? 1)

let pair: Pair
let east: Site
let place: WriterEndpoint
let epoch = 0

beforeAll(async () => {
  pair = await createPair({ dbname: 'shop', restartSeconds: 1, settings: { ...QUIET, max_connections: '100' } })
  east = siteOf(pair, pair.primary)
  place = { host: east.address, port: east.port, database: 'shop' }
  // The procedure spins between commits to limit its WAL. It cannot sleep: pg_sleep ends a backend whose postmaster has
  // died.
  await pair.primary.query(`create table writes (id text primary key); create table noise (id text, n bigint);
    create procedure commit_for_ever(name text) language plpgsql as $$
    declare n bigint := 0; due timestamptz; begin loop
      insert into noise values (name, n); commit; n := n + 1;
      due := clock_timestamp() + interval '5 ms'; while clock_timestamp() < due loop end loop;
    end loop; end $$`)
})
afterAll(() => pair?.destroy())

async function writersOf(round: number, random: () => number): Promise<Writer[]> {
  const name = (kind: string, index: number) => `${kind}-${round}-${index}`
  const several = (most: number) => Array.from({ length: 1 + Math.floor(random() * most) }, (_, index) => index)
  return [
    ...(await Promise.all(several(6).map((index) => hammer(place, name('hammer', index))))),
    ...(await Promise.all(several(3).map((index) => openTransaction(place, name('open', index))))),
    ...(await Promise.all(several(3).map((index) => prepared(place, name('prepared', index))))),
    ...(await Promise.all(several(2).map((index) => procedure(place, name('procedure', index))))),
    ...(await Promise.all(several(4).map((index) => silentSocket(place, name('silent', index))))),
  ]
}

async function killPostmaster(): Promise<void> {
  process.kill((await readPidFile(east))?.pid as number, 'SIGKILL')
}

/**
 * Removes the fence for the next round. Asserts that every acknowledged row exists and that every existing row came
 * from a writer.
 */
async function reopen(writers: Writer[]): Promise<void> {
  await unfenceSite(east, ++epoch)
  const rows = new Set((await pair.primary.query('select id from writes')).map((row) => row['id'] as string))
  const acknowledged = writers.flatMap((writer) => writer.acknowledged.map(({ id }) => id))
  expect(
    acknowledged.filter((id) => !rows.has(id)),
    'acknowledged and gone',
  ).toEqual([])
  const known = new Set([...acknowledged, ...writers.flatMap((writer) => writer.unknown)])
  expect(
    [...rows].filter((id) => !known.has(id)),
    'there, and nobody wrote it',
  ).toEqual([])
  for (const { gid } of await pair.primary.query('select gid from pg_prepared_xacts'))
    await pair.primary.query(`rollback prepared '${String(gid)}'`)
  await pair.primary.query('truncate writes, noise')
}

describe('no write is acknowledged after the fence is reported', () => {
  for (let round = 0; round < ROUNDS; round++) {
    const seed = SEED + round
    const dying = round % 2 === 1
    test(`seed ${seed}, ${dying ? 'a primary whose postmaster was killed' : 'a live primary'}`, async () => {
      const random = seeded(seed)
      const writers = await writersOf(round, random)
      const mode = dying || random() < 0.5 ? 'unplanned' : 'planned'
      await delay(random() * 300)
      if (dying) await killPostmaster()
      // The delay may end before or after the supervisor restarts the postmaster.
      await delay(random() * (dying ? 1_500 : 100))
      const report = await fenceSite(east, { epoch: ++epoch, mode, timeoutMs: 60_000 })
      const reportedAt = performance.now()
      const log = await fingerprintWal()

      const late = (
        await Promise.all(writers.map(async (writer) => ((await writer.tryAgain()) ? writer.name : undefined)))
      ).filter(Boolean)
      expect(late, 'acknowledged after the fence').toEqual([])
      expect(
        writers.flatMap((writer) => writer.acknowledged.filter(({ at }) => at > reportedAt)),
        'acknowledged after the fence',
      ).toEqual([])
      const start = await pair.primary.supervise('start')
      expect(start, 'a start while it is masked').toMatchObject({ exitCode: 4 })
      await pair.primary.supervise('unmask')
      expect((await pair.primary.supervise('start')).exitCode, 'a start that only the pin can refuse').not.toBe(0)
      await pair.primary.supervise('mask')
      expect(await listSitePids(east)).toEqual([])
      expect(await fingerprintWal(), 'the looping procedure went on').toEqual(log)
      expect(report.startRefused.exitCode).not.toBe(0)
      expect(report.isFenced).toBe(true)
      expect(report.cleanShutdown).toBe(report.controlState === 'shut down')

      await Promise.all(writers.map((writer) => writer.close()))
      await reopen(writers)
    })
  }

  /**
   * Returns the modification times of the WAL files and a digest of the newest file. Every commit changes the result.
   */
  async function fingerprintWal(): Promise<unknown> {
    const folder = `${east.dataDir}/pg_wal`
    const names = (await readdir(folder)).filter((name) => /^[0-9A-F]{24}$/.test(name)).sort()
    const stamps = await Promise.all(names.map(async (name) => `${name} ${(await stat(`${folder}/${name}`)).mtimeMs}`))
    const newest = stamps.map((line) => line.split(' ')).sort((a, b) => Number(b[1]) - Number(a[1]))[0]?.[0]
    return {
      stamps,
      digest:
        newest &&
        createHash('sha256')
          .update(await readFile(`${folder}/${newest}`))
          .digest('hex'),
    }
  }
})

test('a backend that outlives its postmaster fails a planned fence and is killed by an unplanned fence', async () => {
  await pair.primary.supervise('mask')
  const writer = await procedure(place, 'survivor')
  await until(async () => (await pair.primary.query('select 1 from noise limit 1')).length > 0, {
    timeoutMs: 60_000,
    label: 'the procedure to commit',
  })
  await killPostmaster()
  await until(async () => (await listSitePids(east)).length === 1, {
    timeoutMs: 60_000,
    label: 'all but the procedure to end',
  })
  await expect(fenceSite(east, { epoch: ++epoch, mode: 'planned', timeoutMs: 2_000 })).rejects.toMatchObject({
    code: 'FENCE_UNVERIFIED',
    next: expect.stringContaining('holdfast run continue-unplanned'),
  })
  expect((await listSitePids(east)).length).toBeGreaterThan(0)
  const report = await fenceSite(east, { epoch, mode: 'unplanned', timeoutMs: 5_000 })
  expect(report.killed.length).toBeGreaterThan(0)
  expect(report.cleanShutdown).toBe(false)
  expect(await writer.tryAgain()).toBe(false)
  await writer.close()
  await reopen([])
})

test('fencing is idempotent, and a stale epoch can neither fence nor unfence a site', async () => {
  const first = await fenceSite(east, { epoch: ++epoch, mode: 'planned', timeoutMs: 60_000 })
  const second = await fenceSite(east, { epoch, mode: 'planned', timeoutMs: 60_000 })
  expect(first).toMatchObject({ cleanShutdown: true, controlState: 'shut down' })
  expect(second).toMatchObject({
    cleanShutdown: true,
    lsn: first.lsn,
    timeline: first.timeline,
    killed: [],
    isFenced: true,
  })
  expect(await inspectSite(east)).toMatchObject({
    role: 'down',
    running: false,
    isFenced: true,
    epoch,
    controlState: 'shut down',
  })
  await expect(unfenceSite(east, epoch - 1)).rejects.toMatchObject({ code: 'EPOCH_STALE' })
  expect(await inspectSite(east)).toMatchObject({ running: false, isFenced: true })
  await reopen([])
  await expect(fenceSite(east, { epoch: epoch - 1, mode: 'unplanned', timeoutMs: 5_000 })).rejects.toMatchObject({
    code: 'EPOCH_STALE',
  })
  expect(await inspectSite(east)).toMatchObject({ role: 'primary', isFenced: false })
})

test('a suspended WAL receiver on the standby blocks a planned fence but not an unplanned fence', async () => {
  await awaitStreaming(pair.primary)
  const [receiver] = await pair.standby.query('select pid from pg_stat_wal_receiver')
  process.kill(receiver?.['pid'] as number, 'SIGSTOP')
  try {
    await pair.primary.query("insert into writes values ('unseen')")
    await expect(fenceSite(east, { epoch: ++epoch, mode: 'planned', timeoutMs: 3_000 })).rejects.toMatchObject({
      code: 'FENCE_UNVERIFIED',
    })
    expect((await inspectSite(east)).running).toBe(true)
    const report = await fenceSite(east, { epoch, mode: 'unplanned', timeoutMs: 1_000 })
    expect(report).toMatchObject({ verified: true, cleanShutdown: false })
  } finally {
    process.kill(receiver?.['pid'] as number, 'SIGCONT')
  }
  await unfenceSite(east, ++epoch)
  expect(await pair.primary.query("select id from writes where id = 'unseen'")).toHaveLength(1)
})

test('lifting a fence does not kill a running server that refuses its connection', async () => {
  const before = await readPidFile(east)
  const refused = { ...east, database: { ...east.database, dbname: 'missing' } }
  await expect(unfenceSite(refused, ++epoch, { timeoutMs: 500 })).rejects.toMatchObject({ code: 'PROCESS_TIMEOUT' })
  expect(await readPidFile(east)).toEqual(before)
})

test('lifting a fence replaces a hung server that was asked to stop', async () => {
  const pid = (await readPidFile(east))?.pid as number
  process.kill(pid, 'SIGSTOP')
  const isSuspended = async () => /^State:\s+T/m.test(await readFile(`/proc/${pid}/status`, 'utf8'))
  await until(isSuspended, { timeoutMs: 60_000, label: 'the postmaster to be suspended' })
  process.kill(pid, 'SIGINT')
  expect(await unfenceSite(east, ++epoch)).toMatchObject({ role: 'primary' })
  expect((await readPidFile(east))?.pid).not.toBe(pid)
})
