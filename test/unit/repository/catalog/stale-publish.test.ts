/**
 * Tests the race between a stale publish attempt and the discard of its run. No interleaving may list a recovery point
 * without data.
 */
import { beforeEach, describe, expect, it } from 'vitest'
import { dataPrefix, manifestKey } from '../../../../src/repository/catalog/layout.ts'
import type { Manifest } from '../../../../src/core/records/schemas.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import { catalogOn, keysIn, manifestOf, putArtifact } from '../../../support/catalog.ts'

const ID = '20251018_214530_manual'
const KEY = manifestKey('orders', ID)
const PARTS = ['database', 'globals']

let store: MemoryStore
let manifest: Manifest
beforeEach(async () => {
  store = createMemoryStore()
  await catalogOn(store).reserveId('orders', 'manual', new Date('2025-10-18T21:45:30Z'))
  manifest = manifestOf('orders', ID, await Promise.all(PARTS.map((part) => putArtifact(store, 'orders', ID, part))))
})
const discard = () => catalogOn(store).discard('orders', ID)

/** Wraps the store so that it pauses before the n-th call and runs `meanwhile`. */
function pauseBeforeCall(step: number, meanwhile: () => Promise<unknown>): { store: Store; calls: () => number } {
  let calls = 0
  const next = async () => {
    if (++calls === step) await meanwhile()
  }
  const slow: Store = {
    ...store,
    async *list(prefix) {
      await next()
      yield* store.list(prefix)
    },
    head: (key) => next().then(() => store.head(key)),
    put: (key, body, options) => next().then(() => store.put(key, body, options)),
    delete: (key) => next().then(() => store.delete(key)),
  }
  return { store: slow, calls: () => calls }
}
/** Runs the discard immediately before the manifest is written, which is the worst case. */
const discardBeforeManifestWrite = (): Store => ({
  ...store,
  put: async (key, body, options) => {
    if (key === KEY) await discard()
    return store.put(key, body, options)
  },
})
async function expectNoPointWithoutData(step: number): Promise<void> {
  const listed = await catalogOn(store).listPoints('orders')
  const data = await keysIn(store, dataPrefix('orders', ID))
  if (listed.length > 0) expect({ step, parts: data.length }).toEqual({ step, parts: PARTS.length })
}

describe('a manifest that is written after its objects were discarded', () => {
  it('is withdrawn immediately, and the attempt fails with the missing objects', async () => {
    await expect(catalogOn(discardBeforeManifestWrite()).publishManifest(manifest)).rejects.toMatchObject({
      code: 'INTEGRITY',
      object: KEY,
      message: expect.stringMatching(/the manifest was deleted: .*database.*no object/),
    })
    expect(await store.head(KEY)).toBeUndefined()
    expect(await catalogOn(store).listPoints('orders')).toEqual([])
  })

  it('is reported as not withdrawn if the store has already locked it', async () => {
    store.locked.add(KEY)
    await expect(catalogOn(discardBeforeManifestWrite()).publishManifest(manifest)).rejects.toMatchObject({
      code: 'INTEGRITY',
      message: expect.stringContaining('could not be deleted'),
      next: expect.stringContaining(`do not restore ${ID}`),
    })
  })

  it('is not written if the attempt learns in time that the run was abandoned', async () => {
    const requireCurrent = async () => {
      throw new Error('given up')
    }
    await expect(catalogOn(store).publishManifest(manifest, { requireCurrent })).rejects.toThrow('given up')
    expect(await store.head(KEY)).toBeUndefined()
  })
})

describe('no recovery point is listed without its data', () => {
  it('if the discard runs before any step of the publish', async () => {
    let reached = 0
    for (let step = 1; reached === step - 1; step++) {
      store = createMemoryStore()
      for (const part of PARTS) await putArtifact(store, 'orders', ID, part)
      const frozen = pauseBeforeCall(step, discard)
      await catalogOn(frozen.store)
        .publishManifest(manifest)
        .catch((error: unknown) => expect(error).toMatchObject({ code: 'INTEGRITY' }))
      if (frozen.calls() >= step) reached = step
      await expectNoPointWithoutData(step)
    }
    expect(reached).toBeGreaterThan(4)
  })

  it('if the publish runs before any step of the discard', async () => {
    let reached = 0
    for (let step = 1; reached === step - 1; step++) {
      store = createMemoryStore()
      await catalogOn(store).reserveId('orders', 'manual', new Date('2025-10-18T21:45:30Z'))
      for (const part of PARTS) await putArtifact(store, 'orders', ID, part)
      const publish = () =>
        catalogOn(store)
          .publishManifest(manifest)
          .catch((error: unknown) => expect(error).toMatchObject({ code: 'INTEGRITY' }))
      const frozen = pauseBeforeCall(step, publish)
      await catalogOn(frozen.store).discard('orders', ID)
      if (frozen.calls() >= step) reached = step
      await expectNoPointWithoutData(step)
    }
    expect(reached).toBeGreaterThan(4)
  })
})

it('a retry does not withdraw the manifest that an earlier attempt of the same run published', async () => {
  await catalogOn(store).publishManifest(manifest)
  await catalogOn(store).publishManifest(manifest)
  expect(await catalogOn(store).listPoints('orders')).toHaveLength(1)
})
