/** A source with the real publish and retention activities, an in-memory repository and a simulated clock. */
import { onTestFinished, vi } from 'vitest'
import { createPointSelectionActivities, type PointQuery } from '../../activities/restore/resolve-point.ts'
import { createPublishActivities } from '../../activities/backup/publish.ts'
import { createRetentionActivities } from '../../activities/retention/prune-and-hold-points.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { type StagedBackup, writeStagedBackup } from '../../src/repository/catalog/pending-backup.ts'
import { logicalSource } from '../../src/config/schema.ts'
import type { PointKind } from '../../src/core/points/ids.ts'
import { computeSourceStatus } from '../../src/monitoring/status/recovery-objectives.ts'
import { createMemoryStore } from './memory-store.ts'
import { inActivity } from './activity.ts'
import { cachingCatalogOn, buildTestVerificationRecord, putArtifact } from './catalog.ts'

export const source = 'orders'

export interface BackupOptions extends Partial<StagedBackup> {
  kind?: PointKind
  hoursLater?: number
  passes?: boolean
}

export function openRepository(settings: object = {}) {
  // Retention depends on the calendar day, so the clock starts at midnight.
  vi.useFakeTimers({ toFake: ['Date'], now: new Date().setUTCHours(0, 0, 0, 0) })
  onTestFinished(() => void vi.useRealTimers())
  const store = createMemoryStore()
  const catalog = cachingCatalogOn(store)
  const base = {
    driver: 'postgres-logical',
    connection: '${env:UNUSED}',
    repository: 'hot',
    retention: { keepLast: 2 },
  }
  const services = {
    config: {
      sources: { orders: logicalSource.parse({ ...base, ...settings }) },
      repositories: {},
      encryption: { recipients: ['age1'] },
    },
    store: async () => store,
    catalog: async () => catalog,
    repositoryDriver: async () => ({}),
  } as unknown as Services
  const retention = createRetentionActivities(services)
  const points = () => catalog.listPoints(source)
  const request = (id: string) => ({
    source,
    id,
    held: false,
    actor: 'ana',
    reason: 'intended',
    at: new Date().toISOString(),
  })

  /** Publishes, verifies and prunes, as the backup workflow does. */
  async function backUp(
    keys: number,
    { kind = 'manual', hoursLater = 1, passes = true, ...captured }: BackupOptions = {},
  ) {
    vi.setSystemTime(Date.now() + hoursLater * 3_600_000)
    const time = new Date().toISOString()
    const place = { source, id: await catalog.reserveId(source, kind, new Date()), attempt: 1 }
    const artifacts = [await putArtifact(store, source, place.id)]
    const staged = {
      artifacts,
      consistency: { time },
      counts: { keys },
      sizeBytes: 100,
      fileCount: 1,
      warnings: [],
      versions: {},
    }
    const digest = await writeStagedBackup(store, place, {
      ...staged,
      startedAt: time,
      recipients: ['age1'],
      ...captured,
    })
    const input = { ...place, digest, kind, tags: [], description: 'by hand', workflowId: 'w', runId: 'r' }
    await inActivity(() => createPublishActivities(services).publish(input))
    const published = await catalog.readManifest(source, place.id)
    await catalog.appendVerification(
      buildTestVerificationRecord(published.manifest, published.digest, {
        depth: 'full',
        ok: passes,
        completedAt: time,
      }),
    )
    await inActivity(async () => retention.deletePoints(await retention.planRetention({ source })))
    return place.id
  }
  return {
    backUp,
    services,
    points,
    retention,
    request,
    accept: (id: string) => retention.holdPoint({ ...request(id), acceptShrink: true }),
    latest: (query: Partial<PointQuery> = {}) =>
      inActivity(() =>
        createPointSelectionActivities(services).resolvePoint({
          source,
          recoveryPoint: 'latest',
          usable: true,
          ...query,
        }),
      ),
    ids: async () => (await points()).map(({ id }) => id),
    held: async () => (await points()).filter(({ held }) => held).map(({ id }) => id),
    shrink: async () => computeSourceStatus(source, await points()).shrink,
  }
}
