/** Tests that WAL expiry considers every source that shares the archive, and is skipped while anything is unhealthy. */
import { beforeEach, describe, expect, it } from 'vitest'
import { createRetentionActivities } from '../../../../activities/retention/prune-and-hold-points.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import { logicalSource, physicalSource } from '../../../../src/config/schema.ts'
import type { ArchiveExpiry } from '../../../../src/contract/results.ts'
import type { WalRetentionRequest } from '../../../../src/driver-kit/capabilities.ts'
import type { HealthCheckResult } from '../../../../src/core/records/driver-results.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { inActivity } from '../../../support/activity.ts'
import { addPoint, catalogOn, buildTestVerificationRecord, stranger } from '../../../support/catalog.ts'
import { startTestsAt } from '../../../support/clock.ts'

const OLD = '20250101_120000_full'
const NEWEST = '20250103_120000_full'
startTestsAt(new Date('2025-01-04T12:00:00Z'))
const physical = (stanza: string, pitrWindow: string) =>
  physicalSource.parse({
    driver: 'postgres-physical',
    connection: '${env:UNUSED}',
    repository: 'hot',
    host: 'db1',
    stanza,
    pgbackrestConfig: '/etc/pgbackrest.conf',
    pitrWindow,
  })
const sources = {
  orders: physical('shared', '7d'),
  reports: physical('shared', '30d'),
  other: physical('own', '90d'),
  dumps: logicalSource.parse({ driver: 'postgres-logical', connection: '${env:UNUSED}', repository: 'hot' }),
}
const GONE: ArchiveExpiry = { segments: 3, bytes: 48 }

let store: MemoryStore
let asked: WalRetentionRequest[]
let preflight: () => Promise<{ checks: (HealthCheckResult & { required: boolean })[] }>
beforeEach(async () => {
  store = createMemoryStore()
  asked = []
  preflight = async () => ({
    checks: [{ name: 'archive_timeout', required: false, ok: false, detail: 'archive_timeout is 0' }],
  })
  for (const source of Object.keys(sources)) for (const id of [OLD, NEWEST]) await addPoint(store, id, { source })
})

async function expire(options: { source?: string; prunedIds?: string[] } = {}): Promise<ArchiveExpiry> {
  const expireArchive = async (keeping: WalRetentionRequest) => {
    asked.push(keeping)
    return GONE
  }
  const services = {
    config: { sources, repositories: { hot: {} } },
    catalog: async () => catalogOn(store),
    driver: async () => ({ preflight: () => preflight() }),
    repositoryDriver: async (name: string) => (name === 'dumps' ? {} : { pointInTime: { pruneWal: expireArchive } }),
  } as unknown as Services
  const request = { source: 'orders', prunedIds: [], dryRun: true, ...options }
  return inActivity(() => createRetentionActivities(services).expireArchive(request))
}
async function recordVerification(source: string, id: string, ok: boolean): Promise<void> {
  const catalog = catalogOn(store)
  const { manifest, digest } = await catalog.readManifest(source, id)
  await catalog.appendVerification(
    buildTestVerificationRecord(manifest, digest, {
      depth: 'full',
      ok,
      completedAt: `2026-01-02T03:0${ok ? 5 : 1}:00.000Z`,
    }),
  )
}
const idsOf = (points: WalRetentionRequest['points'] = []) =>
  points.map(({ manifest: { source, id } }) => `${source} ${id}`)

describe('WAL expiry', () => {
  it('uses the recovery points of all sources that share the archive, and the longest window', async () => {
    expect(await expire()).toEqual(GONE)
    expect(asked).toMatchObject([{ window: '30d', dryRun: true, pruned: [] }])
    expect(idsOf(asked[0]?.points).sort()).toEqual(
      ['orders', 'reports'].flatMap((source) => [`${source} ${OLD}`, `${source} ${NEWEST}`]),
    )
  })

  it('excludes the recovery points that a dry run would delete, for this source only', async () => {
    await expire({ prunedIds: [OLD] })
    expect(idsOf(asked[0]?.points).sort()).toEqual([`orders ${NEWEST}`, `reports ${OLD}`, `reports ${NEWEST}`])
    expect(asked[0]?.pruned?.map(({ source, id }) => `${source} ${id}`)).toEqual([`orders ${OLD}`])
  })

  it('expires nothing if the source has no archive', async () => {
    expect(await expire({ source: 'dumps' })).toEqual({ segments: 0, bytes: 0 })
  })

  it('expires nothing while any source that shares the archive has an unresolved failed verification', async () => {
    await recordVerification('reports', OLD, false)
    expect(await expire()).toEqual({
      segments: 0,
      bytes: 0,
      unhealthy: true,
      skipReason: `the verification of ${OLD} failed`,
    })
    await recordVerification('reports', NEWEST, true)
    expect(await expire()).toEqual(GONE)
    expect(asked[0]?.points.filter(({ usable }) => !usable).map(({ manifest }) => manifest.id)).toEqual([OLD])
  })

  it('expires nothing while an untrusted recovery point exists, because it may need the WAL', async () => {
    await addPoint(store, '20250104_120000_full', { source: 'reports' }, catalogOn(store, stranger))
    expect(await expire()).toMatchObject({
      segments: 0,
      unhealthy: true,
      skipReason: expect.stringContaining('reports/20250104_120000_full'),
    })
    expect(asked).toEqual([])
  })

  it('expires nothing if archiving fails or its state cannot be checked', async () => {
    preflight = async () => ({
      checks: [{ name: 'archiver', required: true, ok: false, detail: 'archiving fails now' }],
    })
    expect(await expire()).toMatchObject({ segments: 0, unhealthy: true, skipReason: 'archiving fails now' })
    preflight = async () => {
      throw new Error('connection refused')
    }
    expect(await expire()).toMatchObject({ unhealthy: true, skipReason: expect.stringContaining('connection refused') })
    expect(asked).toEqual([])
  })
})

it('keeps a recovery point that the archive reports as needed for the PITR window, and reports the reason', async () => {
  const asked: unknown[] = []
  const findBases = async (keeping: unknown) => {
    asked.push(keeping)
    return ['20250101-120000F']
  }
  const services = {
    config: { sources, repositories: { hot: {} } },
    catalog: async () => catalogOn(store),
    repositoryDriver: async () => ({ pointInTime: { findBases } }),
  }
  const planned = {
    source: 'orders',
    keep: [],
    delete: [{ id: OLD, reason: 'no rule keeps it', label: '20250101-120000F' }],
  }
  const report = { ...planned, locked: [], held: [], pitrWindow: '7d' }
  const done = await inActivity(() => createRetentionActivities(services as unknown as Services).deletePoints(report))
  expect(done).toMatchObject({
    keep: [{ id: OLD, reasons: ['needed for the 7d point-in-time recovery window'] }],
    delete: [],
    held: [],
  })
  expect(asked).toMatchObject([{ window: '7d' }])
  expect((await catalogOn(store).listPoints('orders')).map(({ id }) => id)).toContain(OLD)
})
