/**
 * Tests the pruning of WAL that an engine archives. Only planned segments are deleted, and the recovery points of every
 * source that uses the archive are considered.
 */
import { beforeEach, describe, expect, it } from 'vitest'
import { createRetentionActivities } from '../../../../activities/retention/prune-and-hold-points.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import { manifestKey } from '../../../../src/repository/catalog/layout.ts'
import { configSchema } from '../../../../src/config/schema.ts'
import { driver } from '../../../../src/drivers/raft-cluster/driver.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { listWalFiles } from '../../../../src/repository/wal/list.ts'
import { parseWalName, walFilePrefix, walRecordKey } from '../../../../src/repository/wal/layout.ts'
import { openTestSource } from '../../../conformance/driver.ts'
import { inActivity } from '../../../support/activity.ts'
import {
  addPoint,
  catalogOn,
  buildTestVerificationRecord,
  signer,
  stranger,
  SIGNING,
} from '../../../support/catalog.ts'
import { pagesSource } from '../../../support/pages.ts'
import type { WalPruneReport } from '../../../../src/core/wal/wal-retention.ts'
import { formatPointId } from '../../../../src/core/points/ids.ts'

const DAY = 86_400_000
const OLD = formatPointId(new Date(Date.now() - 7_200_000), 'full')
const NEWEST = formatPointId(new Date(Date.now() - 3_600_000), 'full')
const config = configSchema.parse({
  repositories: { hot: { type: 'folder', path: '/srv/hot' }, logs: { type: 'folder', path: '/srv/logs' } },
  encryption: { recipients: ['age1x'], check: false },
  signing: { keyId: 'k', publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } },
  archives: {
    'pages-1': { repository: 'logs', keepWithin: '30d' },
    'pages-2': { repository: 'logs', keepWithin: '30d' },
    forever: { repository: 'logs' },
  },
  sources: {
    pages: pagesSource({ archive: 'pages-2', previousArchives: ['pages-1'] }),
    kept: pagesSource({ archive: 'forever' }),
    reader: pagesSource({ archive: 'pages-1' }),
  },
})
const point = (id: string, archive: string, index: number, more: object = {}, by = signer) =>
  addPoint(
    points,
    id,
    { source: 'pages', inventory: { wal: { archive }, snapshot: { index } }, ...more },
    catalogOn(points, by),
  )

let points: MemoryStore
let log: MemoryStore
/** The current time as seen by the WAL store. */
let now: Date
let preflight: () => Promise<{ checks: object[] }>
beforeEach(() => {
  points = createMemoryStore()
  log = createMemoryStore({ now: () => now })
  preflight = async () => ({ checks: [] })
})

/** Archives one segment of ten entries per day, the last one today. */
async function ship(archive: string, segments: number): Promise<void> {
  for (let n = 0; n < segments; n += 1) {
    now = new Date(Date.now() - (segments - 1 - n) * DAY)
    const name = parseWalName(`${String(n * 10 + 1).padStart(6, '0')}-${String(n * 10 + 10).padStart(6, '0')}.wal`)
    for (const key of [`${walFilePrefix(archive, name)}try.zst.age`, walRecordKey(archive, name)])
      await log.put(key, Buffer.from(key), { ifAbsent: true })
  }
}
const services = {
  config,
  store: async (name: string) => (name === 'logs' ? log : points),
  catalog: async () => catalogOn(points),
  driver: async () => ({ preflight: () => preflight() }),
  repositoryDriver: async (name: string) => openTestSource(driver, config.sources[name] as never, { source: name }),
} as unknown as Services
const activities = createRetentionActivities(services)
const request = (archive: string) => ({ source: 'pages', archive, keep: '30d' })
const plan = (archive = 'pages-2', prunedIds: string[] = []): Promise<WalPruneReport> =>
  inActivity(() => activities.planWalPruning({ ...request(archive), prunedIds }))
const removeThrough = (last: string, archive = 'pages-2') =>
  inActivity(() => activities.deleteWal({ ...request(archive), last }))
const entries = async (archive = 'pages-2') =>
  (await listWalFiles({ archive, store: log })).files.map(({ name }) => Number(name.slice(0, 6)))

