/**
 * Tests deletion of archived WAL files: oldest first, and the record before the data. Orphaned data is cleaned up
 * later.
 */
import { afterAll, beforeAll, beforeEach, expect, it } from 'vitest'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import { listWalFiles } from '../../../../src/repository/wal/list.ts'
import { parseWalName, walRecordKey } from '../../../../src/repository/wal/layout.ts'
import { pushWal } from '../../../../src/repository/wal/push.ts'
import { deleteUnrecordedWal, deleteWalFiles } from '../../../../src/repository/wal/prune.ts'
import { type ArchiveUnderTest, createArchive } from '../../../support/archive.ts'
import { keysIn, rewriteRecord } from '../../../support/catalog.ts'

const NAMES = ['1-10.wal', '11-20.wal', '21-30.wal']
const DAY = 86_400_000
let under: ArchiveUnderTest
let store: MemoryStore
/** The store's clock. */
let now: Date
beforeAll(async () => {
  under = await createArchive()
})
afterAll(() => under.destroy())
beforeEach(async () => {
  now = new Date(Date.now() - 40 * DAY)
  store = createMemoryStore({ now: () => now })
  for (const name of NAMES) await pushWal(under.on(store), await under.file(name, name))
  await pushWal(under.on(store, 'other'), await under.file('1-10.wal', 'of another'))
})
const held = async () => (await listWalFiles({ archive: 'shop', store })).files
const remove = async (names: string[], on: Store = store) => {
  const files = await held()
  return deleteWalFiles(
    under.on(on),
    files.filter(({ name }) => names.includes(name)),
  )
}

it('deletes the record and data of the given files, and nothing else', async () => {
  const others = await keysIn(store, 'holdfast/wal/v1/other/')
  expect(await remove(['1-10.wal', '11-20.wal'])).toBeUndefined()
  expect((await held()).map(({ name }) => name)).toEqual(['21-30.wal'])
  expect(await keysIn(store, 'holdfast/wal/v1/shop/')).toHaveLength(2)
  expect(await keysIn(store, 'holdfast/wal/v1/other/')).toEqual(others)
})

it('stops at the first locked file and returns its name', async () => {
  store.locked.add(walRecordKey('shop', parseWalName('11-20.wal')))
  expect(await remove(NAMES)).toBe('11-20.wal')
  expect((await held()).map(({ name }) => name)).toEqual(['11-20.wal', '21-30.wal'])
})

it('leaves a contiguous tail of the WAL if killed before any one delete, and orphaned data can be cleaned up', async () => {
  const before = (await keysIn(store, 'holdfast/wal/v1/shop/')).length
  for (let calls = 0; calls < before; calls += 1) {
    let left = calls
    const dying: Store = {
      ...store,
      delete: async (key) => {
        if (left-- === 0) throw new Error('killed')
        return store.delete(key)
      },
    }
    await expect(remove(NAMES, dying)).rejects.toThrow('killed')
    const there = (await held()).map(({ name }) => name)
    expect(there).toEqual(NAMES.slice(NAMES.length - there.length))
    const { unrecorded } = await listWalFiles({ archive: 'shop', store })
    await deleteUnrecordedWal({ store }, unrecorded, new Date())
    expect(await keysIn(store, 'holdfast/wal/v1/shop/')).toHaveLength(2 * there.length)
    for (const name of NAMES) await pushWal(under.on(store), await under.file(name, name))
  }
})

it('keeps data without a record if it is newer than the cutoff or a push may still be running', async () => {
  for (const name of NAMES) await store.delete(walRecordKey('shop', parseWalName(name)))
  const { unrecorded } = await listWalFiles({ archive: 'shop', store })
  expect(unrecorded).toHaveLength(3)
  const sweep = (before: Date) => deleteUnrecordedWal({ store }, unrecorded, before)
  await sweep(new Date(Date.now() - 41 * DAY))
  now = new Date()
  await pushWal(under.on(store), await under.file('31-40.wal', 'x'))
  await store.delete(walRecordKey('shop', parseWalName('31-40.wal')))
  const { unrecorded: all } = await listWalFiles({ archive: 'shop', store })
  expect(all).toHaveLength(4)
  await deleteUnrecordedWal({ store }, all, new Date(Date.now() + DAY))
  expect((await listWalFiles({ archive: 'shop', store })).unrecorded.map(({ name }) => name)).toEqual(['31-40.wal'])
})

it('stops at a file whose record needs a newer version', async () => {
  await rewriteRecord(store, walRecordKey('shop', parseWalName('11-20.wal')), { features: ['wal-deltas'] })
  await expect(remove(NAMES)).rejects.toMatchObject({ code: 'UPGRADE_REQUIRED' })
  expect((await held()).map(({ name }) => name)).toEqual(NAMES.slice(1))
})
