import { beforeEach, describe, expect, it } from 'vitest'
import type { Catalog } from '../../../../src/repository/catalog/catalog.ts'
import { dataPrefix, manifestKey, pointPrefix, reservationKey } from '../../../../src/repository/catalog/layout.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import {
  addPoint,
  cachingCatalogOn,
  catalogOn,
  keysIn,
  manifestOf,
  buildTestVerificationRecord,
  putArtifact,
} from '../../../support/catalog.ts'

const ID = '20251018_214530_manual'
const OTHER = '20251019_214530_manual'
const LATER = new Date('2100-01-01')
const below = (id: string) => keysIn(store, pointPrefix('orders', id))

let store: MemoryStore
let catalog: Catalog
beforeEach(() => {
  store = createMemoryStore()
  catalog = catalogOn(store)
})

async function fullPoint(id: string): Promise<void> {
  const artifacts = [
    await putArtifact(store, 'orders', id, 'database'),
    await putArtifact(store, 'orders', id, 'globals'),
  ]
  const { manifest, digest } = await catalog.publishManifest(manifestOf('orders', id, artifacts))
  await catalog.appendVerification(buildTestVerificationRecord(manifest, digest))
  await catalog.addHold({
    format: 'holdfast/v1',
    type: 'hold',
    source: 'orders',
    id,
    held: false,
    actor: 'ann',
    reason: 'x',
    at: '2026-01-01T00:00:00Z',
  })
}

/** Returns a store that throws at the n-th delete, before it takes effect. */
function dyingAt(step: number): Store {
  let deletes = 0
  return {
    ...store,
    delete: async (key) => {
      if (++deletes === step) throw new Error('killed')
      return store.delete(key)
    },
  }
}

describe('deleting a recovery point', () => {
  it('removes a reservation that the backup could not delete', async () => {
    await fullPoint(ID)
    await store.put(reservationKey('orders', ID), Buffer.from('{}'), { ifAbsent: true })
    await catalog.deletePoint('orders', ID)
    expect(await below(ID)).toEqual([])
  })

  it('removes all of its objects and no others, and is idempotent', async () => {
    await fullPoint(ID)
    await fullPoint(OTHER)
    const removed = await catalog.deletePoint('orders', ID)
    expect(removed.locked).toEqual([])
    expect(removed.deleted[0]).toBe(manifestKey('orders', ID))
    expect(removed.deleted).toHaveLength(5)
    expect(await below(ID)).toEqual([])
    expect(await below(OTHER)).toHaveLength(5)
    expect(await catalog.deletePoint('orders', ID)).toEqual({ deleted: [], locked: [] })
  })

  it('protects the parent of a recovery point whose manifest was unreadable during an earlier listing', async () => {
    await addPoint(store, ID)
    await addPoint(store, OTHER, { parents: [ID] })
    let isMounted = false
    const reader = cachingCatalogOn({ ...store, get: (key) => (isMounted ? store : createMemoryStore()).get(key) })
    expect(await reader.listPoints('orders')).toEqual([])
    isMounted = true
    await expect(reader.deletePoint('orders', ID)).rejects.toMatchObject({ code: 'POINT_PROTECTED' })
  })

  it('never leaves it listed without data if interrupted, and completes on retry', async () => {
    for (let step = 1; step <= 5; step++) {
      store = createMemoryStore()
      catalog = catalogOn(store)
      await fullPoint(ID)
      await expect(catalogOn(dyingAt(step)).deletePoint('orders', ID)).rejects.toThrow('killed')
      const listed = await catalog.listPoints('orders')
      const data = await keysIn(store, dataPrefix('orders', ID))
      expect({ step, listed: listed.length, whole: data.length === 2 }).toEqual({
        step,
        listed: step === 1 ? 1 : 0,
        whole: step <= 2,
      })
      await catalog.deletePoint('orders', ID)
      expect(await below(ID)).toEqual([])
    }
  })

  it('deletes nothing if the manifest is locked, and reports other locked objects', async () => {
    await fullPoint(ID)
    const [data = ''] = await keysIn(store, dataPrefix('orders', ID))
    store.locked.add(manifestKey('orders', ID)).add(data)
    expect(await catalog.deletePoint('orders', ID)).toEqual({ deleted: [], locked: [manifestKey('orders', ID)] })
    expect(await below(ID)).toHaveLength(5)
    store.locked.delete(manifestKey('orders', ID))
    expect(await catalog.deletePoint('orders', ID)).toMatchObject({ locked: [data] })
    expect(await below(ID)).toEqual([data])
    store.locked.clear()
    await catalog.sweepOrphans('orders', { olderThan: LATER, inUse: [] })
    expect(await below(ID)).toEqual([])
  })

  it('is refused while it is held', async () => {
    await addPoint(store, ID)
    await catalog.addHold({
      format: 'holdfast/v1',
      type: 'hold',
      source: 'orders',
      id: ID,
      held: true,
      actor: 'ann',
      reason: 'x',
      at: '2026-01-01T00:00:00Z',
    })
    await expect(catalog.deletePoint('orders', ID)).rejects.toMatchObject({ code: 'POINT_PROTECTED', object: ID })
    expect(await catalog.listPoints()).toHaveLength(1)
  })

  it('does not delete objects that a run is still writing', async () => {
    const id = await catalog.reserveId('orders', 'manual', new Date('2025-10-18T21:45:30Z'))
    await putArtifact(store, 'orders', id)
    await expect(catalog.deletePoint('orders', id)).rejects.toMatchObject({ code: 'NOT_FOUND', object: id })
    expect(await below(id)).toHaveLength(2)
  })
})