describe('pruning the WAL of a source', () => {
  it('covers the current and earlier archives if they have a keep setting', async () => {
    const planned = async (name: string) => (await activities.planRetention({ source: name })).walRetention
    expect(await planned('pages')).toEqual(['pages-2', 'pages-1'].map((archive) => ({ archive, keep: '30d' })))
    expect(await planned('kept')).toBeUndefined()
  })

  it('deletes segments that are older than keep and not needed, and planning alone deletes nothing', async () => {
    await ship('pages-2', 40)
    await point(NEWEST, 'pages-2', 385)
    const planned = await plan()
    // The segment from 30 days ago is included, because the plan is made slightly after it was written.
    expect(planned).toMatchObject({
      archive: 'pages-2',
      keep: '30d',
      segments: 10,
      first: '000001-000010.wal',
      last: '000091-000100.wal',
    })
    expect(planned.bytes).toBeGreaterThan(0)
    expect(planned.skipReason ?? planned.needed).toBeUndefined()
    expect(await entries()).toHaveLength(40)
    expect(await removeThrough(String(planned.last))).toEqual({})
    expect((await entries())[0]).toBe(101)
    expect(await entries()).toHaveLength(30)
    // Repeat the call, as a retry after a lost response would.
    expect(await removeThrough(String(planned.last))).toEqual({})
    expect(await plan()).toMatchObject({ segments: 0 })
    expect(await entries()).toHaveLength(30)
  })

  it('keeps all segments from the oldest recovery point on, and names that recovery point', async () => {
    await ship('pages-2', 40)
    await point(OLD, 'pages-2', 35)
    await point(NEWEST, 'pages-2', 385)
    expect(await plan()).toMatchObject({ segments: 3, last: '000021-000030.wal', needed: { segments: 7, by: OLD } })
    // A dry run excludes the recovery points that it would delete.
    expect(await plan('pages-2', [OLD])).toMatchObject({ segments: 10 })
    await expect(removeThrough('000091-000100.wal')).rejects.toMatchObject({ code: 'POINT_PROTECTED' })
    expect(await entries()).toHaveLength(40)
  })

  it('deletes only the planned segments, even if more have expired', async () => {
    await ship('pages-2', 40)
    await point(NEWEST, 'pages-2', 385)
    await removeThrough('000021-000030.wal')
    expect((await entries())[0]).toBe(31)
  })

  it('keeps the current archive while no recovery point uses it, but prunes an earlier archive by age', async () => {
    for (const archive of ['pages-1', 'pages-2']) await ship(archive, 40)
    expect(await plan('pages-2')).toMatchObject({ segments: 0, skipReason: 'no recovery point uses it yet' })
    expect(await plan('pages-1')).toMatchObject({ segments: 10 })
    await point(OLD, 'pages-1', 15)
    expect(await plan('pages-1')).toMatchObject({ segments: 1, needed: { by: OLD } })
  })

  it('keeps segments that a recovery point of another source needs', async () => {
    await ship('pages-1', 40)
    await point(OLD, 'pages-1', 25, { source: 'reader' })
    expect(await plan('pages-1')).toMatchObject({ segments: 2, needed: { by: OLD } })
  })

  it('keeps segments for recovery points whose source was renamed or no longer uses the archive', async () => {
    await ship('pages-1', 40)
    await point('20250102_120000_full', 'pages-1', 65, { source: 'kept', driver: 'raft-cluster' })
    expect(await plan('pages-1')).toMatchObject({ segments: 6, needed: { segments: 4, by: '20250102_120000_full' } })
    await point(OLD, 'pages-1', 25, { source: 'pages-of-old', driver: 'raft-cluster' })
    expect(await plan('pages-1')).toMatchObject({ segments: 2, needed: { segments: 8, by: OLD } })
    await expect(removeThrough('000051-000060.wal', 'pages-1')).rejects.toMatchObject({ code: 'POINT_PROTECTED' })
    // A removed source is never verified again, so its failed verification must not block pruning.
    const catalog = catalogOn(points)
    const { manifest, digest } = await catalog.readManifest('pages-of-old', OLD)
    await catalog.appendVerification(buildTestVerificationRecord(manifest, digest, { ok: false }))
    expect(await plan('pages-1')).toMatchObject({ segments: 2 })
    await catalog.deletePoint('pages-of-old', OLD)
    expect(await plan('pages-1')).toMatchObject({ segments: 6 })
  })

  it('ignores recovery points of another engine, but deletes nothing if an unconfigured source has an untrusted one', async () => {
    await ship('pages-1', 40)
    await point(OLD, 'pages-1', 25, { source: 'pages-of-old', driver: 'postgres-logical' })
    expect(await plan('pages-1')).toMatchObject({ segments: 10 })
    await point(OLD, 'pages-1', 25, { source: 'shop' }, stranger)
    expect(await plan('pages-1')).toMatchObject({
      segments: 0,
      unhealthy: true,
      skipReason: expect.stringContaining(`shop/${OLD}/manifest.json`),
    })
  })

  it('deletes nothing if the source cannot be checked or has an unresolved failed verification', async () => {
    await ship('pages-2', 40)
    await point(NEWEST, 'pages-2', 385)
    preflight = async () => {
      throw new Error('connection refused')
    }
    expect(await plan()).toMatchObject({
      segments: 0,
      unhealthy: true,
      skipReason: expect.stringContaining('connection refused'),
    })
    preflight = async () => ({ checks: [] })
    const catalog = catalogOn(points)
    const { manifest, digest } = await catalog.readManifest('pages', NEWEST)
    await catalog.appendVerification(buildTestVerificationRecord(manifest, digest, { ok: false }))
    expect(await plan()).toEqual({
      ...request('pages-2'),
      source: undefined,
      segments: 0,
      bytes: 0,
      unhealthy: true,
      skipReason: `the verification of ${NEWEST} failed`,
    })
  })

  it('deletes nothing while an untrusted recovery point exists, because it may need the WAL', async () => {
    await ship('pages-2', 40)
    await point(NEWEST, 'pages-2', 385)
    const planted = await point(OLD, 'pages-2', 35, {}, stranger)
    expect(await plan()).toMatchObject({
      segments: 0,
      unhealthy: true,
      skipReason: expect.stringContaining(`${OLD}/manifest.json`),
    })
    await points.delete(manifestKey('pages', planted.id))
    expect(await plan()).toMatchObject({ segments: 10 })
  })

  it('stops at a locked segment and reports it', async () => {
    await ship('pages-2', 40)
    await point(NEWEST, 'pages-2', 385)
    log.locked.add(walRecordKey('pages-2', parseWalName('000021-000030.wal')))
    expect(await removeThrough('000091-000100.wal')).toEqual({ locked: '000021-000030.wal' })
    expect((await entries())[0]).toBe(21)
  })

  it('fails and deletes nothing if the store denies deletion', async () => {
    await ship('pages-2', 40)
    await point(NEWEST, 'pages-2', 385)
    const denied = { ...log, delete: async () => Promise.reject(new Error('access denied')) }
    const refusing = createRetentionActivities({ ...services, store: async () => denied } as unknown as Services)
    const { last } = await plan()
    await expect(inActivity(() => refusing.deleteWal({ ...request('pages-2'), last: String(last) }))).rejects.toThrow(
      'access denied',
    )
    expect(await entries()).toHaveLength(40)
  })
})
