/** Tests full and delta backups of streams and items, through the real sink and source. */
import { createCipheriv } from 'node:crypto'
import { Readable } from 'node:stream'
import { buffer } from 'node:stream/consumers'
import fc from 'fast-check'
import { beforeEach, describe, expect, it } from 'vitest'
import type { Artifact } from '../../../../src/core/records/schemas.ts'
import { loadChunkIndex } from '../../../../src/repository/delta/chunk-index.ts'
import type { ChunkWriter } from '../../../../src/repository/delta/chunk-writer.ts'
import type { ByteRange } from '../../../../src/repository/delta/instructions.ts'
import type { ChunkedPart } from '../../../../src/repository/delta/segment-uploader.ts'
import { readRanges, readSegments } from '../../../../src/repository/delta/segments.ts'
import { readObject, type StoreReader } from '../../../../src/repository/stores/store.ts'
import { createArtifactSink } from '../../../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource } from '../../../../src/repository/stream/artifact-source.ts'
import { openServedObjects, serveObjects } from '../../../../src/repository/stream/serve-objects.ts'
import { INDEX_SECRET, openDeltas, storeIndex } from '../../../support/deltas.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'

const KB = 1024
const PART = { part: 'data', role: 'data', required: true }
let store: MemoryStore
let downloads: string[]
let serial = 0
beforeEach(() => {
  store = createMemoryStore()
  downloads = []
})

/** Returns incompressible bytes that depend only on the seed. */
const noise = (bytes: number, seed: number | string = 0) =>
  createCipheriv('aes-128-ctr', Buffer.alloc(16, `${seed}.`), Buffer.alloc(16)).update(Buffer.alloc(bytes))

type Point = { artifacts: Artifact[]; chunkIndex?: Artifact }

async function backUp(
  fill: Buffer | ((writer: ChunkWriter) => void),
  base?: Point,
  options: Partial<ChunkedPart> = {},
): Promise<Point> {
  const sink = createArtifactSink({
    store,
    prefix: `${++serial}/data/`,
    attempt: 1,
    recipients: [],
    deltas: await openDeltas(store, base),
  })
  const writer = sink.openChunked({ ...PART, compress: 'auto', ...options })
  if (Buffer.isBuffer(fill)) writer.write(fill)
  else fill(writer)
  return storeIndex(sink, await writer.end(), base)
}

function source() {
  const get: StoreReader['get'] = (key, options) => {
    downloads.push(key)
    return store.get(key, options)
  }
  return createArtifactSource({ store: { ...store, get } })
}
const restore = ({ artifacts }: Point) => buffer(readSegments(source(), artifacts))
/** Reads ranges in the way of another thread, whose chunks share one buffer. */
async function readServed({ artifacts }: Point, ranges: ByteRange[]): Promise<Buffer> {
  const objects = serveObjects(source(), new AbortController().signal)
  const chunks = readRanges(openServedObjects(objects.port), artifacts, ranges)
  return Buffer.concat(await Array.fromAsync(chunks, (chunk) => Buffer.from(chunk)).finally(objects.close))
}
const storedBytes = ({ artifacts }: Point) => artifacts.reduce((sum, artifact) => sum + artifact.storedBytes, 0)
const splice = (data: Buffer, at: number, removed: number, added: Buffer = Buffer.alloc(0)) =>
  Buffer.concat([data.subarray(0, at), added, data.subarray(at + removed)])

