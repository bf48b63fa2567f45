/**
 * Tests the selection of a backup's base. The fake driver represents any driver that shares objects: each table is a word that is stored
 * once.
 */
import { afterEach, describe, expect, it, vi } from 'vitest'
import { createBackupActivities } from '../../activities/backup/backup.ts'
import { createPublishActivities } from '../../activities/backup/publish.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { blake3Hex } from '../../src/repository/catalog/signing.ts'
import { logicalSource } from '../../src/config/schema.ts'
import type { PointKind } from '../../src/core/ids.ts'
import type { Manifest } from '../../src/core/records.ts'
import { planRetention } from '../../src/core/retention-policy.ts'
import type { BackupRequest } from '../../src/drivers/job.ts'
import { createMemoryStore } from '../support/memory-store.ts'
import type { ObjectInfo, Store } from '../../src/repository/stores/store.ts'
import { inActivity } from '../support/activity.ts'
import { catalogOn, buildTestVerificationRecord, putArtifact } from '../support/catalog.ts'

const source = 'orders'
const orders = logicalSource.parse({ driver: 'postgres-logical', connection: '${env:UNUSED}', repository: 'hot' })
afterEach(() => void vi.useRealTimers())

async function storeTables(store: Store, tables: string[], { id, base }: BackupRequest) {
  const stored = new Map(base?.artifacts.map((artifact) => [artifact.contentBlake3, artifact]))
  const artifacts = tables.map(async (table) => {
    const contentBlake3 = blake3Hex(Buffer.from(table))
    return stored.get(contentBlake3) ?? { ...(await putArtifact(store, source, id, table)), role: 'archive-data', contentBlake3 }
  })
  const consistency = { time: new Date().toISOString() }
  return { artifacts: await Promise.all(artifacts), consistency, sizeBytes: 100, fileCount: tables.length, warnings: [] }
}

/** Simulates one backup per day. The store adds `info` to the metadata of every object. */
function daily({ incremental = false, info = {} as Partial<ObjectInfo> } = {}) {
  vi.useFakeTimers({ toFake: ['Date'] })
  const memory = createMemoryStore()
  const store: Store = { ...memory, head: (key) => memory.head(key).then((found) => found && { ...found, ...info }) }
  const catalog = catalogOn(store)
  const preflight = vi.fn(async () => ({ versions: {}, checks: [] }))
  const backUp = async (kind: PointKind, tables = ['same']): Promise<Manifest> => {
    vi.setSystemTime(Date.now() + 86_400_000)
    const services = {
      config: { sources: { orders }, repositories: {}, encryption: { recipients: ['age1test'] } },
      store: async () => store,
      catalog: async () => catalog,
      limits: () => ({}),
      driver: async () => ({
        sharesObjects: true,
        isIncremental: incremental,
        preflight,
        backup: (_: unknown, request: BackupRequest) => storeTables(store, tables, request),
      }),
    } as unknown as Services
    const place = { source, kind, versions: {}, id: await catalog.reserveId(source, kind, new Date()) }
    const staged = await inActivity(() => createBackupActivities(services).dump(place))
    await inActivity(() => createPublishActivities(services).publish({ ...place, ...staged, tags: [], workflowId: 'w', runId: 'r' }))
    return (await catalog.readManifest(source, place.id)).manifest
  }
  const failVerification = async (manifest: Manifest) =>
    catalog.appendVerification(
      buildTestVerificationRecord(manifest, (await catalog.readManifest(source, manifest.id)).digest, { ok: false }),
    )
  return { store, catalog, backUp, failVerification, preflight }
}

it('the backup activity does not repeat the preflight that the workflow has already run', async () => {
  const { backUp, preflight } = daily()
  await backUp('scheduled')
  expect(preflight).not.toHaveBeenCalled()
})

describe('a dump', () => {
  it('keeps at most one older dump from being pruned, whichever tables change on which days', async () => {
    const { catalog, backUp } = daily()
    for (let day = 0; day < 20; day++) {
      const tables = [0, 1, 2].map((table) => `${table}-${Math.floor((day + table) / 3)}`)
      await backUp('scheduled', ['same', ...tables])
    }
    expect(planRetention(await catalog.listPoints(source), { keepLast: 1 }, new Date(), { healthy: true }).keep).toHaveLength(2)
  })

  it.each(['pre_restore', 'pre_migration', 'full'] as const)('of kind %s depends on no other recovery point', async (kind) => {
    const { backUp } = daily()
    await backUp('scheduled')
    expect((await backUp(kind)).parents).toEqual([])
  })

  it('never depends on a safety backup, which would then be retained and replicated with it', async () => {
    const { backUp } = daily()
    await backUp('pre_restore')
    expect((await backUp('scheduled')).parents).toEqual([])
  })

  it('does not reuse a locked object, whose lock would expire before its own', async () => {
    const { backUp } = daily({ info: { retainUntil: new Date() } })
    await backUp('scheduled')
    expect((await backUp('scheduled')).parents).toEqual([])
  })
})

describe.each(['scheduled', 'incremental'] as const)('a backup of kind %s stores everything again', (kind) => {
  const incremental = kind === 'incremental'

  it('with a warning if an object of its base is missing', async () => {
    const { store, backUp } = daily({ incremental })
    const key = (await backUp(kind)).artifacts[0]?.key ?? ''
    await store.delete(key)
    const next = await backUp(kind)
    expect(next).toMatchObject({ parents: [], warnings: [expect.stringContaining(key)] })
    expect(await backUp(kind)).toMatchObject({ parents: [next.id], warnings: [] })
  })

  it('if its base would have to be retrieved from archive storage', async () => {
    const { backUp } = daily({ incremental, info: { storageClass: 'DEEP_ARCHIVE' } })
    await backUp(kind)
    expect((await backUp(kind)).parents).toEqual([])
  })

  it.each([0, 1, 2])('if recovery point %i of three that share objects failed verification', async (index) => {
    const { backUp, failVerification } = daily({ incremental })
    const chain = [await backUp(kind), await backUp(kind), await backUp(kind)]
    await failVerification(chain[index] as Manifest)
    const next = await backUp(kind)
    expect([next.parents, (await backUp(kind)).parents]).toEqual([[], [next.id]])
  })
})
