/** Streams the WAL of a real server while temporary files vanish, and while the end of the archive is damaged. */
import { glob, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it, onTestFinished, vi } from 'vitest'
import { loadConfig } from '../../../src/config/load.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { queryColumn } from '../../../src/postgres/connection/client.ts'
import { createCatalog } from '../../../src/repository/catalog/catalog.ts'
import { signRecord } from '../../../src/repository/catalog/signed-records.ts'
import { createInspection } from '../../../src/repository/check/inspection.ts'
import { checkWalArchive } from '../../../src/repository/check/wal-archive.ts'
import { createFolderStore } from '../../../src/repository/stores/folder/store.ts'
import { listObjects } from '../../../src/repository/stores/store.ts'
import { createArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { type ArchivedWalFile, listWalFiles } from '../../../src/repository/wal/files.ts'
import {
  parseWalName,
  readWalRecord,
  walFilePrefix,
  walRecordKey,
  walRecordSchema,
} from '../../../src/repository/wal/layout.ts'
import { listPieceChains } from '../../../src/repository/wal/pieces.ts'
import type { WritableWalArchive } from '../../../src/repository/wal/push.ts'
import { contextFor } from '../../conformance/driver.ts'
import { type BasebackupSource, createBasebackupSource, listStored } from '../../support/basebackup.ts'
import { signer, verifier } from '../../support/catalog.ts'
import { loseSlot, promoteInPlace, startReceiver } from '../../support/wal-stream.ts'

let source: BasebackupSource
let archive: WritableWalArchive
let full: Manifest
let receiver: ReturnType<typeof startReceiver>
let ids: number[]

const sql = (text: string) => source.cluster.query(text)
const listFiles = async () => (await listWalFiles(archive)).files
const readWindows = (...manifests: Manifest[]) => source.driver.pointInTime?.window?.(listStored(...manifests))
const getRecordPath = ({ name }: ArchivedWalFile) => join(source.store, walRecordKey('shop', parseWalName(name)))
const getDataPath = ({ objects }: ArchivedWalFile) => join(source.store, objects[0] ?? '')

/** Commits a row, and starts a receiver that stores it. A new receiver stores its first piece soonest. */
async function streamRow(): Promise<void> {
  await receiver.stop()
  await sql(`insert into orders values (${ids.push(ids.length + 1)})`)
  receiver = startReceiver(source.cluster, archive)
  await receiver.catchUp()
}

async function recoverToEnd(manifest = full): Promise<unknown[]> {
  const dir = source.scratch()
  const { target } = await source.driver.restore(contextFor(), manifest, source.artifacts, {
    dir,
    to: { endOfLog: true },
  })
  return queryColumn(target.connection, 'select id from public.orders order by id').finally(() =>
    source.driver.destroy({ dir }),
  )
}

async function listDamage(): Promise<string[]> {
  const { store } = archive
  const options = { ...contextFor(), store, verifier, catalog: createCatalog(archive), extent: 'all' as const }
  const inspection = createInspection({ ...options, suspects: new Set(), intact: new Set() })
  return (await checkWalArchive(inspection, 'shop', [])).map(({ problem }) => problem)
}

/** Stops the receiver, and returns the pieces of the open segment. */
async function stopWithPieces(): Promise<ArchivedWalFile[]> {
  await streamRow()
  await streamRow()
  await receiver.stop()
  return listPieceChains(await listFiles()).at(-1) ?? []
}

/** Stops the receiver at the end of a segment, and returns that segment. */
async function stopWithWholeSegment(): Promise<ArchivedWalFile> {
  await streamRow()
  const [row] = await sql('select pg_walfile_name(pg_switch_wal()) as name')
  await receiver.catchUp()
  await receiver.stop()
  const files = await listFiles()
  const isLater = ({ name }: ArchivedWalFile) => parseWalName(name).name.slice(0, 24) > String(row?.['name'])
  // The server may have begun the next segment meanwhile.
  for (const file of files.filter(isLater)) await rm(join(getRecordPath(file), '..'), { recursive: true })
  return files.find(({ name }) => name.endsWith(String(row?.['name']))) as ArchivedWalFile
}

/** Signs an empty piece, as a receiver once did after its temporary file was deleted. */
async function signEmptyPiece(file: ArchivedWalFile): Promise<void> {
  const name = parseWalName(file.name)
  const { record } = await readWalRecord(archive, name)
  const sink = createArtifactSink({ ...archive, prefix: walFilePrefix('shop', name), attempt: 1 })
  const artifact = await sink.storeBytes({ part: 'empty', role: 'wal', required: true, bytes: Buffer.alloc(0) })
  const empty = walRecordSchema.parse({ ...record, artifact })
  await overwrite(getRecordPath(file), signRecord(archive, walRecordSchema, empty).bytes)
}

const overwrite = (path: string, bytes: Buffer | string) => rm(path).then(() => writeFile(path, bytes))
const flipBit = async (path: string) =>
  overwrite(path, Buffer.from((await readFile(path)).map((byte, at) => (at === 200 ? byte ^ 1 : byte))))

const DAMAGE = {
  'empty data': (file: ArchivedWalFile) => overwrite(getDataPath(file), ''),
  'missing data': (file: ArchivedWalFile) => rm(getDataPath(file)),
  'a changed bit in the data': (file: ArchivedWalFile) => flipBit(getDataPath(file)),
  'a changed bit in the record': (file: ArchivedWalFile) => flipBit(getRecordPath(file)),
}

beforeEach(async () => {
  source = await createBasebackupSource({ stream: true, settings: { max_slot_wal_keep_size: '16MB' } })
  const { recipients } = (await loadConfig(join(source.root, 'etc/holdfast.yaml'))).encryption
  const store = await createFolderStore(source.store)
  archive = { archive: 'shop', store, signer, verifier, recipients, compressionLevel: 1 }
  ids = []
  await sql('create table orders (id int)')
  receiver = startReceiver(source.cluster, archive)
  await receiver.catchUp()
  full = await source.take('full')
})
afterEach(async () => {
  await receiver?.stop()
  await source?.destroy()
})

it('loses no commit if the temporary folder is emptied while a segment is open', async () => {
  const folder = join(source.root, 'temporary')
  await mkdir(folder)
  vi.stubEnv('TMPDIR', folder)
  onTestFinished(() => void vi.unstubAllEnvs())
  await streamRow()
  for await (const file of glob(join(folder, '**/0*'))) await rm(file)
  await sql(`insert into orders values (${ids.push(ids.length + 1)})`)
  await receiver.catchUp()
  vi.unstubAllEnvs()
  expect(await recoverToEnd()).toEqual(ids)
})

it('reports a signed piece that is shorter than its range, and receives it again', async () => {
  await signEmptyPiece((await stopWithPieces()).at(-1) as ArchivedWalFile)
  expect(await listDamage()).toEqual([expect.stringContaining('the piece has 0 bytes, but its range has')])
  await expect(recoverToEnd()).rejects.toThrow('the piece has 0 bytes')
  await streamRow()
  expect(await listDamage()).toEqual([])
  expect(await recoverToEnd()).toEqual(ids)
})

it('receives damaged pieces again, also repeatedly, and changes no stored object', async () => {
  await streamRow()
  await streamRow()
  const pieces = await stopWithPieces()
  for (const [at, damage] of Object.values(DAMAGE).entries()) await damage(pieces.at(-1 - at) as ArchivedWalFile)
  const before = await listObjects(archive.store, 'holdfast/wal/')
  await streamRow()
  expect(await listObjects(archive.store, 'holdfast/wal/')).toEqual(expect.arrayContaining(before))

  await receiver.stop()
  for (const file of await listFiles())
    if (file.lastCopy) await overwrite(getRecordPath(file).replace('.json', '.2.json'), '')
  await streamRow()
  expect(await listDamage()).toEqual([])
  expect(await recoverToEnd()).toEqual(ids)
  await source.take('full')
})

it.each(['empty data', 'a changed bit in the record'] as const)(
  'receives the last segment again after %s',
  async (kind) => {
    await DAMAGE[kind](await stopWithWholeSegment())
    await streamRow()
    expect(await listDamage()).toEqual([])
    expect(await recoverToEnd()).toEqual(ids)
  },
)

it('stores damaged timeline histories again', async () => {
  await receiver.stop()
  await promoteInPlace(source.cluster)
  await promoteInPlace(source.cluster)
  await streamRow()
  await receiver.stop()
  const histories = (await listFiles()).filter(({ name }) => name.endsWith('.history'))
  expect(histories).toHaveLength(2)
  for (const file of histories) await DAMAGE['a changed bit in the record'](file)
  await streamRow()
  expect(await listDamage()).toEqual([])
  expect(await recoverToEnd()).toEqual(ids)
})

it('ends the window before a damaged piece that the server no longer has, until the piece is repaired', async () => {
  const [intact, damaged] = (await stopWithPieces()).slice(-2) as [ArchivedWalFile, ArchivedWalFile]
  const bytes = await readFile(getDataPath(damaged))
  await DAMAGE['a changed bit in the data'](damaged)
  await loseSlot(source.cluster)
  await streamRow()
  const next = await source.take('full')
  const readFirstEnd = async () => (await readWindows(full, next))?.windows[0]?.to.time
  const readLastCommit = async ({ name }: ArchivedWalFile) =>
    (await readWalRecord(archive, parseWalName(name))).record.lastCommitAt
  expect(await readLastCommit(intact)).not.toBe(await readLastCommit(damaged))
  expect(await readFirstEnd()).toBe(await readLastCommit(intact))
  expect(await recoverToEnd(next)).toEqual(ids)

  await overwrite(getDataPath(damaged), bytes)
  expect(await readFirstEnd()).toBe(await readLastCommit(damaged))
})

it('records a gap for a damaged segment if the server has only the WAL after it', async () => {
  const segment = await stopWithWholeSegment()
  await DAMAGE['empty data'](segment)
  await sql('select pg_drop_replication_slot(slot_name) from pg_replication_slots')
  await sql('checkpoint')
  await rm(join(source.cluster.dataDir, 'pg_wal', parseWalName(segment.name).name), { force: true })
  await streamRow()
  expect((await readWindows(full))?.gaps).toMatchObject([{ missing: 1 }])
  expect(receiver.state.position?.firstWal).toSatisfy((wal: string) => wal > parseWalName(segment.name).name)
  expect(await listDamage()).toEqual([expect.stringContaining('has 0 bytes')])
})

it('reports the time of the last commit if the WAL ends before the target', async () => {
  await streamRow()
  const between = new Date().toISOString()
  await streamRow()
  const dir = source.scratch()
  const to = { time: '2999-01-01T00:00:00Z', timeline: 1, acceptsEarlierEnd: true }
  const { stoppedAt, stoppedEarly } = await source.driver.restore(contextFor(), full, source.artifacts, { dir, to })
  await source.driver.destroy({ dir })
  expect(stoppedEarly).toBe('end-of-wal')
  expect(Date.parse(stoppedAt?.time ?? '')).toBeGreaterThanOrEqual(Date.parse(between))
})