describe('discarding', () => {
  it('removes uploads, objects and the reservation of a run that did not publish', async () => {
    const id = await catalog.reserveId('orders', 'manual', new Date('2025-10-18T21:45:30Z'))
    await putArtifact(store, 'orders', id)
    await (await store.startUpload(`${dataPrefix('orders', id)}other.zst.age`)).part(1, Buffer.from('x'))
    await catalog.discard('orders', id)
    expect(await below(id)).toEqual([])
    for await (const pending of store.pendingUploads('')) expect.fail(`left: ${pending.key}`)
  })

  it('does not delete a published recovery point', async () => {
    await fullPoint(ID)
    expect(await catalog.discard('orders', ID)).toEqual({ deleted: [], locked: [] })
    expect(await below(ID)).toHaveLength(5)
  })
})

describe('sweeping orphans', () => {
  const sweep = (inUse: string[] = [], olderThan = LATER) => catalog.sweepOrphans('orders', { olderThan, inUse })

  it('removes objects and incomplete uploads of dead runs, but no recovery points', async () => {
    await fullPoint(OTHER)
    await putArtifact(store, 'orders', ID)
    await store.startUpload(`${dataPrefix('orders', ID)}a.zst.age`)
    await putArtifact(store, 'users', ID)
    const swept = await sweep()
    expect(swept).toMatchObject({
      deleted: [`${dataPrefix('orders', ID)}database.zst.age`],
      abortedUploads: [{ key: `${dataPrefix('orders', ID)}a.zst.age` }],
    })
    expect(await below(OTHER)).toHaveLength(5)
    expect(await keysIn(store, pointPrefix('users', ID))).toHaveLength(1)
  })

  it('skips runs in progress and recent objects', async () => {
    await putArtifact(store, 'orders', ID)
    await store.startUpload(`${dataPrefix('orders', ID)}a.zst.age`)
    const nothing = { deleted: [], locked: [], abortedUploads: [] }
    expect(await sweep([ID])).toEqual(nothing)
    expect(await sweep([], new Date(Date.now() - 60_000))).toEqual(nothing)
  })

  it('skips a recovery point that was published after the listing', async () => {
    const artifact = await putArtifact(store, 'orders', ID)
    const late: Store = {
      ...store,
      head: async (key) => {
        if (key === manifestKey('orders', ID)) await catalog.publishManifest(manifestOf('orders', ID, [artifact]))
        return store.head(key)
      },
    }
    expect(await catalogOn(late).sweepOrphans('orders', { olderThan: LATER, inUse: [] })).toMatchObject({ deleted: [] })
    expect(await catalog.listPoints()).toHaveLength(1)
    expect(await keysIn(store, dataPrefix('orders', ID))).toHaveLength(1)
  })
})