describe('a delta of a stream', () => {
  const position = fc.nat(1500 * KB)
  const length = fc.oneof(fc.nat(100), fc.nat(400 * KB))
  const change = fc.record({
    kind: fc.constantFrom('insert', 'delete', 'overwrite', 'move', 'repeat', 'zero'),
    position,
    length,
    to: position,
  })
  const applyChange = (
    data: Buffer,
    { kind, position: at, length: bytes, to }: typeof change extends fc.Arbitrary<infer T> ? T : never,
  ) => {
    const piece = data.subarray(at, at + bytes)
    if (kind === 'move' || kind === 'repeat')
      return splice(kind === 'move' ? splice(data, at, bytes) : data, to, 0, piece)
    if (kind === 'zero') return splice(data, at, 0, Buffer.alloc(bytes))
    return splice(data, at, kind === 'insert' ? 0 : bytes, noise(kind === 'delete' ? 0 : bytes, at))
  }

  it('restores the same bytes, whole and in ranges, after random changes', async () => {
    const changes = fc.array(change, { maxLength: 6 })
    const segmentBytes = fc.constantFrom(undefined, 200 * KB)
    const cuts = fc.array(position, { maxLength: 6 })
    const property = fc.asyncProperty(
      position,
      changes,
      changes,
      segmentBytes,
      cuts,
      async (size, first, second, segmentBytes, cuts) => {
        store = createMemoryStore()
        const before = first.reduce(applyChange, noise(size))
        const after = second.reduce(applyChange, before)
        const options = { segmentBytes, compress: false }
        const full = await backUp(before, undefined, options)
        const bounds = cuts.map((cut) => Math.min(cut, after.length)).sort((a, b) => a - b)
        const writeInPieces = (writer: ChunkWriter) =>
          [...bounds, after.length].map((end) => writer.write(after.subarray(writer.position, end)))
        const delta = await backUp(writeInPieces, full, options)
        expect((await restore(full)).equals(before)).toBe(true)
        expect((await restore(delta)).equals(after)).toBe(true)
        const ranges = bounds.flatMap((start, index) =>
          index % 2 === 0 ? [{ start, end: bounds[index + 1] ?? after.length }] : [],
        )
        const expected = Buffer.concat(ranges.map(({ start, end }) => after.subarray(start, end)))
        expect((await buffer(readRanges(source(), delta.artifacts, ranges))).equals(expected)).toBe(true)
        expect((await readServed(delta, ranges)).equals(expected)).toBe(true)
      },
    )
    await fc.assert(property, { numRuns: 60 })
  })

  it('restores the same bytes at every link of a chain', async () => {
    const rounds = fc.array(fc.array(change, { maxLength: 4 }), { minLength: 2, maxLength: 6 })
    const layout = fc.record({ segmentBytes: fc.constantFrom(undefined, 200 * KB), hasOnlyChunks: fc.boolean() })
    const property = fc.asyncProperty(position, rounds, layout, async (size, rounds, layout) => {
      store = createMemoryStore()
      const options = { ...layout, compress: false }
      let data: Buffer = noise(size)
      let point = await backUp(data, undefined, options)
      for (const changes of rounds) {
        data = changes.reduce(applyChange, data)
        point = await backUp(data, point, options)
        expect((await restore(point)).equals(data)).toBe(true)
      }
    })
    await fc.assert(property, { numRuns: 40 })
  })

  it('can reuse any range of the previous link of a chain', async () => {
    const piece = fc.record({ from: position, length, isNew: fc.boolean(), endsSegment: fc.boolean() })
    const property = fc.asyncProperty(
      fc.array(fc.array(piece, { maxLength: 8 }), { minLength: 2, maxLength: 5 }),
      async (rounds) => {
        store = createMemoryStore()
        const options = { segmentBytes: 200 * KB, compress: false }
        let data: Buffer = noise(1500 * KB)
        let point = await backUp(data, undefined, options)
        for (const pieces of rounds) {
          const written: Buffer[] = []
          const fill = (writer: ChunkWriter) => {
            for (const { from, length, isNew, endsSegment } of pieces) {
              const start = from % (data.length + 1)
              const bytes = isNew ? noise(length, from) : data.subarray(start, start + length)
              written.push(bytes)
              if (isNew) writer.write(bytes)
              let offset = start
              for (const { key, plainBytes = 0 } of isNew ? [] : point.artifacts) {
                const [first, end] = [Math.max(0, offset), Math.min(plainBytes, offset + bytes.length)]
                if (first < end) writer.reuseRange(key, first, end - first)
                offset -= plainBytes
              }
              if (endsSegment) writer.endSegment()
            }
          }
          point = await backUp(fill, point, options)
          data = Buffer.concat(written)
          expect((await restore(point)).equals(data)).toBe(true)
        }
      },
    )
    await fc.assert(property, { numRuns: 60 })
  })

  it('stores only its own changes at the end of a chain of ten, and a restore reads each object once', async () => {
    let data: Buffer = noise(3000 * KB)
    let point = await backUp(data, undefined, { segmentBytes: 500 * KB })
    for (let link = 1; link <= 10; link++) {
      for (const at of [100, 1100, 2100]) data = splice(data, (at + link * 70) * KB, 10, noise(20, link))
      point = await backUp(data, point, { compress: false, hasOnlyChunks: true })
      expect(storedBytes(point)).toBeLessThan(100 * KB)
    }
    downloads = []
    expect((await restore(point)).equals(data)).toBe(true)
    expect(downloads).toEqual([...new Set(downloads)])
    expect(new Set(downloads.map((key) => key.split('/')[0])).size).toBe(11)
  })

  it('reuses reordered data that an earlier link of the chain has stored again', async () => {
    const parts = Array.from({ length: 16 }, (_, index) => noise(128 * KB, index))
    const reversed = Buffer.concat(parts.toReversed())
    const first = await backUp(reversed, await backUp(Buffer.concat(parts)))
    const second = await backUp(reversed, first)
    expect(storedBytes(second)).toBeLessThan(storedBytes(first) / 4)
    expect((await restore(second)).equals(reversed)).toBe(true)
  })

  it.each([
    ['an insertion', (data: Buffer) => splice(data, 1000 * KB, 0, noise(10, 1))],
    ['a deletion at the start', (data: Buffer) => data.subarray(700 * KB)],
    ['an append', (data: Buffer) => Buffer.concat([data, noise(10, 1)])],
  ])('stores only the chunks around %s, and reads each base once', async (_, edit) => {
    const data = Buffer.concat([noise(1500 * KB), Buffer.alloc(600 * KB), noise(900 * KB, 2)])
    const delta = await backUp(edit(data), await backUp(data, undefined, { segmentBytes: 500 * KB }), {
      compress: false,
    })
    expect(storedBytes(delta)).toBeLessThan(40 * KB)
    expect((await restore(delta)).equals(edit(data))).toBe(true)
    expect(downloads).toEqual([...new Set(downloads)])
  })

  it('limits how often a restore reads the base if the data was reordered', async () => {
    const data = noise(2048 * KB)
    const reversed = Buffer.concat(
      Array.from({ length: 64 }, (_, index) => data.subarray(index * 32 * KB, (index + 1) * 32 * KB)).reverse(),
    )
    expect((await restore(await backUp(reversed, await backUp(data)))).equals(reversed)).toBe(true)
    expect(downloads.length).toBeLessThan(12)
  })

  it('is the object of the full backup if nothing changed, and an ordinary object if a small stream shares nothing', async () => {
    const full = await backUp(noise(900 * KB))
    expect((await backUp(noise(900 * KB), full)).artifacts).toEqual(full.artifacts)
    expect((await backUp(noise(KB, 1), full)).artifacts[0]).not.toHaveProperty('bases')
  })

  it('can be fed to a program, and fails if the base is damaged after the last copied byte', async () => {
    const full = await backUp(noise(900 * KB))
    const [delta] = (await backUp(noise(300 * KB), full)).artifacts as [Artifact]
    const count = { program: 'sh', args: ['-c', `test $(wc -c) = ${300 * KB}`] }
    await source().feed(delta, count)
    const { key } = full.artifacts[0] as Artifact
    store.overwrite(key, splice(await readObject(store, key), 899 * KB, 4, noise(4, 1)))
    await expect(source().feed(delta, count)).rejects.toMatchObject({
      code: 'INTEGRITY',
      message: expect.stringContaining(key),
    })
  })

  it('is stored intact while the memory of uploaded blocks is reused', async () => {
    const data = noise(16_000 * KB)
    const chunks = Array.from({ length: 160 }, (_, index) => data.subarray(index * 100 * KB, (index + 1) * 100 * KB))
    const sink = createArtifactSink({ store, prefix: 'long/', attempt: 1, recipients: [] })
    const artifact = await sink.storeChunked({ ...PART, stream: Readable.from(chunks) })
    expect((await restore({ artifacts: [artifact] })).equals(data)).toBe(true)
  })

  it('stores nothing if the stream fails', async () => {
    const sink = createArtifactSink({
      store,
      prefix: 'failed/',
      attempt: 1,
      recipients: [],
      deltas: await openDeltas(store),
    })
    const stream = Readable.from(
      (function* () {
        yield noise(900 * KB)
        throw new Error('the source went away')
      })(),
    )
    await expect(sink.storeChunked({ ...PART, stream })).rejects.toThrow(/the source went away/)
    expect(await store.head('failed/data.zst')).toBeUndefined()
  })
})

