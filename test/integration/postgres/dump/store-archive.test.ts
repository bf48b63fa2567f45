/**
 * Tests how a pg_dump archive is cut and reassembled. The archives are synthetic, so that input chunks can end at any
 * byte.
 */
import { buffer } from 'node:stream/consumers'
import { hash } from 'node:crypto'
import { existsSync, readdirSync, readlinkSync } from 'node:fs'
import { tmpdir } from 'node:os'
import fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import type { Artifact } from '../../../../src/core/records/schemas.ts'
import { openArchive } from '../../../../src/postgres/dump/measure-archive.ts'
import { findSplitArchive, streamArchive } from '../../../../src/postgres/dump/split-archive.ts'
import { type StoreArchiveOptions, storeArchive } from '../../../../src/postgres/dump/store-archive.ts'
import type { Deltas } from '../../../../src/repository/delta/chunk-writer.ts'
import { createArtifactSink } from '../../../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource } from '../../../../src/repository/stream/artifact-source.ts'
import { withProgramOutput } from '../../../../src/util/process/read-output.ts'
import { openDeltas } from '../../../support/deltas.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'

const number = (value: number) => Buffer.from([0, ...new Uint8Array(Uint32Array.of(value).buffer)])
/** The header of an archive of format 1.14 with an empty table of contents. */
const HEADER = Buffer.concat([Buffer.from('PGDMP\x01\x0e\x00\x04\x08\x01'), Buffer.alloc(12 * 5)])
const END = '\\.\n\n\n'

const encodeTable = (id: number, pieces: string[]) =>
  Buffer.concat([
    Buffer.of(1),
    number(id),
    ...[...pieces, ''].flatMap((piece) => [number(piece.length), Buffer.from(piece)]),
  ])
const encodeArchive = (tables: string[][], firstId = 1) =>
  Buffer.concat([HEADER, ...tables.map((rows, index) => encodeTable(firstId + index, [...rows, END]))])
/** Holdfast reassembles a table of up to 1 MiB as one piece. */
const reassembled = (tables: string[][]) =>
  Buffer.concat([HEADER, ...tables.map((rows, index) => encodeTable(1 + index, [rows.join('') + END]))])

const makeRows = (count: number, seed = '') =>
  Array.from({ length: count }, (_, n) => `${n}\t${hash('sha256', `${seed} ${n}`)}\n`)

function* readInChunks(bytes: Buffer, size: number): Generator<Buffer> {
  const shared = Buffer.alloc(size)
  for (let at = 0; at < bytes.length; at += size) yield shared.subarray(0, bytes.copy(shared, 0, at))
}

const SIZES = { own: 50_000, object: 10_000_000 }
const store = createMemoryStore()
const source = createArtifactSource({ store })
let backups = 0
const openSink = (deltas?: Deltas) =>
  createArtifactSink({ store, prefix: `${++backups}/`, attempt: 1, recipients: [], deltas })

async function storeBytes(bytes: Buffer, options: Partial<StoreArchiveOptions> = {}, inputBytes = 65_536) {
  const archive = await openArchive(readInChunks(bytes, inputBytes))
  return (await storeArchive(archive, { sink: openSink(), sizes: SIZES, ...options })).artifacts
}

async function readBack(artifacts: Artifact[]): Promise<string> {
  const split = findSplitArchive({ artifacts })
  return (await buffer(split ? streamArchive(split, source) : await source.read(artifacts[0] as Artifact))).toString(
    'latin1',
  )
}

/**
 * Stores a full backup and a delta, checks the delta's content, and returns its data's size as a fraction of the full
 * backup's.
 */
async function measureDelta(before: string[][], after: string[][]): Promise<number> {
  const sink = openSink(await openDeltas(store))
  const artifacts = await storeBytes(encodeArchive(before, 7), { sink })
  const deltas = await openDeltas(store, { artifacts, chunkIndex: await sink.storeChunkIndex(artifacts) })
  const delta = await storeBytes(encodeArchive(after), { sink: openSink(deltas) }, 1001)
  expect((await readBack(delta)) === reassembled(after).toString('latin1')).toBe(true)
  const sum = (list: Artifact[]) => list.reduce((total, { storedBytes }) => total + storedBytes, 0)
  return sum(delta.filter(({ key }) => !artifacts.some((base) => base.key === key))) / sum(artifacts)
}

it('reassembles the same rows for any table sizes, row sizes and input chunks', async () => {
  const row = fc.constantFrom('\n', 'a\n', `${'b'.repeat(5000)}\n`, `${'c'.repeat(40_000)}\n`)
  const tables = fc.array(fc.array(row, { maxLength: 6 }), { maxLength: 4 })
  await fc.assert(
    fc.asyncProperty(tables, fc.constantFrom(101, 4096, 65_536), async (rows, inputBytes) => {
      expect(
        (await readBack(await storeBytes(encodeArchive(rows), {}, inputBytes))) ===
          reassembled(rows).toString('latin1'),
      ).toBe(true)
    }),
    { numRuns: 20, examples: [[[['a\n', '\n', 'abcdefgh\n'], [], ['b\n']], 1]] },
  )
})

it('stores a small archive as one object, and gives a large table its own object', async () => {
  const sizes = async (tables: string[][]) =>
    (await storeBytes(encodeArchive(tables))).map(({ part, plainBytes }) => [part, plainBytes])
  expect(await sizes([['a\n']])).toEqual([['database', expect.any(Number)]])
  expect(await sizes([['a\n'], ['b\n'], Array(30_000).fill('c\n'), ['d\n']])).toEqual([
    ['database/contents', HEADER.length],
    ['database/data/000001', 14],
    ['database/data/000002', 60_005],
    ['database/data/000003', 7],
  ])
})

