/** Tests that pushWal is durable before it succeeds, is idempotent, and never replaces an archived file. */
import { randomBytes } from 'node:crypto'
import { appendFile, readFile, truncate, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { createSigner, generateSigningKey } from '../../../../src/repository/catalog/signing.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import { fetchWal } from '../../../../src/repository/wal/fetch.ts'
import { pushWal } from '../../../../src/repository/wal/push.ts'
import { type ArchiveUnderTest, createArchive, MIB, segmentBytes } from '../../../support/archive.ts'
import { keysIn, stranger } from '../../../support/catalog.ts'
import { listWalFiles } from '../../../../src/repository/wal/list.ts'
import { deleteWalFiles } from '../../../../src/repository/wal/prune.ts'

const NAME = '000000010000000000000003'
const PLACE = `holdfast/wal/v1/shop/00000001/${NAME}/`

let under: ArchiveUnderTest
let store: MemoryStore
beforeAll(async () => {
  under = await createArchive()
})
afterAll(() => under.destroy())
beforeEach(() => {
  store = createMemoryStore()
})

/** Fetches an archived file and returns its content. */
async function fetched(name = NAME): Promise<Buffer> {
  const path = join(under.dir, randomBytes(4).toString('hex'))
  await fetchWal(under.on(store), name, path)
  return readFile(path)
}

/** Wraps the store to call `act` before each put. */
const beforePut = (act: (key: string) => Promise<void>): Store => ({
  ...store,
  put: async (key, body, options) => act(key).then(() => store.put(key, body, options)),
})

describe('pushWal', () => {
  it('stores one encrypted object and one record, from which the file is fetched unchanged', async () => {
    const body = segmentBytes(2 * MIB)
    expect(await pushWal(under.on(store), await under.file(NAME, body))).toMatchObject({
      outcome: 'archived',
      plainBytes: 2 * MIB,
    })
    const keys = await keysIn(store)
    expect(keys).toHaveLength(2)
    expect(keys[0]).toMatch(new RegExp(`^${PLACE}[0-9a-f]{16}\\.zst\\.age$`))
    expect(keys[1]).toBe(`${PLACE}wal.json`)
    expect((await fetched()).equals(body)).toBe(true)
  })

  it.each([
    ['nothing', ''],
    ['one byte', 'x'],
    ['what cannot be compressed', randomBytes(3 * MIB)],
  ])('archives a file that contains %s', async (_, body) => {
    await pushWal(under.on(store), await under.file('engine.log', body))
    expect((await fetched('engine.log')).equals(Buffer.from(body))).toBe(true)
  })

  it('uploads nothing if the same file is pushed again', async () => {
    const path = await under.file(NAME)
    await pushWal(under.on(store), path)
    const keys = await keysIn(store)
    const uploads: string[] = []
    const watched = beforePut(async (key) => void uploads.push(key))
    expect(await pushWal(under.on(watched), path)).toMatchObject({ outcome: 'same' })
    expect(uploads).toEqual([])
    expect(await keysIn(store)).toEqual(keys)
  })

  it('rejects different content under the same name, and keeps the original', async () => {
    const first = segmentBytes()
    await pushWal(under.on(store), await under.file(NAME, first))
    const keys = await keysIn(store)
    await expect(pushWal(under.on(store), await under.file(NAME))).rejects.toMatchObject({
      code: 'STORE_CONFLICT',
      object: NAME,
    })
    expect(await keysIn(store)).toEqual(keys)
    expect((await fetched()).equals(first)).toBe(true)
  })

  it.each([
    ['truncated', (key: string) => store.overwrite(key, Buffer.from('cut'))],
    ['missing', (key: string) => store.delete(key)],
  ])('stores another copy if the stored object is %s, and still refuses other content', async (_, damage) => {
    const path = await under.file(NAME)
    await pushWal(under.on(store), path)
    await damage((await keysIn(store))[0] ?? '')
    await expect(pushWal(under.on(store), await under.file(NAME))).rejects.toMatchObject({ code: 'STORE_CONFLICT' })
    const keys = await keysIn(store)

    expect(await pushWal(under.on(store), path)).toMatchObject({ outcome: 'archived' })
    expect(await pushWal(under.on(store), path)).toMatchObject({ outcome: 'same' })
    expect(await keysIn(store)).toEqual(expect.arrayContaining([...keys, `${PLACE}wal.2.json`]))
    expect((await fetched()).equals(await readFile(path))).toBe(true)

    await deleteWalFiles(under.on(store), (await listWalFiles(under.on(store))).files)
    expect(await keysIn(store)).toEqual([])
  })

  it('does not count a record with a wrong signature as archived', async () => {
    const path = await under.file(NAME)
    await pushWal({ ...under.on(store), signer: stranger }, path)
    expect(await pushWal(under.on(store), path)).toMatchObject({ outcome: 'archived' })
    expect((await fetched()).equals(await readFile(path))).toBe(true)
  })

  it('refuses other content than that of a server with an unknown signing key', async () => {
    const signer = createSigner({ keyId: 'other-server', ...generateSigningKey() })
    await pushWal({ ...under.on(store), signer }, await under.file(NAME))
    await expect(pushWal(under.on(store), await under.file(NAME))).rejects.toMatchObject({ code: 'STORE_CONFLICT' })
  })
})

describe('concurrent pushes', () => {
  it('all succeed for identical content, and only one object remains', async () => {
    const body = segmentBytes()
    const paths = await Promise.all(Array.from({ length: 4 }, () => under.file(NAME, body)))
    const pushed = await Promise.all(paths.map((path) => pushWal(under.on(store), path)))
    expect(pushed.map(({ outcome }) => outcome).sort()).toEqual(['archived', 'same', 'same', 'same'])
    expect(await keysIn(store)).toHaveLength(2)
    expect((await fetched()).equals(body)).toBe(true)
  })

  it('have one winner and one conflict for different content, and only one object remains', async () => {
    const bodies = [segmentBytes(), segmentBytes()] as const
    const paths = await Promise.all(bodies.map((body) => under.file(NAME, body)))
    const pushed = await Promise.allSettled(paths.map((path) => pushWal(under.on(store), path)))
    const winner = pushed.findIndex(({ status }) => status === 'fulfilled')
    expect(pushed[1 - winner]).toMatchObject({ status: 'rejected', reason: { code: 'STORE_CONFLICT' } })
    expect(await keysIn(store)).toHaveLength(2)
    expect((await fetched()).equals(bodies[winner] as Buffer)).toBe(true)
  })

  it('both succeed for a large file, even if one cleans up the pending upload of the other', async () => {
    const path = await under.file('large.log', randomBytes(70 * MIB))
    let first: Promise<unknown> | undefined
    const slow: Store = {
      ...store,
      async startUpload(key) {
        const upload = await store.startUpload(key)
        // The second push starts and finishes while this upload is still pending.
        first ??= pushWal(under.on(store), path)
        return {
          ...upload,
          complete: async (whole) => first?.then(() => upload.complete(whole)) as ReturnType<typeof upload.complete>,
        }
      },
    }
    expect(await pushWal(under.on(slow), path)).toMatchObject({ outcome: 'same' })
    expect(await first).toMatchObject({ outcome: 'archived' })
    expect(await keysIn(store)).toHaveLength(2)
  })
})

describe('an interrupted or failed push', () => {
  it('leaves nothing behind if it is aborted before the record is written', async () => {
    const stop = new AbortController()
    const stopping = beforePut(async (key) => {
      if (!key.endsWith('wal.json')) stop.abort()
    })
    await expect(pushWal(under.on(stopping), await under.file(NAME), stop.signal)).rejects.toThrow()
    expect(await keysIn(store)).toEqual([])
  })

  it('does not archive the file if the record cannot be stored', async () => {
    const failing = beforePut(async (key) => {
      if (key.endsWith('wal.json')) throw new Error('the disk is full')
    })
    await expect(pushWal(under.on(failing), await under.file(NAME))).rejects.toThrow('the disk is full')
    expect(await keysIn(store)).not.toContain(`${PLACE}wal.json`)
  })

  it('leaves data that does not count as archived and is pruned together with the segment', async () => {
    await store.put(`${PLACE}00aa00aa00aa00aa.zst.age`, Buffer.from('half'), { ifAbsent: true })
    expect(await fetchWal(under.on(store), NAME, join(under.dir, 'nothing'))).toBeUndefined()
    const path = await under.file(NAME)
    expect(await pushWal(under.on(store), path)).toMatchObject({ outcome: 'archived' })
    expect(await pushWal(under.on(store), path)).toMatchObject({ outcome: 'same' })
    await deleteWalFiles(under.on(store), (await listWalFiles(under.on(store))).files)
    expect(await keysIn(store)).toEqual([])
  })

  it('has its multipart upload cleaned up by the next push', async () => {
    const path = await under.file('large.log', Buffer.alloc(65 * MIB))
    await (await store.startUpload('holdfast/wal/v1/shop/other/large.log/00aa00aa00aa00aa.zst.age')).part(
      1,
      Buffer.from('half'),
    )
    await pushWal(under.on(store), path)
    for await (const { key } of store.pendingUploads('')) expect(key).toBe('no upload at all')
    expect(await keysIn(store)).toHaveLength(2)
  })

  it('stores nothing if the signing key is missing', async () => {
    await expect(pushWal({ ...under.on(store), signer: undefined }, await under.file(NAME))).rejects.toMatchObject({
      code: 'KEY_MISSING',
    })
    expect(await keysIn(store)).toEqual([])
  })
})

describe('invalid input', () => {
  it.each([0, 1000, MIB - 1, MIB + 8192])('rejects a segment of %d bytes', async (size) => {
    const path = await under.file(NAME, Buffer.alloc(size))
    await expect(pushWal(under.on(store), path)).rejects.toMatchObject({ code: 'INPUT_INVALID', object: path })
    expect(await keysIn(store)).toEqual([])
  })

  it('rejects a file that is modified during the push', async () => {
    for (const change of [appendFile, (path: string) => truncate(path, 3), writeFile]) {
      const path = await under.file('engine.log', 'begun')
      const changing = beforePut(() => change(path, 'and more') as Promise<void>)
      await expect(pushWal(under.on(changing), path)).rejects.toMatchObject({ code: 'INPUT_INVALID', object: path })
      expect(await keysIn(store)).toEqual([])
    }
  })

  it('rejects a directory and a missing path', async () => {
    for (const path of [under.dir, join(under.dir, 'none')])
      await expect(pushWal(under.on(store), path)).rejects.toMatchObject({ code: 'INPUT_INVALID', object: path })
  })
})