describe('items', () => {
  it('are reused by identity after random additions and deletions', async () => {
    const size = fc.oneof(fc.constant(0), fc.nat(3 * KB), fc.nat(600 * KB))
    const files = fc.array(fc.record({ size, state: fc.constantFrom('kept', 'kept', 'deleted', 'added') }), {
      maxLength: 12,
    })
    const property = fc.asyncProperty(files, fc.constantFrom(undefined, 200 * KB), async (list, segmentBytes) => {
      store = createMemoryStore()
      const all = list.map((file, index) => ({ ...file, identity: `file ${index}`, data: noise(file.size, index) }))
      const add = (writer: ChunkWriter, { data, identity }: (typeof all)[number]) => {
        writer.write(data)
        writer.endItem(identity)
      }
      const options = { segmentBytes, compress: false }
      const full = await backUp(
        (writer) => all.map((file) => file.state === 'added' || add(writer, file)),
        undefined,
        options,
      )
      const current = all.filter(({ state }) => state !== 'deleted')
      const fill = (writer: ChunkWriter) => {
        for (const file of current) {
          expect(writer.has(file.identity)).toBe(file.state === 'kept')
          if (file.state === 'kept') expect(writer.reuse(file.identity)).toBe(file.size)
          else add(writer, file)
        }
      }
      expect(
        (await restore(await backUp(fill, full, options))).equals(Buffer.concat(current.map(({ data }) => data))),
      ).toBe(true)
    })
    await fc.assert(property, { numRuns: 60 })
  })

  it('that a delta has stored, even in part, are reused by the later links of its chain', async () => {
    const size = fc.oneof(fc.constant(0), fc.nat(3 * KB), fc.nat(600 * KB))
    const edit = fc.record({ file: fc.nat(7), kind: fc.constantFrom('replace', 'append', 'rename', 'delete'), size })
    const rounds = fc.array(fc.array(edit, { maxLength: 6 }), { minLength: 3, maxLength: 6 })
    const property = fc.asyncProperty(rounds, fc.constantFrom(undefined, 200 * KB), async (rounds, segmentBytes) => {
      store = createMemoryStore()
      const files: ({ identity: string; data: Buffer; isStored?: boolean } | undefined)[] = []
      let point: Point | undefined
      for (const edits of rounds) {
        for (const { file, kind, size } of edits) {
          const kept = kind === 'replace' ? [] : [files[file]?.data ?? noise(0)]
          const data = Buffer.concat([...kept, noise(kind === 'rename' ? 0 : size, ++serial)])
          files[file] = kind === 'delete' ? undefined : { identity: `version ${serial}`, data }
        }
        const current = files.filter((file) => file !== undefined)
        const fill = (writer: ChunkWriter) => {
          for (const file of current) {
            expect(writer.has(file.identity)).toBe(file.isStored === true)
            if (file.isStored) expect(writer.reuse(file.identity)).toBe(file.data.length)
            else writer.write(file.data)
            if (!file.isStored) writer.endItem(file.identity)
            file.isStored = true
          }
        }
        point = await backUp(fill, point, { segmentBytes, compress: false })
        expect((await restore(point)).equals(Buffer.concat(current.map(({ data }) => data)))).toBe(true)
      }
    })
    await fc.assert(property, { numRuns: 60 })
  })

  it('keep their first contents in a chain if a delta stores other contents under the same identity', async () => {
    const write = (data: Buffer) => (writer: ChunkWriter) => {
      writer.write(data)
      writer.endItem('file')
    }
    const delta = await backUp(write(noise(50 * KB, 2)), await backUp(write(noise(50 * KB, 1))))
    expect((await restore(await backUp((writer) => writer.reuse('file'), delta))).equals(noise(50 * KB, 1))).toBe(true)
  })
})

