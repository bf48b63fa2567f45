/** Tests how the pieces of an open segment are joined, listed, replicated and deleted. */
import { randomBytes } from 'node:crypto'
import { readFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, beforeEach, expect, it } from 'vitest'
import { discardIfLocalIsLonger, fetchWal } from '../../../../src/repository/wal/fetch.ts'
import { listWalFiles, summarizeWalArchive } from '../../../../src/repository/wal/list.ts'
import { markLostFiles, omitLostFiles } from '../../../../src/repository/wal/lost-files.ts'
import { formatPieceName } from '../../../../src/repository/wal/pieces.ts'
import { deleteSupersededPieces } from '../../../../src/repository/wal/prune.ts'
import { pushStreamedWal } from '../../../../src/repository/wal/push.ts'
import { replicateWal } from '../../../../src/repository/wal/replicate.ts'
import { type ArchiveUnderTest, createArchive, MIB } from '../../../support/archive.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'

const SEGMENT = '000000010000000000000003'
const BODY = randomBytes(MIB)
let under: ArchiveUnderTest
let archive: ReturnType<ArchiveUnderTest['on']>

const push = async (name: string, body = BODY, systemId = '7') =>
  pushStreamedWal(archive, [{ name, bytes: body }], {
    systemId,
    segmentBytes: MIB,
    signal: new AbortController().signal,
  })
const pushPiece = (from: number, to: number) =>
  push(formatPieceName({ segment: SEGMENT, from, to }), BODY.subarray(from, to))
const listNames = async () => (await listWalFiles(archive)).files.map(({ name }) => name)
const cleanUp = async () => deleteSupersededPieces(archive, (await listWalFiles(archive)).files)

async function expectFetched(bytes: number, from = archive): Promise<void> {
  await fetchWal(from, SEGMENT, join(under.dir, 'out'))
  expect((await readFile(join(under.dir, 'out'))).equals(Buffer.concat([BODY.subarray(0, bytes)], MIB))).toBe(true)
}

beforeAll(async () => {
  under = await createArchive()
})
afterAll(() => under.destroy())
beforeEach(async () => {
  archive = under.on(createMemoryStore())
  await pushPiece(0, 100)
})

it('joins overlapping pieces up to the first missing byte, and pads them with zeros', async () => {
  await Promise.all([pushPiece(0, 150), pushPiece(100, 300), pushPiece(301, 400)])
  await expectFetched(300)
})

it('fails for a damaged piece, instead of ending the WAL there', async () => {
  await pushPiece(100, 200)
  await archive.store.delete((await listWalFiles(archive)).files[1]?.objects[0] ?? '')
  await expect(expectFetched(100)).rejects.toMatchObject({ code: 'INTEGRITY' })
})

it('stores no piece whose size differs from its range', async () => {
  const name = formatPieceName({ segment: SEGMENT, from: 100, to: 200 })
  await expect(push(name, BODY.subarray(100, 150))).rejects.toMatchObject({ code: 'INTEGRITY' })
  expect(await listNames()).toHaveLength(1)
})

it('stores a piece again if the disk cannot read its record', async () => {
  const { store } = archive
  const badSector = Object.assign(new Error('input/output error'), { code: 'EIO' })
  const get: typeof store.get = (key, options) =>
    key.endsWith('.piece/wal.json') ? Promise.reject(badSector) : store.get(key, options)
  archive = under.on({ ...store, get })
  await pushPiece(0, 100)
  await expectFetched(100)
})

it('replicates the intact copy of a piece that was stored again', async () => {
  await archive.store.delete((await listWalFiles(archive)).files[0]?.objects[0] ?? '')
  await pushPiece(0, 100)
  const replica = createMemoryStore()
  expect(await replicateWal(archive, replica, await listNames(), {})).toMatchObject({ segments: 1, unusable: [] })
  await expectFetched(100, under.on(replica))
})

it('takes a lost file for a gap only if no replica has it', async () => {
  const replica = createMemoryStore()
  await replicateWal(archive, replica, await listNames(), {})
  await archive.store.delete((await listWalFiles(archive)).files[0]?.objects[0] ?? '')
  expect(await markLostFiles(archive, (await listWalFiles(archive)).files)).toBe(true)
  const { files } = await listWalFiles(archive)
  expect(await omitLostFiles(archive, files)).toEqual([])
  const replicated = { ...archive, replicas: async () => [under.on(replica)] }
  expect(await omitLostFiles(replicated, files)).toEqual(files)
})

it.each(['data', 'record'])(
  'takes only the damaged %s of a piece from a replica that lacks the next piece',
  async (part) => {
    const replica = createMemoryStore()
    await replicateWal(archive, replica, await listNames(), {})
    await pushPiece(100, 200)
    const data = (await listWalFiles(archive)).files[0]?.objects[0] ?? ''
    const key = part === 'data' ? data : join(dirname(data), 'wal.json')
    await archive.store.put(key, Buffer.from('damaged'), { ifAbsent: false })
    const replicated = { ...archive, replicas: async () => [under.on(replica)] }
    await expectFetched(200, replicated)
  },
)

it('fetches the whole segment if it replaces the pieces meanwhile', async () => {
  const head = async (key: string) => {
    if (key.includes('.piece/')) await push(SEGMENT).then(cleanUp)
    return archive.store.head(key)
  }
  await expectFetched(MIB, { ...archive, store: { ...archive.store, head } })
})

it('reports a gap between an incomplete segment and the next one', async () => {
  expect(await summarizeWalArchive(archive)).toMatchObject({ segmentBytes: MIB, gaps: [] })
  await push('000000010000000000000004')
  expect((await summarizeWalArchive(archive)).gaps).toEqual([{ from: SEGMENT, to: SEGMENT, segments: 1 }])
})

it('deletes pieces only for the whole segment of the same cluster and timeline', async () => {
  await Promise.all([push(SEGMENT, BODY, '8'), push('000000020000000000000003')]).then(cleanUp)
  expect((await listNames()).join()).toContain('.piece')
  await push(SEGMENT).then(cleanUp)
  expect((await listNames()).join()).not.toContain('.piece')
})

it('replicates pieces, and skips one that was deleted after the listing', async () => {
  const replica = createMemoryStore()
  const names = [...(await listNames()), `7/${formatPieceName({ segment: SEGMENT, from: 100, to: 200 })}`]
  expect(await replicateWal(archive, replica, names, {})).toMatchObject({ segments: 1, unusable: [] })
  await expectFetched(100, under.on(replica))
})

it.each([
  ['yields to a longer local copy', BODY, true],
  ['replaces a recycled file of the same name', randomBytes(MIB), false],
])('a joined segment %s', async (_, local, isDiscarded) => {
  const destination = join(await under.file(SEGMENT, local), '../RECOVERYXLOG')
  const record = await fetchWal(archive, SEGMENT, destination)
  expect(record && (await discardIfLocalIsLonger(record, destination))).toBe(isDiscarded)
})
