/** Conformance suite for the contract in src/repository/stores/store.ts. Every store must pass it. */
import { randomBytes } from 'node:crypto'
import type { Readable } from 'node:stream'
import { buffer } from 'node:stream/consumers'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import {
  computeCrc32,
  measureStream,
  type MultipartUpload,
  type ObjectInfo,
  readObject,
  type Store,
} from '../../src/repository/stores/store.ts'
import { probeStore } from '../../src/repository/stores/probe.ts'

export interface StoreUnderTest {
  store: Store
  stop(): Promise<void>
}

const sizeAndChecksum = (body: Buffer) => ({ size: body.length, crc32: computeCrc32(body) })

async function collect<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all: T[] = []
  for await (const item of items) all.push(item)
  return all
}

interface Expectations {
  keepsChecksum: boolean
  /**
   * False for SeaweedFS, which does not validate a completed upload against the
   * declared size and checksum.
   */
  strict?: boolean
  /** Number of keys in the listing test. If the store paginates listings, it must exceed one page. */
  many?: number
  /** True for a store that cannot list or abort the uploads of other processes, and discards them by itself. */
  expiresUploads?: boolean
  /** The ways of writing for which the server ignores `If-None-Match`. The emulation refuses only later writes. */
  emulates?: ('put' | 'upload')[]
  /** True for a server that ignores checksums and declared sizes. `doctor` must report that. */
  ignoresChecksums?: boolean
}

