/** Concurrent wal push on a store that ignores "create only", in each order that matters. */
import { randomBytes } from 'node:crypto'
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, expect, it } from 'vitest'
import { createMemoryStore } from '../../../support/memory-store.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import { fetchWal } from '../../../../src/repository/wal/fetch.ts'
import { pushWal } from '../../../../src/repository/wal/push.ts'
import { type ArchiveUnderTest, createArchive } from '../../../support/archive.ts'

const NAME = '000000010000000000000003'

let archive: ArchiveUnderTest
let store: Store
let segment: string
beforeAll(async () => {
  archive = await createArchive()
  segment = await archive.file(NAME)
})
afterAll(() => archive.destroy())
beforeEach(() => {
  const memory = createMemoryStore()
  store = { ...memory, put: (key, body) => memory.put(key, body, { ifAbsent: false }) }
})

/**
 * Starts a push, and resolves once it is paused before or after the write of its record. `resume` resolves to its
 * result.
 */
async function pausePush(when: 'before' | 'after', path = segment) {
  const [paused, resumed] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
  const pauseIf = async (isDue: boolean) => {
    if (!isDue) return
    paused.resolve()
    await resumed.promise
  }
  const put: Store['put'] = async (key, ...rest) => {
    await pauseIf(key.endsWith('wal.json') && when === 'before')
    const outcome = await store.put(key, ...rest)
    await pauseIf(key.endsWith('wal.json') && when === 'after')
    return outcome
  }
  const result = pushWal(archive.on({ ...store, put }), path)
  await Promise.race([paused.promise, result])
  return {
    resume() {
      resumed.resolve()
      return result
    },
  }
}

async function expectArchived(path = segment): Promise<void> {
  const fetched = join(archive.dir, randomBytes(4).toString('hex'))
  await fetchWal(archive.on(store), NAME, fetched)
  expect((await readFile(fetched)).equals(await readFile(path))).toBe(true)
}

it('keeps the segment if a slow push overwrites the record of a finished one', async () => {
  const slow = await pausePush('before')
  await pushWal(archive.on(store), segment)
  await slow.resume()
  await expectArchived()
})

it('keeps the segment if a push is overwritten before it finishes', async () => {
  const slow = await pausePush('before')
  const overwritten = await pausePush('after')
  await slow.resume()
  expect(await overwritten.resume()).toMatchObject({ outcome: 'same' })
  await expectArchived()
})

it('fails a WAL push if a concurrent push of different content overwrote its record', async () => {
  const other = await archive.file(NAME)
  const slow = await pausePush('before', other)
  const overwritten = await pausePush('after')
  await slow.resume()
  await expect(overwritten.resume()).rejects.toMatchObject({ code: 'STORE_CONFLICT' })
  await expectArchived(other)
})

it('keeps the segment if the record was stored but the reply was lost', async () => {
  const put: Store['put'] = async (key, ...rest) => {
    const outcome = await store.put(key, ...rest)
    if (key.endsWith('wal.json')) throw new Error('connection reset')
    return outcome
  }
  await expect(pushWal(archive.on({ ...store, put }), segment)).rejects.toThrow('connection reset')
  expect(await pushWal(archive.on(store), segment)).toMatchObject({ outcome: 'same' })
  await expectArchived()
})
