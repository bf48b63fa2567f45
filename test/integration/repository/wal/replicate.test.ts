/** Tests replication of archived WAL files to a second repository. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, expect, it } from 'vitest'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { readObject, type Store } from '../../../../src/repository/stores/store.ts'
import { listWalFiles } from '../../../../src/repository/wal/list.ts'
import { replicateWal } from '../../../../src/repository/wal/replicate.ts'
import { fetchWal } from '../../../../src/repository/wal/fetch.ts'
import { parseWalName, walRecordKey } from '../../../../src/repository/wal/layout.ts'
import { pushWal } from '../../../../src/repository/wal/push.ts'
import { type ArchiveUnderTest, createArchive } from '../../../support/archive.ts'
import { keysIn, stranger } from '../../../support/catalog.ts'

const NAMES = ['1-10.wal', '11-20.wal', '21-30.wal']
let under: ArchiveUnderTest
let from: MemoryStore
let to: MemoryStore
beforeAll(async () => {
  under = await createArchive()
})
afterAll(() => under.destroy())
beforeEach(async () => {
  from = createMemoryStore()
  to = createMemoryStore()
  for (const name of NAMES) await pushWal(under.on(from), await under.file(name, `content of ${name}`))
})
const copy = (names = NAMES, into: Store = to) => replicateWal(under.on(from), into, names, {})
const held = async () => (await listWalFiles({ archive: 'shop', store: to })).files.map(({ name }) => name)

it('replicates the given files byte for byte, so that they can be fetched from the replica', async () => {
  const copied = await copy(NAMES.slice(1))
  expect(copied).toMatchObject({ segments: 2, bytes: expect.any(Number) })
  expect(await held()).toEqual(['11-20.wal', '21-30.wal'])
  for (const key of await keysIn(to)) expect((await readObject(to, key)).equals(await readObject(from, key))).toBe(true)
  const path = join(under.dir, 'fetched')
  await fetchWal(under.on(to), '11-20.wal', path)
  expect(await readFile(path, 'utf8')).toBe('content of 11-20.wal')
})

it('is idempotent', async () => {
  await copy()
  const before = await keysIn(to)
  await copy()
  expect(await keysIn(to)).toEqual(before)
})

it('leaves no partial file listed if killed before any one write, and the next run replicates the rest', async () => {
  for (let calls = 0; calls < 6; calls += 1) {
    to = createMemoryStore()
    let left = calls
    const die = () => {
      if (left-- <= 0) throw new Error('killed')
    }
    const put: Store['put'] = async (...args) => {
      die()
      return to.put(...args)
    }
    const startUpload: Store['startUpload'] = async (key) => {
      die()
      return to.startUpload(key)
    }
    await expect(copy(NAMES, { ...to, put, startUpload })).rejects.toThrow('killed')
    for (const name of await held()) await fetchWal(under.on(to), name, join(under.dir, `fetched-${calls}`))
    await copy()
    expect(await held()).toEqual(NAMES)
  }
})

it('skips and reports a corrupt file and an untrusted record, and replicates the other files', async () => {
  const [key = ''] = (await keysIn(from)).filter((one) => one.includes('/11-20.wal/') && !one.endsWith('wal.json'))
  const body = await readObject(from, key)
  body[0] = (body[0] ?? 0) ^ 1
  from.overwrite(key, body)
  await pushWal({ ...under.on(from), signer: stranger }, await under.file('31-40.wal', 'planted')).catch(() => {})
  const copied = await copy([...NAMES, '31-40.wal'])
  expect(copied).toMatchObject({ segments: 2 })
  expect(copied.unusable.sort((a, b) => (a.name < b.name ? -1 : 1))).toEqual([
    { name: '11-20.wal', message: expect.stringContaining(key) },
    { name: '31-40.wal', message: expect.stringContaining('Cannot trust') },
  ])
  expect(await held()).toEqual(['1-10.wal', '21-30.wal'])
})

it('fails with STORE_CONFLICT instead of overwriting a different record', async () => {
  const key = walRecordKey('shop', parseWalName('1-10.wal'))
  await to.put(key, Buffer.from('another'), { ifAbsent: true })
  await expect(copy(['1-10.wal'])).rejects.toMatchObject({ code: 'STORE_CONFLICT', object: key })
  expect(String(await readObject(to, key))).toBe('another')
})

it('skips and reports a valid record that was copied to the key of another file', async () => {
  const keyOf = (name: string) => walRecordKey('shop', parseWalName(name))
  from.overwrite(keyOf('11-20.wal'), await readObject(from, keyOf('1-10.wal')))
  expect((await copy()).unusable).toEqual([
    { name: '11-20.wal', message: expect.stringContaining('it belongs to shop 1-10.wal') },
  ])
  expect(await held()).toEqual(['1-10.wal', '21-30.wal'])
})