export function storeConformance(name: string, start: () => Promise<StoreUnderTest>, expectations: Expectations): void {
  describe(`store ${name}`, () => {
    let under: StoreUnderTest
    let store: Store
    let serial = 0
    const fresh = () => `conformance/${++serial}`
    const keysBelow = async (prefix: string) => (await collect(store.list(prefix))).map(({ key }) => key)
    const pendingBelow = (prefix: string) => collect(store.pendingUploads(prefix))
    const put = (key: string, text: string) => store.put(key, Buffer.from(text), { ifAbsent: true })
    const part = (size: number) => randomBytes(store.minPartBytes === 1 ? size : Math.max(size, store.minPartBytes))
    const send = async (upload: MultipartUpload, parts: Buffer[]) => {
      for (const [index, body] of parts.entries()) await upload.part(index + 1, body)
    }

    beforeAll(async () => {
      under = await start()
      store = under.store
    })
    afterAll(async () => {
      store?.close()
      await under?.stop()
    })

    describe('small objects', () => {
      it('returns the stored bytes, size and modification time', async () => {
        const key = `${fresh()}/deep/er/object.json`
        const body = randomBytes(100_000)
        const before = Date.now() - 5_000
        expect(await store.put(key, body, { ifAbsent: true })).toBe('created')
        expect((await readObject(store, key)).equals(body)).toBe(true)
        const found = (await store.head(key)) as ObjectInfo
        expect(found).toMatchObject({ key, size: body.length })
        expect(found.modified.getTime()).toBeGreaterThan(before)
      })

      it('answers while the downloads of two chains are open and not read', async () => {
        const key = fresh()
        const body = randomBytes(16_000_000)
        await store.put(key, body, { ifAbsent: true })
        const downloads: Readable[] = []
        onTestFinished(() => {
          for (const download of downloads) download.destroy()
        })
        while (downloads.length < 22) downloads.push(await store.get(key))
        expect(await store.head(key)).toMatchObject({ size: body.length })
        expect((await buffer(downloads.at(-1) as Readable)).equals(body)).toBe(true)
      })

      it('returns exists for a second conditional put and keeps the first object', async () => {
        const key = fresh()
        expect(await put(key, 'first')).toBe('created')
        expect(await put(key, 'second')).toBe('exists')
        expect(String(await readObject(store, key))).toBe('first')
      })

      if (!expectations.emulates?.includes('put'))
        it('lets exactly one of several concurrent conditional puts succeed', async () => {
          const key = fresh()
          const bodies = Array.from({ length: 8 }, (_, number) => `writer ${number}`)
          const outcomes = await Promise.all(bodies.map((body) => put(key, body).catch(() => 'failed' as const)))
          const winners = bodies.filter((_, index) => outcomes[index] === 'created')
          expect(winners).toHaveLength(1)
          expect(String(await readObject(store, key))).toBe(winners[0])
        })

      it('replaces the object on an unconditional put', async () => {
        const key = fresh()
        await store.put(key, Buffer.from('first'), { ifAbsent: false })
        expect(await store.put(key, Buffer.from('second'), { ifAbsent: false })).toBe('created')
        expect(String(await readObject(store, key))).toBe('second')
      })

      it('stores an empty object', async () => {
        const key = fresh()
        await put(key, '')
        expect((await store.head(key))?.size).toBe(0)
        expect(await readObject(store, key)).toHaveLength(0)
      })

      it('reports a missing key from head, delete and get', async () => {
        const key = fresh()
        expect(await store.head(key)).toBeUndefined()
        expect(await store.delete(key)).toBe('absent')
        await expect(store.get(key)).rejects.toMatchObject({ code: 'NOT_FOUND', object: key })
      })

      it('reads from an offset, and returns no bytes if the offset is at the end', async () => {
        const key = fresh()
        const body = randomBytes(300_000)
        await store.put(key, body, { ifAbsent: true })
        const rest = await collect(await store.get(key, { start: 123_456 }))
        expect(Buffer.concat(rest as Buffer[]).equals(body.subarray(123_456))).toBe(true)
        expect(await collect(await store.get(key, { start: body.length }))).toEqual([])
      })

      it('stops a download if the signal is aborted', async () => {
        const key = fresh()
        await store.put(key, randomBytes(3_000_000), { ifAbsent: true })
        const stop = new AbortController()
        const stream = await store.get(key, { signal: stop.signal })
        stop.abort()
        await expect(collect(stream)).rejects.toMatchObject({ name: 'AbortError' })
      })

      it('deletes an object and allows its key to be reused', async () => {
        const key = `${fresh()}/a/b`
        await put(key, 'x')
        expect(await store.delete(key)).toBe('deleted')
        expect(await store.head(key)).toBeUndefined()
        expect(await keysBelow(key)).toEqual([])
        expect(await put(key, 'again')).toBe('created')
      })

      it.each(['../outside', 'a/../../outside', '/absolute', 'a//b', '.uploads/x', 'a/./b', '', 'a\0b', 'a\\b', 'é'])(
        'refuses the key %j',
        async (key) => {
          await expect(put(key, 'x')).rejects.toMatchObject({ code: 'INPUT_INVALID', object: key })
          await expect(store.startUpload(key)).rejects.toMatchObject({ code: 'INPUT_INVALID', object: key })
        },
      )
    })

    it('refuses a key that exceeds the length limit of any store type', async () => {
      for (const key of [`${'a/'.repeat(500)}a`, 'a'.repeat(251)])
        await expect(put(key, 'x')).rejects.toMatchObject({ code: 'INPUT_INVALID' })
    })

    describe('list', () => {
      it('returns each key with the prefix once, in byte order, across folders', async () => {
        const below = fresh()
        const keys = ['a', 'a-b/x', 'a.b', 'a/', 'a0', 'B', 'a/b/c', 'ab', 'a/b-c', 'a_b', 'b']
          .filter((key) => !key.endsWith('/') && key !== 'a')
          .map((key) => `${below}/${key}`)
        for (const key of keys) await put(key, 'x')
        const sorted = [...keys].sort((a, b) => (a < b ? -1 : 1))
        expect(await keysBelow(`${below}/`)).toEqual(sorted)
        expect(await keysBelow(`${below}/a/`)).toEqual(sorted.filter((key) => key.startsWith(`${below}/a/`)))
        expect(await keysBelow(`${below}/a`)).toEqual(sorted.filter((key) => key.startsWith(`${below}/a`)))
        expect(await keysBelow(`${below}/nothing`)).toEqual([])
        expect((await collect(store.list(`${below}/ab`)))[0]).toMatchObject({ key: `${below}/ab`, size: 1 })
      })

      it('returns all keys of a listing that exceeds one page', async () => {
        const below = fresh()
        const keys = Array.from(
          { length: expectations.many ?? 1_050 },
          (_, number) => `${below}/${String(number).padStart(5, '0')}`,
        )
        for (let at = 0; at < keys.length; at += 50)
          await Promise.all(keys.slice(at, at + 50).map((key) => put(key, '')))
        expect(await keysBelow(`${below}/`)).toEqual(keys)
      })
    })

    describe('uploads', () => {
      it('joins parts of different sizes into an object that is invisible until the upload completes', async () => {
        const key = `${fresh()}/data/part`
        const parts = [part(10), part(200_000), part(400_000 + store.minPartBytes), randomBytes(7)]
        const body = Buffer.concat(parts)
        const upload = await store.startUpload(key)
        await send(upload, parts)
        expect(await store.head(key)).toBeUndefined()
        expect(await keysBelow(key)).toEqual([])
        const info = await upload.complete(sizeAndChecksum(body))
        expect(info).toMatchObject({ key, size: body.length })
        expect(await measureStream(await store.get(key))).toEqual(sizeAndChecksum(body))
        expect(await pendingBelow(key)).toEqual([])
      })

      it('accepts out-of-order, concurrent and repeated parts', async () => {
        const key = fresh()
        const parts = [part(1000), part(2000), part(3000)] as [Buffer, Buffer, Buffer]
        const upload = await store.startUpload(key)
        await upload.part(2, part(999))
        await Promise.all([upload.part(3, parts[2]), upload.part(1, parts[0]), upload.part(2, parts[1])])
        await upload.part(1, parts[0])
        await upload.complete(sizeAndChecksum(Buffer.concat(parts)))
        expect((await readObject(store, key)).equals(Buffer.concat(parts))).toBe(true)
      })

      it('allows a buffer to be reused once its part has been uploaded', async () => {
        const key = fresh()
        const buffer = part(5000)
        const sent = Buffer.from(buffer)
        const upload = await store.startUpload(key)
        await upload.part(1, buffer)
        buffer.fill(0)
        await upload.complete(sizeAndChecksum(sent))
        expect((await readObject(store, key)).equals(sent)).toBe(true)
      })

      it.skipIf(expectations.strict === false)(
        'returns the checksum of the whole object if the store keeps checksums',
        async () => {
          const key = fresh()
          const parts = [part(1000), part(1000)]
          const upload = await store.startUpload(key)
          await send(upload, parts)
          const { crc32 } = sizeAndChecksum(Buffer.concat(parts))
          const info = await upload.complete(sizeAndChecksum(Buffer.concat(parts)))
          expect(info.crc32).toBe(expectations.keepsChecksum ? crc32 : undefined)
          expect((await store.head(key))?.crc32).toBe(expectations.keepsChecksum ? crc32 : undefined)
        },
      )

      if (!expectations.ignoresChecksums)
        it.skipIf(expectations.strict === false)(
          'refuses to complete with a wrong checksum or size, and creates no object',
          async () => {
            for (const lie of [{ crc32: computeCrc32(Buffer.from('other')) }, { size: 17 }]) {
              const key = fresh()
              const body = part(1000)
              const upload = await store.startUpload(key)
              await upload.part(1, body)
              await expect(upload.complete({ ...sizeAndChecksum(body), ...lie })).rejects.toMatchObject({
                code: 'INTEGRITY',
                object: key,
              })
              await upload.abort()
              expect(await store.head(key)).toBeUndefined()
            }
          },
        )

      it('fails to complete with STORE_CONFLICT if the key was written meanwhile, and keeps that object', async () => {
        const key = fresh()
        const body = part(1000)
        const upload = await store.startUpload(key)
        await upload.part(1, body)
        await put(key, 'first')
        await expect(upload.complete(sizeAndChecksum(body))).rejects.toMatchObject({
          code: 'STORE_CONFLICT',
          object: key,
        })
        expect(String(await readObject(store, key))).toBe('first')
        await upload.abort()
        expect(await pendingBelow(key)).toEqual([])
      })

      if (!expectations.emulates?.includes('upload'))
        it('lets exactly one of two uploads to the same key succeed', async () => {
          const key = fresh()
          const bodies = [part(1000), part(2000)]
          const uploads = await Promise.all(
            bodies.map(async (body) => {
              const upload = await store.startUpload(key)
              await upload.part(1, body)
              return upload
            }),
          )
          const outcomes = await Promise.allSettled(
            uploads.map((upload, index) => upload.complete(sizeAndChecksum(bodies[index] as Buffer))),
          )
          expect(outcomes.map(({ status }) => status).sort()).toEqual(['fulfilled', 'rejected'])
          const winner = outcomes.findIndex(({ status }) => status === 'fulfilled')
          expect((await readObject(store, key)).equals(bodies[winner] as Buffer)).toBe(true)
          for (const upload of uploads) await upload.abort()
        })

      it('accepts no part and creates no object after an abort', async () => {
        const key = fresh()
        const body = part(10)
        const upload = await store.startUpload(key)
        await upload.part(1, body)
        await upload.abort()
        await expect(upload.part(2, body)).rejects.toMatchObject({ code: 'NOT_FOUND' })
        await expect(upload.complete(sizeAndChecksum(body))).rejects.toMatchObject({
          code: expect.stringMatching(/NOT_FOUND|INTEGRITY/),
        })
        expect(await keysBelow(key)).toEqual([])
      })

      if (expectations.expiresUploads) return

      it('lists pending uploads and aborts them idempotently by key and ID', async () => {
        const below = fresh()
        const started = Date.now()
        const left = await store.startUpload(`${below}/left`)
        await left.part(1, part(10))
        await store.startUpload(`${below}/other`)
        const pending = await pendingBelow(`${below}/`)
        expect(pending.map(({ key }) => key).sort()).toEqual([`${below}/left`, `${below}/other`])
        expect(Math.abs((pending[0]?.started.getTime() ?? 0) - started)).toBeLessThan(60_000)
        expect(await pendingBelow(`${below}/l`)).toHaveLength(1)
        for (const { key, id } of [...pending, ...pending]) await store.abortUpload({ key, id })
        expect(await pendingBelow(`${below}/`)).toEqual([])
        await left.abort()
        await expect(left.part(2, part(10))).rejects.toMatchObject({ code: 'NOT_FOUND' })
        await expect(left.complete(sizeAndChecksum(part(10)))).rejects.toMatchObject({
          code: expect.stringMatching(/NOT_FOUND|INTEGRITY/),
        })
        expect(await keysBelow(below)).toEqual([])
      })
    })

    it('passes the doctor probes and leaves no probe objects or uploads', async () => {
      const checks = await probeStore(store, { isEmulated: expectations.emulates?.includes('put') })
      const checksumProbes = ['checksum validation', 'stored checksums']
      const mayFail = expectations.strict === false ? checksumProbes : []
      expect(checks.filter(({ ok, name }) => !ok && !mayFail.includes(name))).toMatchObject(
        expectations.ignoresChecksums ? checksumProbes.map((name) => ({ name })) : [],
      )
      expect(checks.length).toBeGreaterThan(6)
      expect(await keysBelow('holdfast/probe/')).toEqual([])
      expect(await pendingBelow('holdfast/probe/')).toEqual([])
    })
  })
}
