/** Tests draining WAL to the archive, promotion, and the epoch that keeps a stale attempt from promoting. */
import { chmod, mkdir, readdir, readFile, rename, rm, symlink, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { afterAll, afterEach, beforeAll, describe, expect, test } from 'vitest'
import { createFailoverActivities } from '../../activities/failover/dns-and-probes.ts'
import { awaitStreaming, createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { POSTGRES_BIN, createPostgresDir, createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import type { Config } from '../../src/config/schema.ts'
import type { FailoverMode, SiteFacts } from '../../src/contract/failover.ts'
import { readCanary, writeCanaryAsClient } from '../../src/failover/checks/canary.ts'
import type { WalFileToArchive } from '../../src/failover/archive-status.ts'
import { awaitReplayEnd, drainArchive, prepareSwitchover } from '../../src/failover/promote/drain.ts'
import { fenceSite, type FenceReport } from '../../src/failover/fence/fence-site.ts'
import { awaitReplayPast, isPromoted, promoteStandby } from '../../src/failover/promote/promote.ts'
import { measureLag } from '../../src/failover/lag-and-slots.ts'
import { revokePromotion, unfenceSite } from '../../src/failover/promote/abort.ts'
import { readPidFile } from '../../src/failover/fence/stop-server.ts'
import { findSignsOfLife } from '../../src/failover/fence/connection-probes.ts'
import { inspectSite, type Site, siteUser, withSite } from '../../src/failover/site.ts'
import { readSynchronousState } from '../../src/failover/synchronous/state.ts'
import { awaitStreaming as awaitReplicated } from '../../src/failover/rebuild/standby.ts'
import { parseLsn } from '../../src/core/wal/lsns.ts'
import { segmentNameAt } from '../../src/postgres/replication/wal-files.ts'
import { run, startDaemon } from '../../src/util/process/run.ts'
import { processesIn, signalAll } from '../../src/util/process/find-processes.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { inActivity } from '../support/activity.ts'
import { QUIET, siteOf } from '../support/sites.ts'

const STALE_WORKER_SCRIPT = new URL('../support/stale-promotion.ts', import.meta.url).pathname
const isIrreversible = async () => {}

let work: string
let archive: string
let pair: Pair
let east: Site
let west: Site

async function openPair(): Promise<void> {
  work = await createAccessibleTempDir('holdfast-promote-')
  archive = await createPostgresDir(join(work, 'archive'))
  pair = await createPair({
    dbname: 'shop',
    // No supervisor restarts a primary that a test has killed.
    restartSeconds: 3600,
    settings: {
      ...QUIET,
      archive_mode: 'on',
      archive_command: `test ! -f ${archive}/%f && cp %p ${archive}/%f`,
      restore_command: `cp ${archive}/%f %p`,
      wal_retrieve_retry_interval: '200ms',
    },
  })
  east = siteOf(pair, pair.primary)
  west = siteOf(pair, pair.standby)
  await pair.primary.query('create table writes (id int primary key)')
}

async function closePair(): Promise<void> {
  await pair?.destroy()
  await rm(work, { recursive: true, force: true })
}

const push = ({ path, name }: WalFileToArchive) =>
  run({ program: 'cp', args: [path, join(archive, name)], user: siteUser(east) })
const ids = async (side: { query(sql: string): Promise<Record<string, unknown>[]> }) =>
  (await side.query('select id from writes order by id')).map((row) => row['id'])

async function freezeReceiver(): Promise<() => void> {
  const [row] = await pair.standby.query('select pid from pg_stat_wal_receiver')
  process.kill(row?.['pid'] as number, 'SIGSTOP')
  return () => process.kill(row?.['pid'] as number, 'SIGCONT')
}

/** Starts a worker process and suspends it after it has recorded the point of no return. */
async function startSuspendedWorker(epoch: number) {
  const logFile = join(work, 'straggler.log')
  const go = join(work, 'go')
  const daemon = await startDaemon(
    { program: process.execPath, args: [STALE_WORKER_SCRIPT, JSON.stringify({ site: west, epoch, go })] },
    { logFile },
  )
  const said = (pattern: RegExp) =>
    until(async () => pattern.exec(await readFile(logFile, 'utf8'))?.[0], { timeoutMs: 60_000, label: String(pattern) })
  await said(/recorded/)
  process.kill(daemon.pid, 'SIGSTOP')
  return {
    said,
    async retrieve() {
      await writeFile(go, '')
      process.kill(daemon.pid, 'SIGCONT')
    },
    stop: () => daemon.stop(),
  }
}

async function planFor(mode: FailoverMode) {
  const sites = { east: pair.primary.config, west: pair.standby.config }
  const group = {
    database: pair.database,
    sites,
    primary: 'east',
    traffic: [],
    steps: { before: [], after: [] },
    maxLag: '16MB',
    approvals: { count: 0, within: '1m' },
  }
  const config = { sources: {}, failoverGroups: { shop: group } } as unknown as Config
  const { planSwitch } = createFailoverActivities({ config } as Parameters<typeof createFailoverActivities>[0])
  const look = async (site: Site): Promise<SiteFacts> => ({
    ...(await inspectSite(site)),
    reachable: true,
    walReadable: true,
  })
  const facts = { east: await look(east), west: await look(west) }
  return (await inActivity(() => planSwitch({ group: 'shop', mode, facts }))).checks.find(
    ({ name }) => name === 'standby replays',
  )
}

describe('a failover group, from streaming to a planned switch', () => {
  let epoch = 0
  beforeAll(openPair)
  afterAll(closePair)

  describe('while the standby streams', () => {
    afterEach(async () => {
      await pair.standby.query('select pg_wal_replay_resume()')
      await pair.standby.query('alter system reset wal_receiver_timeout')
      await pair.standby.query('alter system reset max_standby_streaming_delay')
      await pair.standby.query('select pg_reload_conf()')
      await pair.primary.query('drop schema if exists holdfast cascade; truncate writes')
      await awaitReplicated(east, west, { timeoutMs: 60_000, epoch: 1 })
    })

    test('finds signs of life if the primary accepts connections or the standby still receives its WAL', async () => {
      expect(await findSignsOfLife(east, west)).toEqual([`its server answers at ${east.address}:${east.port}`])
      const unreachable = { ...east, port: await freePort(east.address) }
      let writing = true
      const writes = (async () => {
        for (; writing; await delay(200))
          await pair.primary.query('select pg_logical_emit_message(true, $$test$$, $$x$$)')
      })()
      try {
        expect(await findSignsOfLife(unreachable, west)).toEqual(['west still receives its WAL'])
      } finally {
        writing = false
        await writes
      }
      await awaitReplicated(east, west, { timeoutMs: 60_000, epoch: 1 })
      // Simulate a network partition: the connection stays open, and the receiver still reports streaming.
      const frozen = await processesIn(east.dataDir)
      signalAll(frozen, 'SIGSTOP')
      try {
        expect(await pair.standby.query('select status from pg_stat_wal_receiver')).toEqual([{ status: 'streaming' }])
        await pair.standby.query("alter system set wal_receiver_timeout = '8s'")
        await pair.standby.query('select pg_reload_conf()')
        expect(await findSignsOfLife(unreachable, west)).toEqual([])
        // A suspended server counts as alive, because it may resume.
        expect(await findSignsOfLife(east, west)).toHaveLength(1)
      } finally {
        signalAll(frozen, 'SIGCONT')
      }
    })

    test.each([
      ['paused', 'select pg_wal_replay_pause()', 'select pg_wal_replay_resume()'],
      ['delayed', "alter system set recovery_min_apply_delay = '1h'", 'alter system set recovery_min_apply_delay = 0'],
    ])('blocks a planned switch but not an unplanned failover if replay is %s', async (word, hold, release) => {
      await pair.standby.query(hold)
      await pair.standby.query('select pg_reload_conf()')
      const found = { ok: false, detail: expect.stringContaining(word) }
      await until(() => planFor('planned'), { timeoutMs: 60_000, label: 'the finding' })
      expect(await planFor('planned')).toMatchObject({ ...found, blocking: true })
      expect(await planFor('unplanned')).toMatchObject({ ...found, blocking: false })
      expect(await planFor('rebuild')).toBeUndefined()
      await pair.standby.query(release)
      await pair.standby.query('select pg_reload_conf()')
      await until(async () => (await planFor('planned')) === undefined, {
        timeoutMs: 60_000,
        label: 'the finding to go',
      })
    })

    test('waits for the standby to catch up before a planned stop', async () => {
      await awaitStreaming(pair.primary)
      await pair.standby.query('select pg_wal_replay_pause()')
      await pair.primary.query('insert into writes select generate_series(1, 5000)')
      let ended = false
      const preparing = prepareSwitchover(east, 60_000).finally(() => {
        ended = true
      })
      const checkpointed = async () =>
        (
          await pair.primary.query(
            "select 1 from pg_stat_activity where query like '%pg_stat_replication%' and application_name = 'holdfast'",
          )
        ).length > 0
      await until(checkpointed, { timeoutMs: 30_000, label: 'the look at the standby' })
      expect(ended).toBe(false)
      await pair.standby.query('select pg_wal_replay_resume()')
      await preparing
      expect(await ids(pair.standby)).toHaveLength(5000)
    })

    test('measures standby lag in bytes and seconds', async () => {
      const lag = () => measureLag(east, west)
      await awaitStreaming(pair.primary)
      await pair.primary.query('insert into writes values (1)')
      await until(async () => (await lag()).seconds === 0, { timeoutMs: 60_000, label: 'the standby to replay all' })
      await pair.standby.query('select pg_wal_replay_pause()')
      await pair.primary.query('insert into writes values (2)')
      const behind = await lag()
      expect(behind.bytes).toBeGreaterThan(0)
      expect(behind.seconds).toBeGreaterThan(0)
    })

    test('detects paused replay even if a canary row has a future timestamp', async () => {
      const follows = (timeoutMs: number) => awaitReplicated(east, west, { timeoutMs, epoch: 1 })
      await follows(60_000)
      await pair.primary.query("insert into holdfast.canary values (now() + interval '1 day', 0, 'of another clock')")
      await follows(60_000)
      await pair.standby.query('select pg_wal_replay_pause()')
      // The same limit applies to the preceding check of the stream, which must pass.
      await expect(follows(10_000)).rejects.toMatchObject({
        code: 'STANDBY_UNHEALTHY',
        message: expect.stringContaining('does not arrive'),
      })
    })

    test.each([
      ['a lock', 'truncate writes'],
      ['a snapshot', 'delete from writes; vacuum (truncate off) writes'],
    ])('the wait for the last WAL ends a session of the standby that blocks the replay with %s', async (_, write) => {
      await pair.standby.query('alter system set max_standby_streaming_delay = -1')
      await pair.standby.query('select pg_reload_conf()')
      const waits = [
        (lsn: string) => awaitReplayPast(west, { lsn, timeline: 1 }, 30_000),
        async (lsn: string) =>
          expect(await awaitReplayEnd(west, { quietMs: 0, mustPass: lsn, timeoutMs: 30_000 })).toMatchObject({
            reached: true,
          }),
      ]
      for (const wait of waits) {
        await pair.primary.query('insert into writes values (1)')
        await awaitReplicated(east, west, { timeoutMs: 60_000, epoch: 1 })
        await withSite(west, async (reader) => {
          await reader.query('begin isolation level repeatable read; select from public.writes')
          for (const statement of write.split(';')) await pair.primary.query(statement)
          const lsn = String((await pair.primary.query('select pg_current_wal_insert_lsn()::text as lsn'))[0]?.['lsn'])
          await writeCanaryAsClient(east, { epoch: 1, note: 'after the conflict' }, 60_000)
          await wait(lsn)
          await expect(reader.query('select')).rejects.toThrow()
        })
      }
    })

    test('refuses to drain the WAL of a running cluster', async () => {
      await expect(drainArchive(east, push)).rejects.toMatchObject({ code: 'FENCE_UNVERIFIED' })
    })

    test('fails the canary write with advice if commits wait for a missing synchronous standby', async () => {
      const first = (note: string, timeoutMs = 60_000) => writeCanaryAsClient(east, { epoch: 1, note }, timeoutMs)
      expect(await first('alone')).toMatchObject({ epoch: 1, note: 'alone' })
      await pair.primary.query("alter system set synchronous_standby_names = 'nobody'")
      await pair.primary.query('select pg_reload_conf()')
      await until(async () => (await readSynchronousState(east)).names === 'nobody', {
        timeoutMs: 60_000,
        label: 'the setting',
      })
      // Commits wait only after the checkpointer has read the setting.
      await pair.primary.query('checkpoint')
      await expect(first('waits', 1_000)).rejects.toMatchObject({
        code: 'CHECK_FAILED',
        message: expect.stringContaining("commits wait for a standby of synchronous_standby_names = 'nobody'"),
        next: expect.stringContaining('alter system set synchronous_standby_names'),
      })
      const waiting = () => pair.primary.query("select 1 from pg_stat_activity where wait_event = 'SyncRep'")
      await until(async () => (await waiting()).length === 0, {
        timeoutMs: 60_000,
        label: 'the waiting session to end',
      })
      await pair.primary.query('alter system reset synchronous_standby_names')
      await pair.primary.query('select pg_reload_conf()')
      expect(await first('again')).toMatchObject({ note: 'again' })
    })
  })

  describe('after the primary is fenced and before it is restarted', () => {
    test('a suspended worker that resumes after the abort does not promote the standby', async () => {
      await fenceSite(east, { epoch: ++epoch, mode: 'planned', timeoutMs: 60_000 })
      const straggler = await startSuspendedWorker(epoch)
      try {
        expect(await revokePromotion(west, ++epoch)).toMatchObject({ epoch, killed: [], promoted: false })
        await unfenceSite(east, epoch)
        await pair.primary.query('insert into writes values (1)')
        await straggler.retrieve()
        expect(await straggler.said(/refused: \w+|promoted.*/)).toBe('refused: EPOCH_STALE')
        expect(await inspectSite(west)).toMatchObject({ role: 'standby', epoch })
        await awaitStreaming(pair.primary)
        await until(async () => (await ids(pair.standby)).length === 1, {
          timeoutMs: 60_000,
          label: 'the standby to follow the old primary',
        })
      } finally {
        await straggler.stop()
      }
    })

    test('the abort kills a promotion that is suspended after it has read the epoch', async () => {
      const binDir = join(work, 'bin')
      const frozen = join(work, 'frozen')
      await mkdir(binDir)
      for (const name of await readdir(POSTGRES_BIN))
        if (name !== 'psql') await symlink(join(POSTGRES_BIN, name), join(binDir, name))
      await writeFile(
        join(binDir, 'psql'),
        `#!/bin/sh\necho $$ >${frozen}\nkill -STOP $$\nexec ${POSTGRES_BIN}/psql "$@"\n`,
      )
      await chmod(join(binDir, 'psql'), 0o755)
      await fenceSite(east, { epoch: ++epoch, mode: 'planned', timeoutMs: 60_000 })
      const sent = promoteStandby({ ...west, binDir }, { epoch, recordNoReturn: isIrreversible }).then(
        () => 'promoted',
        (error: { code: string }) => error.code,
      )
      const pid = Number(
        await until(async () => (await readFile(frozen, 'utf8').catch(() => '')).trim() || undefined, {
          timeoutMs: 30_000,
          label: 'psql to be frozen',
        }),
      )
      const revoked = await revokePromotion(west, ++epoch, { patienceMs: 300 })
      expect(revoked).toMatchObject({ promoted: false, restarted: true, killed: expect.arrayContaining([pid]) })
      expect(await sent).toBe('PROCESS_FAILED')
      await unfenceSite(east, epoch)
      await awaitStreaming(pair.primary)
      expect(await isPromoted(west)).toBe(false)
    })

    test('the drain reports a missing pg_wal as unreachable, and the standby still reaches the end of replay', async () => {
      process.kill((await readPidFile(east))?.pid as number, 'SIGKILL')
      await fenceSite(east, { epoch: ++epoch, mode: 'unplanned', timeoutMs: 5_000 })
      await rename(join(east.dataDir, 'pg_wal'), join(work, 'lost-disk'))
      expect(await drainArchive(east, push)).toMatchObject({
        reachable: false,
        segments: [],
        reason: expect.stringContaining('pg_wal'),
      })
      expect(await awaitReplayEnd(west, { quietMs: 500 })).toMatchObject({ reached: true })
      await rename(join(work, 'lost-disk'), join(east.dataDir, 'pg_wal'))
      await unfenceSite(east, ++epoch)
    })
  })

  describe('after a clean shutdown of the primary', () => {
    let fenced: FenceReport
    let forkLsn: string
    let recorded = 0
    const recordNoReturn = async () => {
      recorded++
    }
    beforeAll(async () => {
      await pair.primary.query('truncate writes')
      await awaitReplicated(east, west, { timeoutMs: 60_000, epoch })
      await pair.standby.query('select pg_wal_replay_pause()')
      await pair.primary.query('insert into writes select generate_series(1, 5000)')
      fenced = await fenceSite(east, { epoch: ++epoch, mode: 'planned', timeoutMs: 60_000 })
    })

    test('does not promote a standby on another timeline in a planned switch', async () => {
      await expect(
        promoteStandby(west, { epoch, recordNoReturn, mustReach: { ...fenced, timeline: 7 } }),
      ).rejects.toMatchObject({
        code: 'STANDBY_UNHEALTHY',
      })
      expect(await isPromoted(west)).toBe(false)
    })

    test('does not promote a standby that has not replayed the shutdown checkpoint', async () => {
      await expect(
        promoteStandby(west, { epoch, recordNoReturn, mustReach: fenced, timeoutMs: 500 }),
      ).rejects.toMatchObject({
        code: 'LAG_TOO_LARGE',
      })
      expect(recorded).toBe(0)
      expect(await isPromoted(west)).toBe(false)
    })

    test('promotes the standby idempotently and writes the canary', async () => {
      await pair.standby.query('select pg_wal_replay_resume()')
      const report = await promoteStandby(west, { epoch, recordNoReturn, mustReach: fenced })
      forkLsn = report.forkLsn
      expect(report).toMatchObject({ timeline: 2, previousTimeline: 1, alreadyPromoted: false })
      expect(recorded).toBe(1)
      expect(await ids(pair.standby)).toHaveLength(5000)
      expect(await readCanary(west)).toMatchObject({ epoch, note: 'promoted' })
      const again = await promoteStandby(west, { epoch, recordNoReturn, mustReach: fenced })
      expect(again).toMatchObject({ timeline: 2, forkLsn, alreadyPromoted: true })
      expect(recorded).toBe(1)
      await expect(promoteStandby(west, { epoch: ++epoch, recordNoReturn: isIrreversible })).rejects.toMatchObject({
        code: 'STANDBY_UNHEALTHY',
      })
      expect(await measureLag(east, west)).toMatchObject({ known: false })
    })

    test('does not archive old-timeline segments from the divergence point on if the standby received all WAL', async () => {
      const forked = segmentNameAt(1, parseLsn(forkLsn), 16 * 1024 * 1024)
      await drainArchive(east, push, { arrived: true })
      const old = (await readdir(archive)).filter((name) => /^00000001[0-9A-F]{16}$/.test(name)).sort()
      expect(old.length).toBeGreaterThan(0)
      expect(old.filter((name) => name >= forked)).toEqual([])
      // The segment is pushed if the standby may not have received all WAL by streaming.
      expect(await drainArchive(east, push)).toMatchObject({ reachable: true, segments: [forked], partial: forked })
    })

    test('an abort after the promotion reports that the standby is already promoted', async () => {
      expect(await revokePromotion(west, ++epoch)).toMatchObject({ promoted: true, restarted: false })
      await pair.standby.supervise('stop')
      expect(await isPromoted(west)).toBe(true)
    })
  })
})

describe.each(['in the middle of a segment', 'at the end of a segment'])('WAL that ends %s', (where) => {
  beforeAll(openPair)
  afterAll(closePair)

  test('is drained from a readable pg_wal without losing acknowledged writes', async () => {
    await awaitStreaming(pair.primary)
    const retrieve = await freezeReceiver()
    for (let batch = 0; batch < 5; batch++) {
      if (batch > 2) await pair.primary.query('select pg_switch_wal()')
      await pair.primary.query(`insert into writes select generate_series(${batch * 200 + 1}, ${(batch + 1) * 200})`)
    }
    expect((await measureLag(east, west)).bytes).toBeGreaterThan(16 * 1024 * 1024)
    const whole = where.startsWith('at the end')
    // Every 15 seconds the background writer logs the running transactions, which would begin a new segment.
    const [writer] = await pair.primary.query(
      "select pid from pg_stat_activity where backend_type = 'background writer'",
    )
    process.kill(writer?.['pid'] as number, 'SIGSTOP')
    if (whole) await pair.primary.query('select pg_switch_wal()')
    process.kill((await readPidFile(east))?.pid as number, 'SIGKILL')
    await fenceSite(east, { epoch: 1, mode: 'unplanned', timeoutMs: 5_000 })
    retrieve()
    const drained = await drainArchive(east, push)
    expect(drained).toMatchObject({ reachable: true, timeline: 1, lastRecord: expect.any(String) })
    expect(drained.partial === undefined).toBe(whole)
    const end = await awaitReplayEnd(west, { quietMs: 2_000, mustPass: drained.lastRecord })
    expect(end.reached).toBe(true)
    await promoteStandby(west, { epoch: 1, recordNoReturn: isIrreversible })
    expect(await ids(pair.standby)).toHaveLength(1000)
    expect(await drainArchive(east, push)).toMatchObject({ reachable: true, lastRecord: drained.lastRecord })
  })
})