it('limits how often a restore reads the base if new items are duplicates of later items', async () => {
  const files = Array.from({ length: 40 }, (_, index) => noise(40 * KB, index))
  const add = (writer: ChunkWriter, data: Buffer, identity: string) => {
    writer.write(data)
    writer.endItem(identity)
  }
  const full = await backUp((writer) => files.map((data, index) => add(writer, data, `${index}.jpg`)))
  const addDuplicates = (writer: ChunkWriter) => {
    for (const [index, data] of files.entries()) {
      add(writer, data, `${index}-copy.jpg`)
      writer.reuse(`${index}.jpg`)
    }
  }
  expect(
    (await restore(await backUp(addDuplicates, full))).equals(Buffer.concat(files.flatMap((data) => [data, data]))),
  ).toBe(true)
  expect(downloads.length).toBeLessThan(files.length / 2)
})

describe('segments', () => {
  it('are compressed only if their data is compressible', async () => {
    const data = Buffer.concat([noise(1024 * KB), Buffer.alloc(1024 * KB, 'text ')])
    const full = await backUp(data, undefined, { segmentBytes: 8192 * KB })
    expect(full.artifacts.map(({ compression }) => compression)).toEqual(['none', 'zstd'])
    expect((await restore(full)).equals(data)).toBe(true)
  })

  it('and bases are requested once, before the previous object has ended', async () => {
    const data = noise(40 * KB * KB)
    const full = await backUp(data, undefined, { segmentBytes: 20 * KB * KB })
    for (const { artifacts } of [full, await backUp(data, full)]) {
      downloads = []
      let position = 0
      for await (const chunk of readRanges(source(), artifacts, [{ start: 0, end: data.length }])) {
        expect(chunk.equals(data.subarray(position, position + chunk.length))).toBe(true)
        position += chunk.length
        if (position > 19 * KB * KB) await expect.poll(() => downloads).toContain(full.artifacts[1]?.key)
      }
      expect([position, downloads]).toEqual([data.length, [...new Set(downloads)]])
    }
  })

  it('report a missing one only after the bytes before it', async () => {
    const { artifacts } = await backUp(noise(1500 * KB), undefined, { segmentBytes: 500 * KB })
    await store.delete(artifacts[1]?.key ?? '')
    let bytes = 0
    const read = async () => {
      for await (const { length } of readRanges(source(), artifacts, [{ start: 0, end: 1500 * KB }])) bytes += length
    }
    await expect(read()).rejects.toThrow('is missing from the repository')
    expect(bytes).toBe(artifacts[0]?.plainBytes)
  })

  it('and bases outside a range are not downloaded', async () => {
    const data = noise(3000 * KB)
    const full = await backUp(data, undefined, { segmentBytes: 500 * KB })
    const delta = await backUp(splice(data, 10, 1), full)
    await buffer(readRanges(source(), delta.artifacts, [{ start: 2900 * KB, end: 2901 * KB }]))
    expect(downloads).toEqual([delta.artifacts[0]?.key, full.artifacts.at(-1)?.key])
  })
})

describe('the chunk index', () => {
  it('cannot be used with another secret, or if it is damaged', async () => {
    const full = (await backUp(noise(100 * KB))) as Required<Point>
    await expect(loadChunkIndex(store, [full], Buffer.alloc(32))).rejects.toMatchObject({ code: 'KEY_WRONG' })
    store.overwrite(full.chunkIndex.key, noise(full.chunkIndex.storedBytes))
    await expect(loadChunkIndex(store, [full], INDEX_SECRET)).rejects.toMatchObject({ code: 'INTEGRITY' })
  })
})