describe('reserving an ID', () => {
  const AT = new Date('2025-10-18T21:45:30Z')
  const reserve = (owner?: string) => catalog.reserveId('orders', 'manual', AT, owner)

  it('gives distinct IDs to runs that start in the same second', async () => {
    const ids = await Promise.all(Array.from({ length: 5 }, () => reserve()))
    expect(ids.sort()).toEqual([ID, ...[2, 3, 4, 5].map((number) => `${ID}_${number}`)])
  })

  it('returns the same ID if the same run retries', async () => {
    expect(await reserve('run-1')).toBe(ID)
    expect(await reserve('run-2')).toBe(`${ID}_2`)
    expect(await reserve('run-1')).toBe(ID)
  })

  it('skips IDs that are published or partially deleted', async () => {
    await addPoint(store, ID)
    await putArtifact(store, 'orders', `${ID}_2`)
    expect(await reserve()).toBe(`${ID}_3`)
    expect(await store.head(reservationKey('orders', ID))).toBeUndefined()
  })

  it('reuses an ID after a discard', async () => {
    await catalog.discard('orders', await reserve())
    expect(await reserve()).toBe(ID)
  })
})

describe('a batch of deletions', () => {
  const IDS = ['20251020_214530_manual', OTHER, ID]
  const addChain = async () => {
    for (const [at, id] of IDS.toReversed().entries())
      await addPoint(store, id, { parents: IDS.toReversed().slice(Math.max(0, at - 1), at) })
  }
  const listCodes = (outcomes: Map<string, object>) =>
    [...outcomes.values()].map((outcome) => ('code' in outcome ? outcome.code : 'deleted'))

  it('deletes a base after its dependents', async () => {
    await addChain()
    expect(listCodes(await catalog.deletePoints('orders', IDS))).toEqual(['deleted', 'deleted', 'deleted'])
    expect(await keysIn(store)).toEqual([])
  })

  it('keeps a recovery point that gets a hold meanwhile, and its base', async () => {
    await addChain()
    const hold = {
      format: 'holdfast/v1',
      type: 'hold',
      source: 'orders',
      id: OTHER,
      held: true,
      actor: 'ann',
      reason: 'x',
    } as const
    const racing: Store = {
      ...store,
      async delete(key) {
        if (key === manifestKey('orders', IDS[0] ?? '')) await catalog.addHold({ ...hold, at: '2026-01-01T00:00:00Z' })
        return store.delete(key)
      },
    }
    expect(listCodes(await catalogOn(racing).deletePoints('orders', IDS))).toEqual([
      'deleted',
      'POINT_PROTECTED',
      'POINT_PROTECTED',
    ])
  })

  it('puts back the whole chain of a backup that is published meanwhile', async () => {
    await addChain()
    const late = '20251021_214530_manual'
    const racing: Store = {
      ...store,
      async delete(key) {
        if (key === manifestKey('orders', OTHER)) await addPoint(store, late, { parents: [OTHER] })
        return store.delete(key)
      },
    }
    expect(listCodes(await catalogOn(racing).deletePoints('orders', IDS))).toEqual([
      'deleted',
      'POINT_PROTECTED',
      'POINT_PROTECTED',
    ])
    expect((await catalog.listPoints('orders')).map(({ id }) => id)).toEqual([ID, OTHER, late])
    expect(await below(ID)).toHaveLength(2)
  })
})
