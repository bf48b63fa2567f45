import { beforeEach, expect, it } from 'vitest'
import type { Catalog } from '../../../../src/repository/catalog/catalog.ts'
import { dataPrefix, manifestKey, pointPrefix, reservationKey } from '../../../../src/repository/catalog/layout.ts'
import { writeStagedBackup } from '../../../../src/repository/catalog/pending-backup.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { catalogOn, keysIn, manifestOf, buildTestVerificationRecord, putArtifact } from '../../../support/catalog.ts'

const AT = new Date('2025-10-18T21:45:30Z')
const ID = '20251018_214530_manual'
const below = () => keysIn(store, pointPrefix('orders', ID))
const uploads = async () => {
  const found: string[] = []
  for await (const { key } of store.pendingUploads(pointPrefix('orders', ID))) found.push(key)
  return found
}

let store: MemoryStore
let catalog: Catalog
beforeEach(async () => {
  store = createMemoryStore()
  catalog = catalogOn(store)
  await catalog.reserveId('orders', 'manual', AT, 'run')
})

/** Writes everything that an attempt can leave behind: an object, an incomplete upload and a staged backup record. */
async function writeAttemptLeftovers(attempt: number): Promise<void> {
  const key = `${dataPrefix('orders', ID)}database.${attempt}.zst.age`
  await store.put(key, Buffer.from('of another try'), { ifAbsent: false })
  await store.startUpload(`${key}.more`)
  await writeStagedBackup(store, { source: 'orders', id: ID, attempt }, { artifacts: [] } as never)
}

async function publish(): Promise<string[]> {
  const artifact = await putArtifact(store, 'orders', ID)
  const { manifest, digest } = await catalog.publishManifest(manifestOf('orders', ID, [artifact]))
  const verification = await catalog.appendVerification(buildTestVerificationRecord(manifest, digest))
  return [artifact.key, manifestKey('orders', ID), verification].sort()
}

it('keeps only the manifest, its artifacts and the annotations of a published recovery point', async () => {
  await writeAttemptLeftovers(2)
  const whole = await publish()
  await catalog.deleteAttemptLeftovers('orders', ID)
  expect(await below()).toEqual(whole)
  expect(await uploads()).toEqual([])
})

it('removes objects that a stale attempt wrote after the run was published', async () => {
  const whole = await publish()
  await catalog.deleteAttemptLeftovers('orders', ID)
  await writeAttemptLeftovers(1)
  await catalog.deleteAttemptLeftovers('orders', ID)
  expect(await below()).toEqual(whole)
  expect(await uploads()).toEqual([])
})

it('removes objects that a stale attempt wrote after the run was discarded', async () => {
  await catalog.discard('orders', ID)
  await writeAttemptLeftovers(1)
  await catalog.deleteAttemptLeftovers('orders', ID)
  expect(await below()).toEqual([])
  expect(await uploads()).toEqual([])
})

it('does not remove anything of a run in progress', async () => {
  await writeAttemptLeftovers(1)
  const before = await below()
  expect(await catalog.deleteAttemptLeftovers('orders', ID)).toEqual({ deleted: [], locked: [] })
  expect(await below()).toEqual(before)
  expect(before).toContain(reservationKey('orders', ID))
  expect(await uploads()).toHaveLength(1)
})
