/** Files that other programs leave in a folder repository. */
import { mkdir, mkdtemp, readdir, rm, utimes, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { afterEach, beforeEach, expect, it } from 'vitest'
import type { Config } from '../../../src/config/schema.ts'
import { createDoctorRecorder } from '../../../src/monitoring/doctor/report.ts'
import { checkRepositories } from '../../../src/monitoring/doctor/repositories-and-temporal.ts'
import { createCatalog } from '../../../src/repository/catalog/catalog.ts'
import { lostWritesPrefix, manifestKey, pointPrefix } from '../../../src/repository/catalog/layout.ts'
import { findForeignFiles, isForeignKey } from '../../../src/repository/foreign-files.ts'
import { createFolderStore } from '../../../src/repository/stores/folder/store.ts'
import type { Store } from '../../../src/repository/stores/store.ts'
import { listWalFiles } from '../../../src/repository/wal/list.ts'
import { isEmptyStore } from '../../../src/repository/move.ts'
import { addPoint, keysIn, signer, verifier } from '../../support/catalog.ts'
import { createMemoryStore } from '../../support/memory-store.ts'

const ID = '20251018_214530_manual'
const POINT = pointPrefix('orders', ID)
const FOLDERS = [
  ...['', 'data/', 'verifications/', 'holds/', 'keys/'].map((folder) => POINT + folder),
  ...['v1/sets/', 'v1/index/', 'kits/v1/', 'takeovers/v1/', 'promotions/v1/main/', 'probe/'].map(
    (folder) => `holdfast/${folder}`,
  ),
  `holdfast/audit/v1/deletions/orders/${ID}/`,
  'holdfast/wal/v1/main/00000001/000000010000000000000001/',
]
const NAMES = [
  '.DS_Store',
  'Thumbs.db',
  'README',
  '2 (copy).json',
  '3-résumé.json',
  '@eaDir/manifest.json@SynoResource',
]
const FOREIGN = FOLDERS.flatMap((folder) => NAMES.map((name) => folder + name))

let dir: string
let store: Store
const openCatalog = () => createCatalog({ store, signer, verifier, repositoryId: 'test' })

async function addFile(key: string): Promise<void> {
  await mkdir(dirname(join(dir, key)), { recursive: true })
  await writeFile(join(dir, key), '{}')
  await utimes(join(dir, key), 0, 0)
}
async function checkWithDoctor(path: string) {
  const recorder = createDoctorRecorder('repositories')
  await checkRepositories({ repositories: { hot: { type: 'folder', path } } } as unknown as Config, recorder)
  return recorder.all.filter(({ name }) => name === 'foreign files')
}

beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-foreign-'))
  store = await createFolderStore(dir)
  for (const key of FOREIGN) await addFile(key)
})
afterEach(() => rm(dir, { recursive: true, force: true }))

it('reads and replicates the records around foreign files', async () => {
  expect(await isEmptyStore(store)).toBe(true)
  await addPoint(store, ID)
  const catalog = openCatalog()
  expect(await catalog.scan()).toMatchObject({ points: [{ id: ID }], problems: [] })
  const annotations = [catalog.listVerifications, catalog.listHolds, catalog.listKeyRotations].map((list) =>
    list('orders', ID),
  )
  expect(await Promise.all([...annotations, catalog.listSets(), catalog.listPromotions('main', 1)])).toEqual([
    [],
    [],
    [],
    [],
    [],
  ])
  expect(await Promise.all([catalog.findNewestKit(), catalog.findTakeover()])).toEqual([undefined, undefined])
  expect(await catalog.omitDeleted('orders', [`${ID}/manifest.json`])).toHaveLength(1)
  expect(await listWalFiles({ archive: 'main', store })).toEqual({ files: [], unrecorded: [] })

  const replica = createMemoryStore()
  expect(await catalog.replicatePoint(replica, 'orders', ID)).toMatchObject({ problems: [] })
  expect(await catalog.replicateAnnotations(replica, 'orders')).toEqual([])
  expect(await keysIn(replica)).toEqual([`${POINT}data/database.zst.age`, manifestKey('orders', ID)])
})

it('never deletes a foreign file', async () => {
  await addPoint(store, ID)
  const catalog = openCatalog()
  await catalog.deleteAttemptLeftovers('orders', ID)
  await catalog.deletePoint('orders', ID)
  await catalog.removeLeftovers('orders')
  expect(await catalog.listPoints()).toEqual([])
  expect(await keysIn(store)).toEqual(expect.arrayContaining(FOREIGN))
})

it("still reports a file that has a record's name and no valid signature", async () => {
  await addPoint(store, ID)
  const key = `${POINT}holds/20260101T000000000Z.json`
  await addFile(key)
  expect((await openCatalog().scan()).problems).toMatchObject([{ key, code: 'SIGNATURE_INVALID' }])
})

it('names foreign files in holdfast doctor', async () => {
  const detail = expect.stringMatching(
    new RegExp(`ignores ${FOREIGN.length} files .*/\\.DS_Store, .* ${FOREIGN.length - 10} more$`),
  )
  expect(await checkWithDoctor(dir)).toMatchObject([{ ok: false, detail }])
})

it.each(['progress.2.json', 'data/chunk-index.2', 'data/index/000001-chunk-index'])(
  'takes %s of a running backup for its own',
  (name) => {
    expect(isForeignKey(POINT + name)).toBe(false)
  },
)

it('takes no file of the frozen repositories for a foreign one', async () => {
  const frozen = join(import.meta.dirname, '../../frozen')
  for (const version of (await readdir(frozen)).filter((name) => /^\d/.test(name)))
    for (const repository of ['hot', 'wal'])
      expect(await findForeignFiles(await createFolderStore(join(frozen, version, repository)), 10)).toEqual({
        count: 0,
        keys: [],
      })
})

it('knows the rows that a rebuild has exported from an old primary', async () => {
  const prefix = lostWritesPrefix('orders', '1/A0B1C2D8', new Date())
  expect(isForeignKey(`${prefix}lost.shop.public.order%20lines.csv.zst.age`)).toBe(false)
  expect(NAMES.filter((name) => !isForeignKey(prefix + name))).toEqual([])
})
