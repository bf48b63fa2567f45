/** Tests which objects the read-back of a new replica downloads, and what it records. */
import { mkdir, mkdtemp, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, vi } from 'vitest'
import { listStoredObjects, type Manifest } from '../../../../src/core/records/schemas.ts'
import { findUnclearedFailures } from '../../../../src/core/points/verification-failures.ts'
import { verificationsPrefix } from '../../../../src/repository/catalog/layout.ts'
import { createFolderStore } from '../../../../src/repository/stores/folder/store.ts'
import { listObjects, type Store } from '../../../../src/repository/stores/store.ts'
import { inActivity } from '../../../support/activity.ts'
import { type Identity, makeIdentity } from '../../../support/age.ts'
import { startTestsAt } from '../../../support/clock.ts'
import { createDeltaSource, source } from '../../../support/delta-source.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'

let dir: string
let identity: Identity
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-read-back-'))
  identity = await makeIdentity(dir)
})
afterAll(() => rm(dir, { recursive: true, force: true }))
startTestsAt()

const advanceHours = (hours: number) => vi.setSystemTime(Date.now() + hours * 3_600_000)
const sumBytes = (objects: { storedBytes: number }[]) => objects.reduce((sum, { storedBytes }) => sum + storedBytes, 0)
const getOwnBytes = ({ artifacts }: Manifest) => sumBytes(artifacts)
const getChainBytes = (manifest: Manifest) => sumBytes(listStoredObjects(manifest))

/**
 * Opens a source whose replica repository is a folder, which has no checksums, and counts the data that is downloaded
 * from it.
 */
async function open() {
  const root = join(await mkdtemp(join(dir, 'source-')), 'dr')
  await mkdir(root)
  const folder = await createFolderStore(root)
  let downloadedBytes = 0
  let runs = 0
  const get: Store['get'] = async (key, options) => {
    if (key.includes('/data/')) downloadedBytes += (await stat(join(root, key))).size
    return folder.get(key, options)
  }
  const orders = createDeltaSource({ identity, hot: createMemoryStore(), dr: { ...folder, get } })

  /** Replicates the missing recovery points, and reads one back. `bytes` counts the downloads of both steps. */
  const readBack = async ({ id }: Manifest) => {
    downloadedBytes = 0
    await orders.replicate()
    const input = {
      source,
      id,
      repository: 'dr',
      isReadBack: true,
      keep: false,
      workflowId: 'w',
      runId: `run-${++runs}`,
    }
    const { ok, depth } = await inActivity(() => orders.activities.verifyPoint({ ...input, depth: 'read' }))
    return { ok, depth, bytes: downloadedBytes }
  }
  const corrupt = async (key: string) => {
    const bytes = await readFile(join(root, key))
    bytes.writeUInt8(255 - (bytes.at(-1) ?? 0), bytes.length - 1)
    await writeFile(join(root, key), bytes)
  }
  const listReplicas = () => orders.catalogOf('dr').listPoints(source)
  const full = await orders.backUp()
  return { ...orders, full, readBack, corrupt, listReplicas }
}

const partial = (point: Manifest) => ({ ok: true, depth: 'list', bytes: getOwnBytes(point) })
const complete = (point: Manifest) => ({ ok: true, depth: 'read', bytes: getChainBytes(point) })

it('downloads only the objects of each new delta, and does not record that as a read', async () => {
  const { full, backUp, readBack, listReplicas } = await open()
  expect(await readBack(full)).toEqual(complete(full))
  for (let count = 0; count < 4; count++) {
    const delta = await backUp()
    expect(getOwnBytes(delta)).toBeLessThan(getOwnBytes(full) / 4)
    expect(await readBack(delta)).toEqual(partial(delta))
  }
  expect((await listReplicas()).map(({ verification }) => verification?.depth)).toEqual([
    'read',
    'list',
    'list',
    'list',
    'list',
  ])
})

it('reads the whole chain once a day, also if the record of the last complete read is deleted', async () => {
  const { dr, full, backUp, readBack } = await open()
  await readBack(full)
  advanceHours(12)
  const first = await backUp()
  expect(await readBack(first)).toEqual(partial(first))
  advanceHours(12)
  const second = await backUp()
  expect(await readBack(second)).toEqual(complete(second))
  const third = await backUp()
  expect(await readBack(third)).toEqual(partial(third))
  for (const { key } of await listObjects(dr, verificationsPrefix(source, second.id))) await dr.delete(key)
  const fourth = await backUp()
  expect(await readBack(fourth)).toEqual(partial(fourth))
})

it('reads a parent that was read only in another repository, or only listed', async () => {
  const { full, backUp, readBack, replicate, verify } = await open()
  await verify(full.id, 'read')
  await replicate()
  await verify(full.id, 'list', 'dr')
  const delta = await backUp()
  expect(await readBack(delta)).toEqual(complete(delta))
})

it('reads a shared object that was copied again, even by an earlier run', async () => {
  const { dr, full, backUp, readBack, replicate } = await open()
  await readBack(full)
  await dr.delete(full.key)
  const delta = await backUp()
  await replicate()
  expect(await readBack(delta)).toEqual(complete(delta))
})

it('records damage to a new object as a failed read, and reads the whole chain after the repair', async () => {
  const { full, backUp, readBack, replicate, corrupt, listReplicas, activities } = await open()
  await readBack(full)
  const delta = await backUp()
  await replicate()
  await corrupt(delta.key)
  expect(await readBack(delta)).toMatchObject({ ok: false, depth: 'read' })
  expect((await listReplicas()).map(({ verification }) => verification?.ok)).toEqual([true, false])
  expect(await inActivity(() => activities.planReplication({ source, to: 'dr' }))).toMatchObject({
    points: [{ isRepair: true }],
  })
  expect(await readBack(delta)).toMatchObject({ ok: true, depth: 'read' })
  expect(findUnclearedFailures(await listReplicas())).toEqual([])
})

it('a verification on request reads the whole chain', async () => {
  const { full, backUp, readBack, verify } = await open()
  await readBack(full)
  const delta = await backUp()
  expect(await readBack(delta)).toEqual(partial(delta))
  expect(await verify(delta.id, 'read', 'dr')).toMatchObject({ ok: true, depth: 'read' })
})

it('reads the whole chain if the record of the earlier read was altered', async () => {
  const { dr, full, backUp, readBack, corrupt } = await open()
  await readBack(full)
  for (const { key } of await listObjects(dr, verificationsPrefix(source, full.id))) await corrupt(key)
  const delta = await backUp()
  expect(await readBack(delta)).toEqual(complete(delta))
})