it('stores little after rows were deleted and updated, although the dump IDs and the input chunks differ', async () => {
  const rows = makeRows(14_000)
  expect(await measureDelta([rows], [rows.slice(140).with(7000, 'updated\n')])).toBeLessThan(0.1)
})

it('stores little after an insertion into a huge row', async () => {
  const value = makeRows(14_000).join('').replaceAll('\n', ' ')
  expect(await measureDelta([[`${value}\n`]], [[`inserted${value}\n`]])).toBeLessThan(0.1)
})

it('joins the archives of several pg_dump processes under the IDs of the first', async () => {
  const sink = openSink()
  const tables = [makeRows(3), makeRows(1000), makeRows(2)]
  const first = await storeBytes(encodeArchive(tables.slice(0, 1)), { sink, stream: { number: 0 } })
  const second = await storeBytes(encodeArchive(tables.slice(1), 50), {
    sink,
    stream: { number: 1, mapId: (id) => id - 48 },
  })
  expect(await readBack([...first, ...second])).toBe(reassembled(tables).toString('latin1'))
})

it('fails if the archive ends within a table', async () => {
  await expect(storeBytes(encodeArchive([makeRows(1000)]).subarray(0, -3))).rejects.toThrow('it is truncated')
})

it.each([7, 1000, 131_072])(
  'finds the same chunks if pg_dump writes pieces of %i bytes, like version 19',
  async (size) => {
    const rows = [...makeRows(700), `${'long '.repeat(9000)}\n`, '\n', ...makeRows(700, 'more')]
    const text = rows.join('') + END
    const pieces = Array.from({ length: Math.ceil(text.length / size) }, (_, at) =>
      text.slice(at * size, (at + 1) * size),
    )
    const sink = openSink(await openDeltas(store))
    const artifacts = await storeBytes(encodeArchive([rows]), { sink })
    const deltas = await openDeltas(store, { artifacts, chunkIndex: await sink.storeChunkIndex(artifacts) })

    const delta = await storeBytes(Buffer.concat([HEADER, encodeTable(1, pieces)]), { sink: openSink(deltas) }, 4099)
    expect(delta.map(({ key }) => key)).toEqual(artifacts.map(({ key }) => key))
  },
)

describe('in a thread', () => {
  const tables = [makeRows(5), makeRows(70_000), [`${makeRows(9000, 'long').join('').replaceAll('\n', ' ')}\n`], []]

  /** Stores the output of a shell script that gets `stdin`, as a stand-in for pg_dump. */
  const storeOutput = (
    stdin: Buffer,
    { script = 'cat', sink = openSink(), stop = new AbortController(), cancels = false } = {},
  ) =>
    withProgramOutput(
      { program: 'sh', args: ['-c', script], stdin },
      { folder: tmpdir(), signal: stop.signal },
      async (output) => {
        const openChunked: typeof sink.openChunked = (part) =>
          Object.assign(sink.openChunked(part), cancels && { drain: async () => stop.abort() })
        return storeArchive(await openArchive(output.chunks), { sink: { ...sink, openChunked }, sizes: SIZES, output })
      },
    )

  /** The named pipes are the only open files that were deleted. */
  const listOpenPipes = () =>
    readdirSync('/proc/self/fd').filter(
      (fd) => existsSync(`/proc/self/fd/${fd}`) && /-\w{12} \(deleted\)$/.test(readlinkSync(`/proc/self/fd/${fd}`)),
    )

  it('finds the same chunks and objects as the main thread', async () => {
    const sink = openSink(await openDeltas(store))
    const { artifacts } = await storeOutput(encodeArchive(tables), { sink })
    const describeObject = async (artifact: Artifact) => {
      const { plainBytes, blocks } = artifact
      return [hash('sha256', await buffer(await source.read(artifact))), plainBytes, blocks]
    }
    const listContents = (list: Artifact[]) => Promise.all(list.map(describeObject))
    expect(await listContents(artifacts)).toEqual(await listContents(await storeBytes(encodeArchive(tables))))

    const deltas = await openDeltas(store, { artifacts, chunkIndex: await sink.storeChunkIndex(artifacts) })
    const delta = await storeBytes(encodeArchive(tables), { sink: openSink(deltas) })
    expect(delta.reduce((sum, { storedBytes }) => sum + storedBytes, 0)).toBeLessThan(1000)
  })

  it('stores a small archive whose writer has exited already', async () => {
    const { artifacts } = await storeOutput(encodeArchive([['a\n']]))
    expect(await readBack(artifacts)).toBe(reassembled([['a\n']]).toString('latin1'))
  })

  it.each([
    ['between two tables', 'cat; echo lost connection >&2; exit 1', 'lost connection'],
    ['within a table', 'head -c -9; echo lost connection >&2; exit 1', 'lost connection'],
    ['without an error', 'head -c -9', 'it is truncated'],
  ])('fails if the program stops %s', async (_, script, message) => {
    await expect(storeOutput(encodeArchive(tables), { script })).rejects.toThrow(message)
  })

  it('ends if it is cancelled while the program is silent', async () => {
    const stored = storeOutput(encodeArchive(tables), { script: 'cat; exec sleep infinity', cancels: true })
    await expect(stored).rejects.toMatchObject({ code: 'CANCELLED' })
  })

  it('throws the error of an upload, and closes the pipe', async () => {
    const full = { ...store, put: () => Promise.reject(new Error('the store is full')) }
    const sink = createArtifactSink({ store: full, prefix: 'full/', attempt: 1, recipients: [] })
    await expect(storeOutput(encodeArchive(tables), { sink })).rejects.toThrow('the store is full')
    expect(listOpenPipes()).toEqual([])
  })
})
