/** Tests an incremental recovery point that shares artifacts with its parent. */
import { beforeEach, expect, it } from 'vitest'
import { dataPrefix, manifestKey } from '../../../../src/repository/catalog/layout.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { readObject, type Store } from '../../../../src/repository/stores/store.ts'
import { catalogOn, keysIn, manifestOf, putArtifact, stranger } from '../../../support/catalog.ts'

const FULL = '20251018_214530_manual'
const NEXT = '20251019_214530_incremental'
const LATER = new Date('2100-01-01')

let store: MemoryStore
beforeEach(async () => {
  store = createMemoryStore()
  await catalogOn(store).publishManifest(manifestOf('orders', FULL, [await putArtifact(store, 'orders', FULL, 'a')]))
})

async function incremental(parents: string[]) {
  const { artifacts } = (await catalogOn(store).readManifest('orders', FULL)).manifest
  return manifestOf('orders', NEXT, [...artifacts, await putArtifact(store, 'orders', NEXT, 'b')], { parents })
}

it('a manifest may list objects of another recovery point only if it names it as a parent', async () => {
  const catalog = catalogOn(store)
  await expect(catalog.publishManifest(await incremental([]))).rejects.toMatchObject({ code: 'INTEGRITY' })
  await catalog.publishManifest(await incremental([FULL]))
  expect((await catalog.readManifest('orders', NEXT)).manifest.artifacts).toHaveLength(2)
})

it('a parent cannot be deleted until its child is deleted', async () => {
  const catalog = catalogOn(store)
  await catalog.publishManifest(await incremental([FULL]))
  await expect(catalog.deletePoint('orders', FULL)).rejects.toMatchObject({ code: 'POINT_PROTECTED', object: FULL })
  await catalog.deletePoint('orders', NEXT)
  await catalog.deletePoint('orders', FULL)
  expect(await keysIn(store, 'holdfast/v1/orders/')).toEqual([])
})

it('an untrusted child also protects its parent, because its signing key may be trusted again', async () => {
  await catalogOn(store, stranger).publishManifest(await incremental([FULL]))
  const catalog = catalogOn(store)
  expect((await catalog.listPoints('orders')).map(({ id }) => id)).toEqual([FULL])
  await expect(catalog.deletePoint('orders', FULL)).rejects.toMatchObject({
    code: 'POINT_PROTECTED',
    message: `Cannot delete ${FULL}: it is the base of ${NEXT}, which cannot be restored without it`,
  })
  expect(await keysIn(store, dataPrefix('orders', FULL))).toHaveLength(1)
  await store.delete(manifestKey('orders', NEXT))
  await store.put(manifestKey('orders', NEXT), Buffer.from('{"parents": "none"'), { ifAbsent: true })
  await catalog.deletePoint('orders', FULL)
  expect(await keysIn(store, dataPrefix('orders', FULL))).toEqual([])
})

it('restores the manifest of a parent if a child is published while the parent is being deleted', async () => {
  const { key: childKey } = await catalogOn(store).publishManifest(await incremental([FULL]))
  const child = await readObject(store, childKey)
  await store.delete(childKey)
  const racing: Store = {
    ...store,
    async delete(key) {
      const outcome = await store.delete(key)
      if (key === manifestKey('orders', FULL)) await store.put(childKey, child, { ifAbsent: true })
      return outcome
    },
  }
  await expect(catalogOn(racing).deletePoint('orders', FULL)).rejects.toMatchObject({ code: 'POINT_PROTECTED' })
  expect((await catalogOn(store).listPoints('orders')).map(({ id }) => id)).toEqual([FULL, NEXT])
  expect(await keysIn(store, dataPrefix('orders', FULL))).toHaveLength(1)
})

it('withdraws the manifest of a child if the deletion of its parent began just before the write', async () => {
  const racing: Store = {
    ...store,
    put: (...args) => store.delete(manifestKey('orders', FULL)).then(() => store.put(...args)),
  }
  await expect(catalogOn(racing).publishManifest(await incremental([FULL]))).rejects.toMatchObject({
    code: 'INTEGRITY',
  })
  expect(await catalogOn(store).listPoints('orders')).toEqual([])
})

it('keeps shared objects of a partially deleted parent during a repeated deletion and a sweep', async () => {
  const catalog = catalogOn(store)
  await catalog.publishManifest(await incremental([FULL]))
  await store.delete(manifestKey('orders', FULL))
  await expect(catalog.deletePoint('orders', FULL)).rejects.toMatchObject({ code: 'POINT_PROTECTED' })
  await catalog.sweepOrphans('orders', { olderThan: LATER, inUse: [] })
  expect(await keysIn(store, dataPrefix('orders', FULL))).toHaveLength(1)
  await catalog.deletePoint('orders', NEXT)
  await catalog.sweepOrphans('orders', { olderThan: LATER, inUse: [] })
  expect(await keysIn(store, 'holdfast/v1/orders/')).toEqual([])
})
