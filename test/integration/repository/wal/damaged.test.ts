/** Tests that damaged WAL records are distinguished from deleted records and from an unreachable store. */
import { afterAll, beforeAll, beforeEach, expect, it } from 'vitest'
import { HoldfastError } from '../../../../src/core/errors.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { readObject, type Store } from '../../../../src/repository/stores/store.ts'
import { parseWalName, walRecordKey } from '../../../../src/repository/wal/layout.ts'
import { pushWal } from '../../../../src/repository/wal/push.ts'
import { findDamagedRecords } from '../../../../src/repository/wal/list.ts'
import { type ArchiveUnderTest, createArchive } from '../../../support/archive.ts'

const NAMES = ['1-10.wal', '11-20.wal', '21-30.wal']
const keyOf = (name: string) => walRecordKey('shop', parseWalName(name))
let under: ArchiveUnderTest
let store: MemoryStore
beforeAll(async () => {
  under = await createArchive()
})
afterAll(() => under.destroy())
beforeEach(async () => {
  store = createMemoryStore()
  for (const name of NAMES) await pushWal(under.on(store), await under.file(name, name))
})

it('reports a record that belongs to another file, and ignores a deleted record', async () => {
  expect(await findDamagedRecords(under.on(store), NAMES)).toEqual([])
  store.overwrite(keyOf('11-20.wal'), await readObject(store, keyOf('1-10.wal')))
  await store.delete(keyOf('21-30.wal'))
  expect(await findDamagedRecords(under.on(store), NAMES)).toMatchObject([
    { name: '11-20.wal', key: keyOf('11-20.wal'), code: 'INTEGRITY' },
  ])
})

it('throws if the store is unreachable, instead of reporting a damaged record', async () => {
  const get: Store['get'] = async (key, options) => {
    if (key === keyOf('21-30.wal')) throw new HoldfastError('STORE_UNREACHABLE', 'no answer', { object: key })
    return store.get(key, options)
  }
  await expect(findDamagedRecords(under.on({ ...store, get }), NAMES)).rejects.toMatchObject({
    code: 'STORE_UNREACHABLE',
  })
})

it('throws if it is aborted', async () => {
  await expect(findDamagedRecords(under.on(store), NAMES, AbortSignal.abort())).rejects.toThrow()
})
