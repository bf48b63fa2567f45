import { randomBytes } from 'node:crypto'
import { Readable } from 'node:stream'
import { beforeEach, describe, expect, it } from 'vitest'
import type { HoldfastError } from '../../../../src/core/errors.ts'
import { computeCrc32, readObject, type Store } from '../../../../src/repository/stores/store.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'
import { createRetryingStore } from '../../../../src/repository/stores/retrying.ts'
import { keysIn } from '../../../support/catalog.ts'
import { createFaultyStore, type FaultyStore } from '../../../support/faulty.ts'

const KEY = 'a/key'
let memory: MemoryStore
let faulty: FaultyStore
let store: Store
beforeEach(() => {
  memory = createMemoryStore()
  faulty = createFaultyStore(memory)
  store = createRetryingStore(faulty, { attempts: 4, firstPauseMs: 1 })
})
const put = (text = 'body') => store.put(KEY, Buffer.from(text), { ifAbsent: true })
const whole = (body: Buffer) => ({ size: body.length, crc32: computeCrc32(body) })

describe('retries', () => {
  it('succeed if the store is temporarily busy', async () => {
    faulty.failNext('put', 'busy', 3)
    faulty.failNext('head', 'busy', 3)
    faulty.failNext('get', 'busy', 3)
    faulty.failNext('delete', 'busy', 3)
    expect(await put()).toBe('created')
    expect(await store.head(KEY)).toMatchObject({ size: 4 })
    expect(String(await readObject(store, KEY))).toBe('body')
    expect(await store.delete(KEY)).toBe('deleted')
  })

  it('stop at the attempt limit, and report the operation and the last error', async () => {
    faulty.failNext('put', 'busy', 99)
    const error = (await put().catch((caught: unknown) => caught)) as HoldfastError
    expect(error).toMatchObject({
      code: 'STORE_UNREACHABLE',
      object: KEY,
      message: expect.stringMatching(
        /Cannot write a\/key in memory: 4 attempts failed within \d+ s, the last one with: 503 SlowDown/,
      ),
    })
    expect(error.details.tries).toEqual(Array(4).fill('503 SlowDown'))
    expect(faulty.calls.put).toBe(4)
  })

  it('are not made for permanent errors', async () => {
    faulty.failNext('put', 'denied')
    await expect(put()).rejects.toMatchObject({ code: 'STORE_DENIED' })
    await expect(store.get('nothing')).rejects.toMatchObject({ code: 'NOT_FOUND' })
    expect(faulty.calls).toMatchObject({ put: 1, get: 1 })
  })
})

describe('a retry after an uncertain result', () => {
  it('of a conditional put succeeds if the key holds the same bytes', async () => {
    faulty.failNext('put', 'lost reply')
    expect(await put()).toBe('created')
    expect(await put()).toBe('exists')
  })

  it('of a conditional put returns exists if the key holds different bytes', async () => {
    await put('others')
    faulty.failNext('put', 'busy')
    expect(await put()).toBe('exists')
    expect(String(await readObject(store, KEY))).toBe('others')
  })

  it('of a delete returns deleted', async () => {
    await put()
    faulty.failNext('delete', 'lost reply')
    expect(await store.delete(KEY)).toBe('deleted')
  })

  it.each(['with', 'without'])(
    'of an upload completion succeeds if the key holds that upload, %s store checksums',
    async (checksums) => {
      if (checksums === 'without') {
        const head = faulty.head
        faulty.head = async (key) => {
          const found = await head(key)
          return found && { ...found, crc32: undefined }
        }
      }
      const body = randomBytes(1000)
      const upload = await store.startUpload(KEY)
      await upload.part(1, body)
      faulty.failNext('complete', 'lost reply')
      expect(await upload.complete(whole(body))).toMatchObject({ key: KEY, size: 1000 })
    },
  )

  it('of an upload completion fails with STORE_CONFLICT if the key holds another object', async () => {
    const upload = await store.startUpload(KEY)
    const body = randomBytes(1000)
    await upload.part(1, body)
    memory.overwrite(KEY, randomBytes(1000))
    faulty.failNext('complete', 'busy')
    await expect(upload.complete(whole(body))).rejects.toMatchObject({ code: 'STORE_CONFLICT', object: KEY })
  })
})

describe('an interrupted stream', () => {
  it('resumes where it stopped, as long as it makes progress', async () => {
    const body = randomBytes(1_000_000)
    await store.put(KEY, body, { ifAbsent: true })
    faulty.failNext('get', 'cut', 9)
    expect((await readObject(store, KEY)).equals(body)).toBe(true)
    expect(faulty.calls.get).toBe(10)
    faulty.failNext('get', 'cut', 2)
    expect(
      Buffer.concat(await (await store.get(KEY, { start: 500_000 })).toArray()).equals(body.subarray(500_000)),
    ).toBe(true)
  })

  it('fails with STORE_UNREACHABLE if it makes no progress', async () => {
    await store.put(KEY, randomBytes(1_000_000), { ifAbsent: true })
    faulty.failNext('get', 'cut')
    faulty.failNext('get', 'busy', 99)
    await expect(readObject(store, KEY)).rejects.toMatchObject({
      code: 'STORE_UNREACHABLE',
      message: expect.stringContaining('Cannot read a/key in memory: 4 attempts failed'),
    })
  })

  it('of a listing yields each key once', async () => {
    for (const name of ['a', 'b', 'c', 'd']) await memory.put(name, Buffer.from('x'), { ifAbsent: true })
    faulty.failNext('list', 'cut', 2)
    faulty.failNext('list', 'busy')
    expect(await keysIn(store)).toEqual(['a', 'b', 'c', 'd'])
  })
})

it('aborting a download as it starts rejects its reader without an unhandled error', async () => {
  await put()
  const stop = new AbortController()
  const begun: Store = {
    ...memory,
    async get() {
      stop.abort()
      return Readable.from(['body'], { signal: stop.signal })
    },
  }
  const stream = await createRetryingStore(begun).get(KEY, { signal: stop.signal })
  await expect(stream.toArray()).rejects.toMatchObject({ name: 'AbortError' })
})

it('parts and the start of an upload are retried', async () => {
  faulty.failNext('startUpload', 'busy')
  const upload = await store.startUpload(KEY)
  faulty.failNext('part', 'lost reply', 2)
  faulty.failNext('abortUpload', 'busy')
  await upload.part(1, Buffer.from('x'))
  await upload.complete(whole(Buffer.from('x')))
  await upload.abort()
  expect(String(await readObject(store, KEY))).toBe('x')
})

it('an abort ends the wait before the next attempt', async () => {
  const patient = createRetryingStore(faulty, { firstPauseMs: 600_000 })
  faulty.failNext('get', 'busy')
  const stop = new AbortController()
  const reading = patient.get(KEY, { signal: stop.signal })
  stop.abort()
  await expect(reading).rejects.toMatchObject({ name: 'AbortError' })
})
