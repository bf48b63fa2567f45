/** Tests that publishing and deleting do not act on a listing or a plan that is no longer valid. */
import { expect, it } from 'vitest'
import { createPublishActivities } from '../../../../activities/backup/publish.ts'
import { createRetentionActivities } from '../../../../activities/retention/prune-and-hold-points.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import { logicalSource } from '../../../../src/config/schema.ts'
import type { Manifest } from '../../../../src/core/records/schemas.ts'
import { writeStagedBackup } from '../../../../src/repository/catalog/pending-backup.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import { inActivity } from '../../../support/activity.ts'
import { addPoint, cachingCatalogOn, catalogOn } from '../../../support/catalog.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'

const source = 'orders'
const ID = '20251018_214530_manual'

function createServices(store: Store, repository = 'hot'): Services {
  const catalog = cachingCatalogOn(store)
  const orders = logicalSource.parse({ driver: 'postgres-logical', connection: '${env:UNUSED}', repository })
  return {
    config: { sources: { orders }, repositories: {}, encryption: { recipients: ['age1'] } },
    store: async () => store,
    catalog: async () => catalog,
    repositoryDriver: async () => ({}),
  } as unknown as Services
}

const createReference = (type: 'full' | 'incremental', dependsOn: string[]): Manifest['reference'] => ({
  engine: 'pgbackrest',
  stanza: 'main',
  repoPath: '/repo',
  label: type,
  type,
  walStart: '1',
  walStop: '2',
  dependsOn,
  manifestDigest: 'a'.repeat(64),
})

it('does not publish a pgBackRest backup whose parent was deleted by another worker during the backup', async () => {
  const store = createMemoryStore()
  const services = createServices(store)
  await addPoint(store, ID, { reference: createReference('full', []) })
  const place = {
    source,
    id: await (await services.catalog('hot')).reserveId(source, 'incremental', new Date()),
    attempt: 1,
  }
  await catalogOn(store).deletePoint(source, ID)
  const time = new Date().toISOString()
  const staged = {
    artifacts: [],
    consistency: { time },
    sizeBytes: 100,
    fileCount: 1,
    warnings: [],
    versions: {},
    startedAt: time,
  }
  const digest = await writeStagedBackup(store, place, {
    ...staged,
    recipients: [],
    reference: createReference('incremental', ['full']),
  })
  const input = { ...place, digest, kind: 'incremental' as const, tags: [], workflowId: 'w', runId: 'r' }
  await expect(inActivity(() => createPublishActivities(services).publish(input))).rejects.toThrow(
    'which has no recovery point',
  )
})

it('does not apply a retention plan after the source has moved to another repository', async () => {
  const plan = await createRetentionActivities(createServices(createMemoryStore())).planRetention({ source })
  const replica = createMemoryStore()
  await addPoint(replica, ID)
  const { deletePoints } = createRetentionActivities(createServices(replica, 'dr'))
  const deletion = inActivity(() => deletePoints({ ...plan, delete: [{ id: ID, reason: 'old' }] }))
  await expect(deletion).rejects.toMatchObject({ code: 'CONFIG_INVALID' })
  expect(await catalogOn(replica).listPoints(source)).toHaveLength(1)
})

it('does not delete WAL or move recovery points after the source has moved to another repository', async () => {
  const { deleteWal, expireArchive, movePoints } = createRetentionActivities(createServices(createMemoryStore(), 'dr'))
  const plan = { source, ownRepository: 'hot' }
  const steps: (() => Promise<unknown>)[] = [
    () => deleteWal({ ...plan, archive: 'wal', keep: '1d', last: '1' }),
    () => expireArchive({ ...plan, prunedIds: [ID], dryRun: false }),
    () => movePoints({ ...plan, transitions: [] }),
  ]
  for (const step of steps) await expect(inActivity(step)).rejects.toThrow('its repository is no longer hot')
})
