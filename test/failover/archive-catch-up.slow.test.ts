/** Tests the catch-up of a standby from a streamed archive, and the replicas behind that standby. */
import { open, readFile, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { beforeEach, expect, onTestFinished, test } from 'vitest'
import { createPair, type Pair, type PairSite } from '../../scripts/toolbox/pair.ts'
import type { Cluster } from '../../scripts/toolbox/postgres.ts'
import { createReplica } from '../../scripts/toolbox/replica.ts'
import { DEFAULT_SEGMENT_BYTES } from '../../src/core/wal/lsns.ts'
import type { ArchiveReader } from '../../src/driver-kit/capabilities.ts'
import { catchUpFromArchive } from '../../src/failover/promote/archived-wal.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import { awaitReplicas, checkPromotedReplicas, listReplicas } from '../../src/failover/promote/replicas.ts'
import type { Site } from '../../src/failover/site.ts'
import { QUIET, siteOf } from '../support/sites.ts'

const POLL = { timeout: 30_000 }

let pair: Pair
let west: Site
let replica: Cluster
beforeEach(async () => {
  pair = await createPair({ settings: QUIET })
  west = siteOf(pair, pair.standby)
  replica = await createReplica(pair.standby, 'reports')
  return async () => {
    await replica.destroy()
    await pair.destroy()
  }
})

const walPath = ({ config }: PairSite, segment: string) => join(config.dataDir, 'pg_wal', segment)
const countRows = async (server: Pick<Cluster, 'query'>) =>
  (await server.query('select count(*)::int from writes').catch(() => []))[0]?.['count']

/** Commits 300 rows, and returns the end of the primary's WAL. */
async function insertRows() {
  const [end] = await pair.primary.query(`insert into writes select generate_series(1, 300); commit;
    select file_name as wal, file_offset as "endOffset" from pg_walfile_name_offset(pg_current_wal_flush_lsn())`)
  return end as { wal: string; endOffset: number }
}

/** Gives all servers 300 rows, and then cuts the standby off. Returns the end of its WAL. */
async function cutStandbyOff() {
  await pair.primary.query('create table writes (id int)')
  const end = await insertRows()
  await expect.poll(() => countRows(replica), POLL).toBe(300)
  await pair.standby.query(`alter system set primary_conninfo = 'host=127.0.0.9 port=1'`)
  await pair.standby.query('select pg_reload_conf()')
  await expect.poll(() => pair.standby.query('select from pg_stat_wal_receiver'), POLL).toEqual([])
  return end
}

// Replaces a streamed archive with the primary's pg_wal, so that a test can choose the byte at which it ends.
function openArchive(...segments: { wal: string; endOffset?: number }[]): ArchiveReader {
  const stored = segments.map((segment) => ({ ...segment, storedAt: new Date().toISOString() }))
  return {
    list: async () => ({ segmentBytes: DEFAULT_SEGMENT_BYTES, segments: stored, histories: {} }),
    has: async () => false,
    async fetch(name, to) {
      const { endOffset = DEFAULT_SEGMENT_BYTES } = segments.find(({ wal }) => wal === name) ?? {}
      await writeFile(to, (await readFile(walPath(pair.primary, name))).fill(0, endOffset))
      return true
    },
  }
}

async function expectRowsAfterPromotion(count: number): Promise<void> {
  await promoteStandby(west, { epoch: 1, recordNoReturn: async () => {} })
  await pair.standby.query('insert into writes values (0)')
  expect(await countRows(pair.standby)).toBe(count + 1)
  await expect.poll(() => countRows(replica), POLL).toBe(count + 1)
}

test('a replica of the standby gets the fetched WAL, and follows the promotion', async () => {
  const { wal } = await cutStandbyOff()
  await insertRows()
  await pair.primary.query('select pg_switch_wal()')
  const archive = openArchive({ wal }, await insertRows())
  await pair.primary.supervise('stop')
  const { ino } = await stat(walPath(pair.standby, wal))

  expect(await catchUpFromArchive(west, archive)).toMatchObject({ problem: undefined })
  await expectRowsAfterPromotion(900)
  expect(await stat(walPath(pair.standby, wal))).toMatchObject({ ino, size: DEFAULT_SEGMENT_BYTES })
})

test('a catch-up that ended inside a record leaves the own WAL intact, and can be repeated', async () => {
  const own = await cutStandbyOff()
  const end = await insertRows()
  await pair.primary.supervise('stop')
  const readOwn = async () => (await readFile(walPath(pair.standby, own.wal))).subarray(0, own.endOffset)
  const before = await readOwn()

  // A killed process leaves the same state: only the first of the new bytes are written.
  await catchUpFromArchive(west, openArchive({ ...end, endOffset: end.endOffset - 1_001 }))
  expect((await readOwn()).equals(before)).toBe(true)
  expect(await countRows(pair.standby)).toBe(300)

  expect(await catchUpFromArchive(west, openArchive(end))).toMatchObject({ problem: undefined })
  await expectRowsAfterPromotion(600)
})

test('changes nothing if the archive has different WAL than the standby', async () => {
  const own = await cutStandbyOff()
  const end = await insertRows()
  await pair.primary.supervise('stop')
  const file = await open(walPath(pair.primary, own.wal), 'r+')
  await file.write('different', own.endOffset - 100).finally(() => file.close())
  const before = await readFile(walPath(pair.standby, own.wal))

  const { problem } = await catchUpFromArchive(west, openArchive(end))
  expect(problem).toContain('different WAL')
  expect((await readFile(walPath(pair.standby, own.wal))).equals(before)).toBe(true)
})

async function promoteWithReplicas() {
  const replicas = await listReplicas(west)
  const { timeline, forkLsn } = await promoteStandby(west, { epoch: 1, recordNoReturn: async () => {} })
  return { timeline, forkLsn, replicas }
}

test('the check fails until every replica has replayed the promotion, even if two have the same name', async () => {
  const twin = await createReplica(pair.standby, 'reports')
  onTestFinished(() => twin.destroy())
  await expect.poll(() => listReplicas(west), POLL).toHaveLength(2)
  await twin.query('select pg_wal_replay_pause()')
  await pair.primary.query('create table writes (id int)')
  await expect.poll(() => countRows(replica), POLL).toBe(0)
  const promoted = await promoteWithReplicas()
  const listStates = async () => (await awaitReplicas(west, promoted, 1_000)).map(({ state }) => state)
  const check = () => checkPromotedReplicas(west, promoted.timeline)

  await expect.poll(listStates, POLL).toEqual(['following', 'behind'])
  expect(await check()).toMatchObject({ ok: false, blocking: false, detail: expect.stringContaining('old data') })
  await twin.stop()
  await expect.poll(listStates, POLL).toEqual(['following', 'disconnected'])
  expect(await check()).toMatchObject({ ok: false })
  expect(await checkPromotedReplicas(west, promoted.timeline + 1)).toBeUndefined()

  await twin.start()
  await expect.poll(check, POLL).toMatchObject({ ok: true })

  // A replica that has followed may be retired.
  await twin.stop()
  await expect.poll(check, POLL).toMatchObject({ ok: true, isAdvice: true })
})

test('the state of a replica is unknown to a role without pg_read_all_stats', async () => {
  const promoted = await promoteWithReplicas()
  expect(await awaitReplicas(west, promoted, 60_000)).toMatchObject([{ name: 'reports', state: 'following' }])
  const unprivileged = { ...west, database: { ...west.database, user: 'repl' } }
  expect(
    await awaitReplicas(unprivileged, { ...promoted, replicas: await listReplicas(unprivileged) }, 60_000),
  ).toMatchObject([{ state: 'unknown', reason: expect.stringContaining('pg_read_all_stats') }])
})
