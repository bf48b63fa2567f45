/** Tests timelines, the WAL archive and replication slots across consecutive switches of a failover group. */
import { copyFile, readdir, rename, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import { createPair, type Pair, type PairOptions, type PairSite } from '../../scripts/toolbox/pair.ts'
import { OS_USER, createPostgresDir, createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { listUnarchivedWal, type WalFileToArchive } from '../../src/failover/archive-status.ts'
import { checkSiteArchiver } from '../../src/failover/checks/archiver-and-slots.ts'
import { archiveInheritedWal, drainArchive } from '../../src/failover/promote/drain.ts'
import { raiseEpoch } from '../../src/failover/epoch.ts'
import { fenceSite } from '../../src/failover/fence/fence-site.ts'
import { findDivergence } from '../../src/failover/rebuild/divergence.ts'
import { removeOldDataCopy } from '../../src/failover/rebuild/old-data-dir.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import { listPromotionIntents } from '../../src/failover/promotion-records.ts'
import { awaitStreaming, rejoinAsStandby } from '../../src/failover/rebuild/standby.ts'
import { checkIdleSlots, ensureSlot, measureLag, readSlotFiles } from '../../src/failover/lag-and-slots.ts'
import { rewind } from '../../src/failover/rebuild/rewind.ts'
import { readPidFile } from '../../src/failover/fence/stop-server.ts'
import type { Site } from '../../src/failover/site.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { catchUp, sideOf } from '../support/failback.ts'
import { dropTemplate0, QUIET, siteOf } from '../support/sites.ts'

let work: string
let archive: string
let pair: Pair
let east: Site
let west: Site

async function openPair(options: PairOptions = {}): Promise<void> {
  work = await createAccessibleTempDir('holdfast-again-')
  archive = await createPostgresDir(join(work, 'archive'))
  pair = await createPair({
    // No supervisor restarts a primary that a test has killed.
    restartSeconds: 3600,
    settings: {
      ...QUIET,
      archive_mode: 'on',
      archive_command: archiveCommand('%p', '%f'),
      restore_command: `cp ${archive}/%f %p`,
      wal_level: 'logical',
      wal_retrieve_retry_interval: '200ms',
      ...options.settings,
    },
    ...(options.version && { version: options.version }),
  })
  east = siteOf(pair, pair.primary)
  west = siteOf(pair, pair.standby)
}

async function closePair(): Promise<void> {
  await pair?.destroy()
  await rm(work, { recursive: true, force: true })
}

/**
 * Builds an archive command that behaves like pgBackRest: pushing the same file again succeeds, and pushing different
 * contents under the same name fails. The command is delayed while a file `slow` exists and fails while a file `down`
 * exists.
 */
const archiveCommand = (path: string, name: string) =>
  `test ! -e ${work}/down || exit 1; test ! -e ${work}/slow || sleep 5; if test -e ${archive}/${name}; then cmp -s ${path} ${archive}/${name}; else cp ${path} ${archive}/${name}; fi`
const push = ({ path, name }: WalFileToArchive) =>
  run({ program: 'sh', args: ['-c', archiveCommand(path, name)], user: OS_USER })

/** Runs a planned switch and returns the promotion report. */
async function switchOver(from: Site, to: Site, epoch: number) {
  const mustReach = await fenceSite(from, { epoch, mode: 'planned', timeoutMs: 60_000 })
  const report = await promoteStandby(to, { epoch, recordNoReturn: async () => {}, mustReach })
  await drainArchive(from, push)
  await raiseEpoch(from, epoch)
  await rejoinAsStandby({ site: from, primary: to, epoch })
  await awaitStreaming(to, from, { timeoutMs: 60_000, epoch })
  return report
}

/** Returns the archived segments of a timeline and asserts that they have no gaps. */
async function archived(timeline: number): Promise<string[]> {
  const names = (await readdir(archive))
    .filter((name) => /^[0-9A-F]{24}$/.test(name) && Number(`0x${name.slice(0, 8)}`) === timeline)
    .sort()
  const numbers = names.map((name) => Number(`0x${name.slice(8, 16)}`) * 256 + Number(`0x${name.slice(16)}`))
  expect(numbers).toEqual(numbers.map((_, index) => (numbers[0] ?? 0) + index))
  return names
}

async function fillSegments(place: PairSite, count: number): Promise<void> {
  for (let segment = 0; segment < count; segment++)
    await place.query("select pg_logical_emit_message(false, 'life', 'on'); select pg_switch_wal()")
}

/** Simulates normal operation: fills WAL segments and recycles old ones. */
async function churnWal(place: PairSite): Promise<void> {
  await fillSegments(place, 8)
  await place.query('checkpoint')
  await place.query('checkpoint')
}

/** Switches to a new WAL segment and waits until the finished segment is archived. */
async function switchWalAndAwaitArchive(place: PairSite): Promise<void> {
  const [row] = await place.query(
    "select pg_logical_emit_message(false, 'life', 'on'), pg_walfile_name(pg_switch_wal()) as name",
  )
  const there = async () => (await readdir(archive)).includes(String(row?.['name']))
  await until(there, { timeoutMs: 60_000, label: `${row?.['name']} to be archived` })
}

describe('planned switches', () => {
  beforeAll(() => openPair())
  afterAll(closePair)

  test('switches back immediately, before the new standby has had a restartpoint', async () => {
    const there = await switchOver(east, west, 1)
    expect(there).toMatchObject({ previousTimeline: 1, timeline: 2 })
    expect(await measureLag(west, east)).toMatchObject({ known: true, timeline: 2 })
    expect(await listPromotionIntents(west)).toEqual(['promote-1.json'])
    await pair.standby.query(
      "select pg_create_logical_replication_slot('cdc', 'pgoutput'), pg_create_physical_replication_slot('third', true)",
    )
    expect(await readSlotFiles(west.dataDir)).toEqual([
      { name: 'cdc', kind: 'logical', synced: false },
      { name: pair.slot, kind: 'physical', synced: false },
      { name: 'third', kind: 'physical', synced: false },
    ])
    const back = await switchOver(west, east, 2)
    expect(back).toMatchObject({ previousTimeline: 2, timeline: 3 })
    expect(back.forkLsn).not.toBe(there.forkLsn)
    await churnWal(pair.primary)
    await switchWalAndAwaitArchive(pair.primary)
  })

  test('a demoted site drops its promotion intent file and its logical replication slots', async () => {
    expect(await listPromotionIntents(west)).toEqual([])
    expect(await listPromotionIntents(east)).toEqual(['promote-2.json'])
    expect(await pair.standby.query('select slot_name as name from pg_replication_slots')).toEqual([{ name: 'third' }])
  })

  test('does not wait for a lagging archiver, and archives the remaining segments afterwards', async () => {
    await writeFile(join(work, 'slow'), '')
    await churnWal(pair.primary)
    const mustReach = await fenceSite(east, { epoch: 3, mode: 'planned', timeoutMs: 60_000 })
    expect(mustReach).toMatchObject({ cleanShutdown: true, controlState: 'shut down' })
    await promoteStandby(west, { epoch: 3, recordNoReturn: async () => {}, mustReach })
    await rm(join(work, 'slow'))
    const { segments } = await drainArchive(east, push)
    expect(segments.length, 'finished segments, besides the last one').toBeGreaterThan(1)
    expect((await archived(3)).at(-1)).toBe(segments.at(-1))
  })
})

describe('crashes', () => {
  beforeAll(async () => {
    await openPair()
    await dropTemplate0(pair.primary)
    await catchUp(sideOf(pair, pair.primary), sideOf(pair, pair.standby))
  })
  afterAll(closePair)

  test('a site that crashed and was drained and rewound archives WAL again after it is promoted', async () => {
    await pair.primary.query('create table t (id int)')
    process.kill((await readPidFile(east))?.pid as number, 'SIGKILL')
    await fenceSite(east, { epoch: 1, mode: 'unplanned', timeoutMs: 5_000 })
    await drainArchive(east, push)
    await promoteStandby(west, { epoch: 1, recordNoReturn: async () => {} })
    await churnWal(pair.standby)
    await rewind({ site: east, primary: west, fork: await findDivergence(east, west), epoch: 1 })
    await awaitStreaming(west, east, { timeoutMs: 60_000, epoch: 1 })
    await removeOldDataCopy(east)
    await switchOver(west, east, 2)
    await churnWal(pair.primary)
    await switchWalAndAwaitArchive(pair.primary)
    expect(await checkSiteArchiver(east)).toMatchObject({ ok: true })
  })

  test('the new primary archives the WAL that the lost primary had streamed but not archived', async () => {
    await switchWalAndAwaitArchive(pair.primary)
    await writeFile(join(work, 'down'), '')
    await fillSegments(pair.primary, 3)
    const refused = async () => (await checkSiteArchiver(east)).ok === false
    await until(refused, { timeoutMs: 30_000, label: 'the archiver to fail' })
    const unsent = (await listUnarchivedWal(join(east.dataDir, 'pg_wal'))).filter((name) => name.length === 24)
    expect((await checkSiteArchiver(east)).detail).toContain(String(unsent[0]))
    await catchUp(sideOf(pair, pair.primary), sideOf(pair, pair.standby))
    process.kill((await readPidFile(east))?.pid as number, 'SIGKILL')
    await fenceSite(east, { epoch: 3, mode: 'unplanned', timeoutMs: 5_000 })
    await rename(join(east.dataDir, 'pg_wal'), join(work, 'lost-disk'))
    await promoteStandby(west, { epoch: 3, recordNoReturn: async () => {} })
    await rm(join(work, 'down'))
    const get = async (name: string, into: string) =>
      copyFile(join(archive, name), into).then(
        () => true,
        () => false,
      )
    expect(await archiveInheritedWal(west, { push, get })).toEqual(unsent)
    expect(await archived(3)).toEqual(expect.arrayContaining(unsent))
    expect(await archiveInheritedWal(west, { push, get }), 'again').toEqual([])
  })
})

describe.skipIf(!lookUpProgram('postgres-17'))('with PostgreSQL 17', () => {
  beforeAll(() => openPair({ version: 17, settings: { sync_replication_slots: 'on', hot_standby_feedback: 'on' } }))
  afterAll(closePair)

  test('a synchronized logical slot keeps the position of its consumer across a switch back', async () => {
    await pair.primary.query('create table t (id int)')
    const create = "select pg_create_logical_replication_slot('cdc', 'test_decoding', false, false, true)"
    const consume = async (place: PairSite) =>
      (await place.query("select data from pg_logical_slot_get_changes('cdc', null, null)"))
        .map(({ data }) => String(data))
        .filter((line) => line.includes('public.t: INSERT'))
    await pair.primary.query(create)
    await switchOver(east, west, 1)
    await pair.standby.query(create)
    const carried = (from: PairSite, to: Site) =>
      until(
        async () => {
          await from.query('select pg_log_standby_snapshot()')
          expect(await consume(from)).toEqual([])
          return (await readSlotFiles(to.dataDir)).some(({ name, synced }) => name === 'cdc' && synced)
        },
        { timeoutMs: 90_000, everyMs: 500, label: `the slot to be on ${to.name}` },
      )
    await carried(pair.standby, east)
    await pair.standby.query('insert into t values (1)')
    await switchOver(west, east, 2)
    expect(await consume(pair.primary)).toEqual([expect.stringContaining('id[integer]:1')])
    await carried(pair.primary, west)
  })
})

describe.skipIf(!lookUpProgram('postgres-18'))('with PostgreSQL 18', () => {
  beforeAll(() => openPair({ version: 18 }))
  afterAll(closePair)

  test('reports a slot that was invalidated by idle_timeout, and recreates it for the standby', async () => {
    await pair.standby.supervise('stop')
    await pair.primary.query("alter system set idle_replication_slot_timeout = '1s'")
    await pair.primary.query('select pg_reload_conf()')
    const givenUp = async () => {
      await pair.primary.query('checkpoint')
      return (await checkIdleSlots(east)).detail.includes(`${pair.slot} is lost (idle_timeout)`)
    }
    await until(givenUp, { timeoutMs: 60_000, everyMs: 500, label: 'the slot to be given up' })
    // Otherwise a checkpoint could invalidate the new slot before the standby has started.
    await pair.primary.query('alter system reset idle_replication_slot_timeout')
    await pair.primary.query('select pg_reload_conf()')
    await ensureSlot(east)
    await pair.standby.supervise('start')
    expect(await awaitStreaming(east, west, { timeoutMs: 60_000, epoch: 1 })).toMatchObject({ streaming: true })
  })
})
