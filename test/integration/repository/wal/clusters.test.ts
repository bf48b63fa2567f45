/**
 * Tests that an archive keeps the WAL of PostgreSQL clusters apart, including files that earlier versions stored
 * without a cluster.
 */
import { mkdir, mkdtemp, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import type { Manifest } from '../../../../src/core/records/schemas.ts'
import { planWalPruning } from '../../../../src/drivers/postgres-physical/basebackup/wal-archive.ts'
import { signRecord } from '../../../../src/repository/catalog/signed-records.ts'
import { readObject } from '../../../../src/repository/stores/store.ts'
import { identifyWalFiles, listIdentifiedWalFiles } from '../../../../src/repository/wal/clusters.ts'
import { fetchWal } from '../../../../src/repository/wal/fetch.ts'
import { parseWalName, readWalRecord, walRecordKey, walRecordSchema } from '../../../../src/repository/wal/layout.ts'
import { listWalFiles, summarizeWalArchive } from '../../../../src/repository/wal/list.ts'
import { deleteWalFiles, selectWalFilesBefore } from '../../../../src/repository/wal/prune.ts'
import { pushWal } from '../../../../src/repository/wal/push.ts'
import { replicateWal } from '../../../../src/repository/wal/replicate.ts'
import { makeIdentity } from '../../../support/age.ts'
import { type ArchiveUnderTest, createArchive, MIB, segmentBytes } from '../../../support/archive.ts'
import { createMemoryStore, type MemoryStore } from '../../../support/memory-store.ts'

const OLD = '7000000000000000001'
const NEW = '7000000000000000002'
const HISTORY = '00000002.history'
const segment = (number: number, timeline = 1) =>
  `0000000${timeline}${number.toString(16).toUpperCase().padStart(16, '0')}`

let fixture: ArchiveUnderTest
let store: MemoryStore
beforeAll(async () => {
  fixture = await createArchive()
})
afterAll(() => fixture.destroy())
beforeEach(() => {
  store = createMemoryStore()
})

/** Writes a segment or history file into the `pg_wal` of a new data directory, and returns its path. */
async function writeWalFile(systemId: string, name: string): Promise<string> {
  const dataDir = await mkdtemp(join(fixture.dir, 'data-'))
  for (const folder of ['global', 'pg_wal']) await mkdir(join(dataDir, folder))
  const content = segmentBytes()
  content.writeUInt16LE(2, 2)
  content.writeBigUInt64LE(BigInt(systemId), 24)
  content.writeUInt32LE(MIB, 32)
  await writeFile(join(dataDir, 'global', 'pg_control'), content.subarray(24, 32))
  await writeFile(join(dataDir, 'pg_wal', name), name === HISTORY ? `1\t0/200000\tcluster ${systemId}\n` : content)
  return join(dataDir, 'pg_wal', name)
}

async function push(systemId: string, name: string): Promise<string> {
  const path = await writeWalFile(systemId, name)
  await pushWal(fixture.on(store), path)
  return path
}

/** Archives a file with a record outside the folder of its cluster, as earlier versions did. */
async function pushUnlabeled(systemId: string, name: string): Promise<string> {
  const path = await push(systemId, name)
  const labeled = parseWalName(`${systemId}/${name}`)
  const { signature: _, ...record } = (await readWalRecord(fixture.on(store), labeled)).record
  const artifact = { ...record.artifact, key: record.artifact.key.replace(`${systemId}/`, '') }
  const { bytes } = signRecord(fixture.on(store), walRecordSchema, { ...record, artifact, systemId: undefined })
  await store.put(artifact.key, await readObject(store, record.artifact.key), { ifAbsent: true })
  await store.put(walRecordKey('shop', parseWalName(name)), bytes, { ifAbsent: true })
  for (const key of [walRecordKey('shop', labeled), record.artifact.key]) await store.delete(key)
  return path
}

/** Returns true if fetching `name` yields the content of the file `path`, or undefined if the file is not archived. */
async function fetchesAs(name: string, path: string, from = store): Promise<boolean | undefined> {
  const destination = join(fixture.dir, 'fetched')
  return (
    (await fetchWal(fixture.on(from), name, destination)) && (await readFile(destination)).equals(await readFile(path))
  )
}

describe('two clusters in one archive', () => {
  it.each([segment(1), HISTORY])('each keep their own %s, also in a replica', async (name) => {
    const paths = { [OLD]: await push(OLD, name), [NEW]: await push(NEW, name) }
    const replica = createMemoryStore()
    const names = (await listWalFiles(fixture.on(store))).files.map((file) => file.name)
    await replicateWal(fixture.on(store), replica, names, {})
    for (const from of [store, replica])
      for (const [systemId, path] of Object.entries(paths))
        expect(await fetchesAs(`${systemId}/${name}`, path, from)).toBe(true)
    await expect(fetchesAs(name, paths[OLD])).rejects.toMatchObject({ code: 'TARGET_AMBIGUOUS' })
  })

  it('never receive a file of the other cluster', async () => {
    const path = await push(OLD, HISTORY)
    expect(await fetchesAs(`${NEW}/${HISTORY}`, path)).toBeUndefined()
    expect(await fetchesAs(HISTORY, path)).toBe(true)
  })

  it('have no gap between them, and do not fill the gaps of each other', async () => {
    for (const number of [1, 3]) await push(OLD, segment(number))
    for (const number of [2, 3]) await push(NEW, segment(number))
    const { gaps } = await summarizeWalArchive(fixture.on(store))
    expect(gaps).toEqual([{ systemId: OLD, from: segment(2), to: segment(2), segments: 1 }])
  })

  it('are pruned by hand one at a time', async () => {
    for (const systemId of [OLD, NEW]) for (const number of [1, 2]) await push(systemId, segment(number))
    const files = await listIdentifiedWalFiles(fixture.on(store))
    expect(() => selectWalFilesBefore(files, segment(2), 'shop')).toThrow(
      expect.objectContaining({ code: 'TARGET_AMBIGUOUS' }),
    )
    await deleteWalFiles(fixture.on(store), selectWalFilesBefore(files, `${NEW}/${segment(2)}`, 'shop'))
    const remaining = (await listWalFiles(fixture.on(store))).files.map(({ name }) => name)
    expect(remaining).toEqual([`${OLD}/${segment(1)}`, `${OLD}/${segment(2)}`, `${NEW}/${segment(2)}`])
  })
})

describe('a file that an earlier version archived', () => {
  it('is fetched only by its own cluster', async () => {
    for (const name of [segment(2, 2), HISTORY]) {
      const path = await pushUnlabeled(OLD, name)
      expect(await fetchesAs(`${OLD}/${name}`, path)).toBe(true)
      expect(await fetchesAs(`${NEW}/${name}`, path)).toBeUndefined()
    }
  })

  it('conflicts only with different content from its own cluster', async () => {
    const path = await pushUnlabeled(OLD, segment(1))
    expect(await pushWal(fixture.on(store), path)).toMatchObject({ outcome: 'same' })
    await expect(push(OLD, segment(1))).rejects.toMatchObject({ code: 'STORE_CONFLICT' })
    expect(await fetchesAs(`${NEW}/${segment(1)}`, await push(NEW, segment(1)))).toBe(true)
  })

  it('is listed without a cluster if the decryption key is missing or wrong', async () => {
    await pushUnlabeled(OLD, segment(1))
    const wrongKey = await makeIdentity(await mkdtemp(join(fixture.dir, 'key-')))
    for (const identityFile of [undefined, join(fixture.dir, 'missing'), wrongKey.file])
      expect(await listIdentifiedWalFiles({ ...fixture.on(store), identityFile })).toMatchObject([
        { name: segment(1), systemId: undefined },
      ])
  })

  it('is assigned to its cluster if two clusters have written to the archive', async () => {
    const written = [
      [OLD, segment(1)],
      [OLD, HISTORY],
      [OLD, segment(2, 2)],
      [OLD, segment(3, 2)],
      [NEW, segment(4)],
      [NEW, segment(5)],
    ] as const
    for (const [systemId, name] of written) await pushUnlabeled(systemId, name)
    const files = written.map(([, name], index) => ({ name, archivedAt: new Date(index), storedBytes: 1, objects: [] }))
    expect((await identifyWalFiles(fixture.on(store), files)).map(({ systemId, name }) => [systemId, name])).toEqual(
      written,
    )
  })
})

describe('retention', () => {
  const now = Date.parse('2026-12-20T00:00:00Z')
  const ago = (days: number) => new Date(now - days * 86_400_000)
  const point = (systemId: string, days: number, number: number) =>
    ({
      id: `${systemId} ${days}`,
      completedAt: ago(days).toISOString(),
      consistency: { systemId, backup: { walStart: segment(number), archive: 'shop' } },
    }) as unknown as Manifest
  const list = (prefix: string, days: number, numbers: number[]) =>
    numbers.map((number) => ({ name: prefix + segment(number), archivedAt: ago(days), storedBytes: 1, objects: [] }))

  // The new cluster has lower WAL positions than the old one, as after initdb.
  describe.each([`${OLD}/`, ''])('with the old WAL under the prefix "%s"', (prefix) => {
    const files = [...list(prefix, 30, [50, 51, 52]), ...list(`${NEW}/`, 20, [1, 2, 3])]
    const config = { wal: { archive: 'shop', previousArchives: [] }, pitrWindow: '7d' }
    const plan = (...points: Manifest[]) =>
      planWalPruning(config, { archive: 'shop', files, points, before: ago(1) }, now).prunable

    it('keeps the WAL of a new cluster that has no backup yet', () => {
      expect(plan(point(OLD, 30, 51))).toEqual([prefix + segment(50)])
    })

    it('prunes each cluster up to its own base backup', () => {
      expect(plan(point(OLD, 30, 51), point(NEW, 3, 2))).toEqual([prefix + segment(50), `${NEW}/${segment(1)}`])
    })

    it('prunes all WAL of the old cluster after the window has passed it', () => {
      expect(plan(point(OLD, 30, 51), point(NEW, 10, 2))).toEqual(files.slice(0, 4).map(({ name }) => name))
    })
  })
})
