/** Verification and listing on a repository that rejects writes, and on a worker without the private signing key. */
import { mkdir, mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it } from 'vitest'
import { createVerifyActivities } from '../../../../activities/verify/verify.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import { generateSigningKey } from '../../../../src/repository/catalog/signing.ts'
import { parseConfig } from '../../../../src/config/load.ts'
import { HoldfastError } from '../../../../src/core/errors.ts'
import { formatPointId } from '../../../../src/core/points/ids.ts'
import { createFolderStore } from '../../../../src/repository/stores/folder/store.ts'
import { encodeRepositoryId, REPOSITORY_ID_KEY } from '../../../../src/repository/stores/repository-id.ts'
import type { Store } from '../../../../src/repository/stores/store.ts'
import { openServices } from '../../../../workers/services.ts'
import { inActivity } from '../../../support/activity.ts'
import { catalogOn, manifestOf, putArtifact, SIGNING } from '../../../support/catalog.ts'

const idOf = (day: number) => formatPointId(new Date(Date.UTC(2026, 0, day)), 'scheduled')
const ID = idOf(1)
const REPOSITORY_ID = '0b7f3c1e-5a2d-4c8b-9e6f-1d2a3b4c5d6e'
let dir: string
let store: Store

beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'hf-read-only-'))
  await mkdir(join(dir, 'hot'))
  store = await createFolderStore(join(dir, 'hot'))
  await store.put(REPOSITORY_ID_KEY, encodeRepositoryId(REPOSITORY_ID), { ifAbsent: true })
  await publish(ID)
})
afterEach(() => rm(dir, { recursive: true, force: true }))

const publish = async (id: string) =>
  catalogOn(store).publishManifest(manifestOf('orders', id, [await putArtifact(store, 'orders', id)]))

function servicesWith(privateKeyFile?: string): Services {
  const config = {
    repositories: { hot: { type: 'folder', path: join(dir, 'hot'), id: REPOSITORY_ID } },
    encryption: { recipients: ['age1abc'] },
    signing: { keyId: SIGNING.keyId, privateKeyFile, publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } },
    sources: { orders: { driver: 'files', root: '/srv/orders', repository: 'hot' } },
  }
  return openServices(parseConfig(JSON.stringify(config), 'holdfast.yaml')) as unknown as Services
}

const verify = (services: Services) =>
  inActivity(() =>
    createVerifyActivities(services).verifyPoint({
      source: 'orders',
      id: ID,
      depth: 'list',
      keep: false,
      workflowId: 'w',
      runId: 'r',
    }),
  )

it.each(['SPACE_SHORT', 'STORE_DENIED', 'STORE_UNREACHABLE'] as const)(
  'lists and verifies if every write fails with %s',
  async (code) => {
    // With more than 16 recovery points, a listing updates the index.
    for (let day = 2; day <= 18; day++) await publish(idOf(day))
    const catalog = catalogOn({ ...store, put: () => Promise.reject(new HoldfastError(code, 'the write failed')) })
    expect(await catalog.listPoints('orders')).toHaveLength(18)
    expect(await verify({ ...servicesWith(), catalog: async () => catalog })).toMatchObject({
      ok: true,
      notRecorded: { code, message: 'the write failed' },
    })
  },
)

it.each([
  ['not configured', undefined, 'KEY_MISSING'],
  ['missing', 'lost.pem', 'KEY_MISSING'],
  ['another key', 'other.pem', 'CONFIG_INVALID'],
])('verifies, checks signatures and refuses to start a backup if the signing key is %s', async (_, file, code) => {
  await writeFile(join(dir, 'other.pem'), generateSigningKey().privateKeyPem)
  const services = servicesWith(file && join(dir, file))
  expect(await verify(services)).toMatchObject({ ok: true, notRecorded: { code } })
  await expect((await services.catalog('hot')).reserveId('orders', 'manual', new Date())).rejects.toMatchObject({
    code,
  })

  const manifest = join(dir, `hot/holdfast/v1/orders/${ID}/manifest.json`)
  await writeFile(manifest, JSON.stringify({ ...JSON.parse(await readFile(manifest, 'utf8')), description: 'forged' }))
  await expect(verify(services)).rejects.toMatchObject({ code: 'SIGNATURE_INVALID' })
})

it('verifies with a signing key if the repository ID is missing', async () => {
  await writeFile(join(dir, 'signing.pem'), SIGNING.privateKeyPem)
  await store.delete(REPOSITORY_ID_KEY)
  expect(await verify(servicesWith(join(dir, 'signing.pem')))).toMatchObject({
    ok: true,
    notRecorded: { code: 'REPOSITORY_MISMATCH' },
  })
})

it('records verifications again without a restart once the signing key exists', async () => {
  const file = join(dir, 'signing.pem')
  const services = servicesWith(file)
  expect((await verify(services)).notRecorded).toBeDefined()
  await writeFile(file, SIGNING.privateKeyPem)
  expect((await verify(services)).notRecorded).toBeUndefined()
  expect(await catalogOn(store).listVerifications('orders', ID)).toHaveLength(1)
})
