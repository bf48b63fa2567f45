/** Tests the catalog against a real S3 server over TLS, with the store opened from a configuration. */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { type S3Server, startS3 } from '../../../../scripts/toolbox/s3.ts'
import { replicatePoint } from '../../../../src/repository/catalog/replicate.ts'
import { manifestKey } from '../../../../src/repository/catalog/layout.ts'
import { repositorySchema } from '../../../../src/repository/config.ts'
import { formatPointId } from '../../../../src/core/points/ids.ts'
import { createFolderStore } from '../../../../src/repository/stores/folder/store.ts'
import { initRepository, openStore } from '../../../../src/repository/stores/open.ts'
import { createS3Store } from '../../../../src/repository/stores/s3/store.ts'
import { readObject, type Store } from '../../../../src/repository/stores/store.ts'
import {
  addPoint,
  catalogOn,
  keysIn,
  manifestOf,
  buildTestVerificationRecord,
  putArtifact,
  verifier,
} from '../../../support/catalog.ts'
import { createFaultyStore } from '../../../support/faulty.ts'

let server: S3Server
let store: Store
beforeAll(async () => {
  server = await startS3()
  await server.createBucket('backups')
  const secretFile = join(dirname(server.caFile ?? ''), 'secret')
  await writeFile(secretFile, `${server.secretAccessKey}\n`)
  const config = repositorySchema.parse({
    type: 's3',
    bucket: 'backups',
    region: 'us-east-1',
    endpoint: server.endpoint,
    prefix: 'team/',
    caFile: server.caFile,
    accessKeyId: server.accessKeyId,
    secretAccessKey: `\${file:${secretFile}}`,
  })
  store = await openStore('hot', { ...config, id: await initRepository(config) })
})
afterAll(async () => {
  store?.close()
  await server?.stop()
})

it('a recovery point can be published, listed, verified, held and deleted on S3', async () => {
  const catalog = catalogOn(store)
  const ids = Array.from({ length: 20 }, (_, number) =>
    formatPointId(new Date(Date.UTC(2025, 0, 1, number)), 'scheduled'),
  )
  for (const id of ids) await addPoint(store, id, {}, catalog)
  expect((await catalog.listPoints('orders')).map(({ id }) => id)).toEqual(ids)

  const [id = ''] = ids
  const { manifest, digest } = await catalog.readManifest('orders', id)
  await catalog.appendVerification(buildTestVerificationRecord(manifest, digest))
  await catalog.addHold({
    format: 'holdfast/v1',
    type: 'hold',
    source: 'orders',
    id,
    held: true,
    actor: 'ann',
    reason: 'audit',
    at: '2026-01-01T00:00:00Z',
  })
  expect((await catalog.listPoints())[0]).toMatchObject({ id, verified: true, held: true })
  expect((await catalog.rebuildIndex()).points).toEqual(await catalog.listPoints())
  await expect(catalog.deletePoint('orders', id)).rejects.toMatchObject({ code: 'POINT_PROTECTED' })

  const key = manifestKey('orders', ids[1] ?? '')
  await store.put(key, Buffer.from(String(await readObject(store, key)).replace('"sizeBytes":100', '"sizeBytes":10')), {
    ifAbsent: false,
  })
  expect(await catalog.scan()).toMatchObject({ problems: [{ key, code: 'SIGNATURE_INVALID' }] })

  expect(await catalog.deletePoint('orders', ids[2] ?? '')).toMatchObject({ locked: [] })
  expect((await catalog.listPoints()).map((point) => point.id)).toEqual([id, ...ids.slice(3)])
  expect(await keysIn(store, `holdfast/v1/orders/${ids[2]}/`)).toEqual([])

  const numbers = await Promise.all(
    [1, 2, 3].map((run) =>
      catalog.appendAuditRecord('worker', {
        at: '2026-01-01T00:00:00Z',
        workflow: 'backup',
        workflowId: 'w',
        runId: `r${run}`,
        outcome: 'ok',
        report: run,
      }),
    ),
  )
  expect(numbers.sort()).toEqual([1, 2, 3])
  expect(await catalog.verifyAuditLog('worker')).toMatchObject({ records: 3, problems: [] })
})

// Replicates from S3 to a folder and on to another bucket. S3 stores checksums and a folder does not.
describe('replication', () => {
  const ID = '20260115_120000_manual'
  /** Large enough for an upload in two parts. */
  const LARGE = Buffer.alloc(20 * 1024 * 1024, 'large')

  let dir: string
  const opened: Store[] = []
  beforeAll(async () => {
    dir = await mkdtemp(join(tmpdir(), 'hf-copy-s3-'))
  })
  afterAll(async () => {
    for (const store of opened) store.close()
    await rm(dir, { recursive: true, force: true })
  })

  async function bucket(name: string): Promise<Store> {
    await server.createBucket(name)
    const { accessKeyId, secretAccessKey, endpoint, caFile } = server
    const credentials = { accessKeyId, secretAccessKey }
    const store = createS3Store({
      bucket: name,
      region: 'us-east-1',
      endpoint,
      prefix: '',
      credentials,
      ...(caFile && { caFile }),
    })
    opened.push(store)
    return store
  }

  const copy = (from: Store, to: Store) => replicatePoint({ store: from, verifier }, to, 'orders', ID)

  it('preserves all objects from S3 to a folder and on to another bucket', async () => {
    const [hot, folder, dr] = [await bucket('backups-hot'), await createFolderStore(dir), await bucket('backups-dr')]
    const artifacts = [
      await putArtifact(hot, 'orders', ID, 'small'),
      await putArtifact(hot, 'orders', ID, 'large', LARGE),
    ]
    await catalogOn(hot).publishManifest(manifestOf('orders', ID, artifacts))
    expect(await copy(hot, folder)).toMatchObject({ objects: 2, problems: [] })
    expect(await copy(folder, dr)).toMatchObject({ objects: 2, problems: [] })
    for (const store of [folder, dr]) {
      expect(await keysIn(store, 'holdfast/v1/orders/')).toEqual(await keysIn(hot, 'holdfast/v1/orders/'))
      for (const key of await keysIn(hot, 'holdfast/v1/orders/'))
        expect((await readObject(store, key)).equals(await readObject(hot, key))).toBe(true)
    }
    expect((await dr.head(artifacts[1]?.key ?? ''))?.crc32).toBe(artifacts[1]?.storeChecksum?.value)
  })

  it('checks objects left by a killed attempt by their checksum, without downloading them', async () => {
    const [folder, late] = [await createFolderStore(dir), await bucket('backups-late')]
    const { artifacts } = (await catalogOn(folder).readManifest('orders', ID)).manifest
    for (const { key } of artifacts) await late.put(key, await readObject(folder, key), { ifAbsent: true })
    await late.put(artifacts[0]?.key ?? '', Buffer.alloc(artifacts[0]?.storedBytes ?? 0), { ifAbsent: false })
    const watched = createFaultyStore(late)
    expect(await copy(folder, watched)).toMatchObject({ objects: 1 })
    expect(watched.calls.get).toBe(0)
  })
})
