import { beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { canonicalBytes } from '../../../../src/repository/catalog/signing.ts'
import { type Catalog, createCatalog } from '../../../../src/repository/catalog/catalog.ts'
import { indexPrefix, manifestKey } from '../../../../src/repository/catalog/layout.ts'
import { createCatalogCache } from '../../../../src/repository/catalog/memory-cache.ts'
import { formatPointId } from '../../../../src/core/points/ids.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { readObject } from '../../../../src/repository/stores/store.ts'
import {
  addPoint,
  catalogOn,
  keysIn,
  manifestOf,
  buildTestVerificationRecord,
  signer,
  stranger,
  verifier,
} from '../../../support/catalog.ts'
import { createFaultyStore, type FaultyStore } from '../../../support/faulty.ts'

const idOf = (number: number) => formatPointId(new Date(Date.UTC(2025, 0, 1) + number * 60_000), 'scheduled')
const MANY = 40

let store: MemoryStore
let counted: FaultyStore
let catalog: Catalog
beforeEach(() => {
  store = createMemoryStore()
  counted = createFaultyStore(store)
  catalog = catalogOn(counted)
})
const fill = async (count: number, from = 0) => {
  for (let number = from; number < from + count; number++) await addPoint(store, idOf(number))
}
/** Counts the store calls that a listing makes. */
const cost = async (list: () => Promise<unknown>) => {
  const before = { ...counted.calls }
  await list()
  return {
    get: counted.calls.get - before.get,
    list: counted.calls.list - before.list,
    head: counted.calls.head - before.head,
    put: counted.calls.put - before.put,
  }
}

describe('ten thousand recovery points', () => {
  const big = createMemoryStore()
  beforeAll(async () => {
    for (let number = 0; number < 10_000; number++) {
      const id = idOf(number)
      await big.put(manifestKey('orders', id), canonicalBytes(signer.sign(manifestOf('orders', id, []))), {
        ifAbsent: true,
      })
    }
    await catalogOn(big).rebuildIndex()
  })

  it('are listed with two list requests and one read', async () => {
    counted = createFaultyStore(big)
    let points: { id: string }[] = []
    expect(
      await cost(async () => {
        points = await catalogOn(counted).listPoints()
      }),
    ).toEqual({ get: 1, list: 2, head: 0, put: 0 })
    expect(points).toHaveLength(10_000)
    expect(points.at(-1)?.id).toBe(idOf(9_999))
    expect(await cost(() => catalogOn(counted).listPoints('orders'))).toEqual({ get: 1, list: 2, head: 0, put: 0 })
  })
})

describe('the catalog index', () => {
  it('is written by a listing once enough recovery points are unindexed, so the next listing needs one read', async () => {
    await fill(MANY)
    const first = await catalog.listPoints()
    expect(await keysIn(store, indexPrefix)).toHaveLength(1)
    expect(await cost(() => catalog.listPoints())).toMatchObject({ get: 1 })
    expect(await catalog.listPoints()).toEqual(first)
  })

  it('gives the same listing after it is rebuilt from scratch', async () => {
    await fill(MANY)
    const { digest, manifest } = await catalog.readManifest('orders', idOf(3))
    await catalog.appendVerification(buildTestVerificationRecord(manifest, digest))
    await addPoint(store, idOf(3), { source: 'users' })
    const before = await catalog.listPoints()
    await catalog.listPoints('users')
    for (const key of await keysIn(store, indexPrefix)) await store.delete(key)
    expect((await catalog.rebuildIndex()).points).toEqual(before)
    expect(await catalog.listPoints()).toEqual(before)
    expect(before).toHaveLength(MANY + 1)
    expect(before.filter(({ verified }) => verified).map(({ id }) => id)).toEqual([idOf(3)])
  })

  it('does not hide later changes: new and deleted recovery points, verifications and holds', async () => {
    await fill(MANY)
    await catalog.rebuildIndex()
    await addPoint(store, idOf(100))
    await catalog.deletePoint('orders', idOf(0))
    const { digest, manifest } = await catalog.readManifest('orders', idOf(1))
    await catalog.appendVerification(buildTestVerificationRecord(manifest, digest))
    await catalog.addHold({
      format: 'holdfast/v1',
      type: 'hold',
      source: 'orders',
      id: idOf(2),
      held: true,
      actor: 'ann',
      reason: 'x',
      at: '2026-01-01T00:00:00Z',
    })
    const points = await catalog.listPoints()
    expect(points).toHaveLength(MANY)
    expect(points[0]).toMatchObject({ id: idOf(1), verified: true })
    expect(points[1]).toMatchObject({ id: idOf(2), held: true })
    expect(points.at(-1)).toMatchObject({ id: idOf(100) })
    expect(await cost(() => catalog.listPoints())).toMatchObject({ get: 1 + 3 + 2, put: 0 })
  })

  it('keeps the other sources when it is updated for one source', async () => {
    await fill(MANY)
    await catalog.rebuildIndex()
    for (let number = 0; number < MANY; number++) await addPoint(store, idOf(number), { source: 'users' })
    await catalog.listPoints('users')
    expect(await cost(() => catalog.listPoints())).toMatchObject({ get: 1 })
    expect(await catalog.listPoints()).toHaveLength(2 * MANY)
  })

  it('keeps three generations', async () => {
    for (let round = 0; round < 5; round++) await catalog.rebuildIndex()
    expect(await keysIn(store, indexPrefix)).toEqual(
      [3, 4, 5].map((number) => `${indexPrefix}00000000000${number}.json`),
    )
  })

  it('is reported and ignored if it is modified, forged or corrupt', async () => {
    await fill(3)
    await catalog.rebuildIndex()
    const [key = ''] = await keysIn(store, indexPrefix)
    const truth = await catalog.listPoints()
    const text = String(await readObject(store, key))
    const lies = text.replaceAll('"verified":false', '"verified":true')
    expect(lies).not.toBe(text)
    for (const bytes of [
      Buffer.from(lies),
      canonicalBytes(stranger.sign(JSON.parse(lies))),
      Buffer.from('{'),
      canonicalBytes(signer.sign({ ...JSON.parse(lies), number: 7 })),
    ]) {
      store.overwrite(key, bytes)
      const { points, problems } = await catalog.scan()
      expect(points).toEqual(truth)
      expect(problems).toMatchObject([{ key }])
    }
  })

  it('is not written by a read-only worker', async () => {
    await fill(MANY)
    expect(await createCatalog({ store, verifier }).listPoints()).toHaveLength(MANY)
    counted.failNext('put', 'denied')
    expect(await catalog.listPoints()).toHaveLength(MANY)
    expect(await keysIn(store, indexPrefix)).toEqual([])
  })
})

describe('repeated listings with a cache', () => {
  const openCached = () => createCatalog({ store: counted, signer, verifier, cache: createCatalogCache() })

  it('read no unchanged objects, with or without an index', async () => {
    for (const count of [3, MANY]) {
      await fill(count)
      const cached = openCached()
      const first = await cached.scan()
      expect(first.points).toHaveLength(count)
      expect(await cost(() => cached.scan())).toEqual({ get: 0, list: 2, head: 0, put: 0 })
      expect(await cached.scan()).toEqual(first)
    }
  })

  it('read only the new recovery point', async () => {
    await fill(MANY)
    const cached = openCached()
    await cached.scan()
    await addPoint(store, idOf(100))
    expect(await cost(() => cached.scan())).toMatchObject({ get: 1, put: 0 })
    expect((await cached.scan()).points.at(-1)).toMatchObject({ id: idOf(100) })
  })

  it('report forged and modified records every time until they are deleted', async () => {
    await fill(MANY)
    const cached = openCached()
    const { digest, manifest } = await catalog.readManifest('orders', idOf(1))
    const verification = await catalog.appendVerification(buildTestVerificationRecord(manifest, digest, { ok: false }))
    await cached.scan()
    await new Promise((resolve) => setTimeout(resolve, 5))
    const planted = await catalogOn(store, stranger).appendVerification(
      buildTestVerificationRecord(manifest, digest, { completedAt: '2026-02-02T00:00:00.000Z' }),
    )
    const altered = manifestKey('orders', idOf(5))
    for (const [key, from, to] of [
      [altered, '"sizeBytes":100', '"sizeBytes":999'],
      [verification, '"ok":false', '"ok":true '],
    ] as const)
      store.overwrite(key, Buffer.from(String(await readObject(store, key)).replace(from, to)))
    for (let round = 0; round < 2; round++) {
      const { points, problems } = await cached.scan()
      expect(problems.map(({ key }) => key).sort()).toEqual([altered, planted, verification].sort())
      expect(points).toHaveLength(MANY - 1)
    }
    for (const key of [altered, planted, verification]) await store.delete(key)
    expect((await cached.scan()).problems).toEqual([])
  })
})

describe('a forged or modified recovery point', () => {
  it('is reported on every listing and omitted, while the others are still listed', async () => {
    await fill(MANY)
    await addPoint(store, idOf(50), {}, catalogOn(store, stranger))
    store.overwrite(
      manifestKey('orders', idOf(5)),
      Buffer.from(
        String(await readObject(store, manifestKey('orders', idOf(5)))).replace('"sizeBytes":100', '"sizeBytes":999'),
      ),
    )
    for (let round = 0; round < 2; round++) {
      const { points, problems } = await catalog.scan()
      expect(points).toHaveLength(MANY - 1)
      expect(problems.map(({ key, code }) => [key, code])).toEqual(
        [5, 50].map((number) => [manifestKey('orders', idOf(number)), 'SIGNATURE_INVALID']),
      )
    }
  })

  it('is reported on every listing if its verification record is untrusted, even after indexing', async () => {
    await fill(MANY)
    const { digest, manifest } = await catalog.readManifest('orders', idOf(5))
    const key = await catalogOn(store, stranger).appendVerification(buildTestVerificationRecord(manifest, digest))
    await catalog.rebuildIndex()
    for (let round = 0; round < 2; round++)
      expect((await catalog.scan()).problems).toMatchObject([{ key, code: 'SIGNATURE_INVALID' }])
    expect(await cost(() => catalog.listPoints())).toMatchObject({ get: 1 + 2, put: 0 })
  })

  it('is detected if it was modified after indexing, even if its size is unchanged', async () => {
    await fill(MANY)
    await catalog.rebuildIndex()
    await new Promise((resolve) => setTimeout(resolve, 5))
    store.overwrite(
      manifestKey('orders', idOf(5)),
      Buffer.from(
        String(await readObject(store, manifestKey('orders', idOf(5)))).replace('"sizeBytes":100', '"sizeBytes":999'),
      ),
    )
    expect((await catalog.scan()).problems).toMatchObject([{ key: manifestKey('orders', idOf(5)) }])
  })
})
