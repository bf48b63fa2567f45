/**
 * Tests the download of a recovery point with real folder repositories, age and zstd. Python's zipfile reads the
 * result.
 */
import { randomBytes } from 'node:crypto'
import { mkdir, mkdtemp, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { FastifyInstance } from 'fastify'
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { initRepositories } from '../../../scripts/toolbox/repositories.ts'
import { loadConfig } from '../../../src/config/load.ts'
import type { Config } from '../../../src/config/schema.ts'
import type { AuditRecord } from '../../../src/core/records/audit-record.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { run } from '../../../src/util/process/run.ts'
import { getLocalAuditWriter } from '../../../src/repository/catalog/audit-log.ts'
import { auditLogPrefix, dataPrefix } from '../../../src/repository/catalog/layout.ts'
import { createArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { canDownload } from '../../../src/web/download.ts'
import { createWebServer } from '../../../src/web/server.ts'
import { createToken } from '../../../src/web/tokens.ts'
import { openServices } from '../../../workers/services.ts'
import { makeIdentity } from '../../support/age.ts'
import { manifestOf, SIGNING } from '../../support/catalog.ts'

const [BASE, ID] = ['20260101_000000_manual', '20260102_000000_manual']
const PATH = `/api/v1/admin/backups/orders/${ID}/download`
let dir: string
let config: Config
let services: ReturnType<typeof openServices>
let server: FastifyInstance
let url: string
let admin: string

beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-download-'))
  const { recipient, file } = await makeIdentity(dir)
  for (const name of ['hot', 'dr']) await mkdir(join(dir, name))
  await writeFile(join(dir, 'signing.pem'), SIGNING.privateKeyPem)
  await writeFile(
    join(dir, 'holdfast.yaml'),
    `repositories: { hot: { type: folder, path: hot }, dr: { type: folder, path: dr } }
encryption: { recipients: [${recipient}], identityFile: ${file} }
signing: { keyId: ${SIGNING.keyId}, privateKeyFile: signing.pem, publicKeys: { ${SIGNING.keyId}: "${SIGNING.publicKey}" } }
sources: { orders: { driver: postgres-logical, connection: "host=db", repository: hot, replicas: [dr] } }`,
  )
  config = await loadConfig(await initRepositories(join(dir, 'holdfast.yaml')))
  services = openServices(config)
  server = await createWebServer({ config, services, state: {} as never, client: {} as never })
  url = await server.listen({ host: '127.0.0.1', port: 0 })
  admin = await createToken(config.access.tokensFile, { name: 'ana', role: 'admin' })
})
afterEach(async () => {
  await server.close()
  await rm(dir, { recursive: true })
})

/** Publishes a recovery point with one artifact for each part, after the artifacts in `more`. */
async function publish(
  id: string,
  parts: Record<string, Buffer | string>,
  more: Partial<Manifest> = {},
  repository = 'hot',
) {
  const store = await services.store(repository)
  const sink = createArtifactSink({
    store,
    prefix: dataPrefix('orders', id),
    attempt: 1,
    recipients: config.encryption.recipients,
  })
  const artifacts = [...(more.artifacts ?? [])]
  for (const [part, bytes] of Object.entries(parts))
    artifacts.push(await sink.storeBytes({ part, role: part, required: true, bytes: Buffer.from(bytes) }))
  const manifest = manifestOf('orders', id, artifacts, { ...more, artifacts })
  await (await services.catalog(repository)).publishManifest(manifest)
  return manifest
}

const request = (path = PATH, { token = admin, ...init }: RequestInit & { token?: string } = {}) =>
  fetch(`${url}${path}`, { ...init, headers: { authorization: `Bearer ${token}`, ...init.headers } })

/** Reads the chain whose home is `repository`. Its copy in another repository, `from`, is written last. */
async function readAuditLog(repository = 'hot', from = repository): Promise<AuditRecord[]> {
  const folder = join(dir, from, auditLogPrefix(getLocalAuditWriter(config.repositories[repository]?.id)), '00000000')
  const names = (await readdir(folder).catch(() => [])).filter((name) => /^\d+\.json$/.test(name)).sort()
  return Promise.all(names.map(async (name) => JSON.parse(await readFile(join(folder, name), 'utf8'))))
}

/** Extracts a downloaded ZIP file, and returns a function that reads a file of the recovery point's folder. */
async function extract(response: Response) {
  await writeFile(join(dir, 'point.zip'), Buffer.from(await response.arrayBuffer()))
  await run({ program: 'python3', args: ['-m', 'zipfile', '-e', join(dir, 'point.zip'), dir] })
  return (name: string) => readFile(join(dir, `orders-${ID}`, name), 'utf8')
}

it('sends the decrypted artifacts, including those of a base, with instructions and two audit records', async () => {
  const base = await publish(BASE, { 'base/files': 'old rows' })
  await publish(
    ID,
    { globals: '', database: 'new rows' },
    { artifacts: base.artifacts, parents: [BASE], warnings: [{ id: 'left-out', message: 'no passwords' }] },
  )
  const response = await request()
  expect(response.headers.get('content-disposition')).toBe(`attachment; filename="orders-${ID}.zip"`)
  const read = await extract(response)
  expect(await Promise.all(['data/base/files', 'data/globals', 'data/database'].map(read))).toEqual([
    'old rows',
    '',
    'new rows',
  ])
  expect(await read('RESTORE.txt')).toMatch(
    /warning: no passwords\n.*pg_restore --create --dbname=postgres data\/database\n$/s,
  )
  expect(JSON.parse(await read('manifest.json'))).toMatchObject({ id: ID, signature: { keyId: SIGNING.keyId } })
  const record = {
    workflow: 'download',
    report: { source: 'orders', id: ID, requestedBy: 'ana', authentication: 'token', address: '127.0.0.1' },
  }
  expect(await readAuditLog()).toMatchObject(['started', 'success'].map((outcome) => ({ ...record, outcome })))
})

it('refuses approvers, agents and cross-site forms and links, and sends no data for the page or a HEAD request', async () => {
  await publish(ID, { database: 'rows' })
  const page = `/sources/orders/points/${ID}/download`
  for (const owner of [{ role: 'approver' }, { role: 'admin', agent: true }] as const) {
    const token = await createToken(config.access.tokensFile, { name: owner.role, ...owner })
    const responses = [
      await request(PATH, { token }),
      await request(page, { token }),
      await request(page, { token, method: 'POST' }),
    ]
    expect(responses.map(({ status }) => status)).toEqual([403, 403, 403])
    expect(canDownload({ name: 'bo', by: 'token', ...owner }, {})).toBe(false)
  }
  expect((await request(page, { method: 'POST', headers: { 'sec-fetch-site': 'cross-site' } })).status).toBe(403)
  expect((await request(PATH, { headers: { 'sec-fetch-site': 'cross-site' } })).status).toBe(403)
  expect((await request(PATH, { method: 'HEAD' })).status).toBe(404)
  expect(await (await request(page)).text()).toContain('The download is not encrypted')
  expect(await readAuditLog()).toEqual([])
  expect(await (await extract(await request(page, { method: 'POST' })))('data/database')).toBe('rows')
})

it('takes the format from the query or the form, and refuses a format that the recovery point cannot have', async () => {
  await publish(ID, { plain: 'select 1' })
  const page = `/sources/orders/points/${ID}/download`
  const submit = (format: string) => request(page, { method: 'POST', body: new URLSearchParams({ format }) })
  for (const refused of [await request(`${PATH}?format=schema`), await submit('data')])
    expect([refused.ok, await refused.text()]).toEqual([false, expect.stringContaining('it is an imported SQL script')])
  expect((await request(`${PATH}?format=tar`)).status).toBe(400)
  expect(await readAuditLog()).toEqual([])
  expect(await (await extract(await request(`${PATH}?format=plain`)))('data/plain.sql')).toBe('select 1')
  expect((await readAuditLog())[0]).toMatchObject({ report: { format: 'plain' } })
  expect(await (await extract(await submit('')))('data/plain')).toBe('select 1')
  expect(await (await request(page)).text()).not.toContain('name="format"')
  await publish(BASE, { database: 'rows' })
  expect(await (await request(page.replace(ID, BASE))).text()).toContain('name="format"')
})

it('closes the connection if an artifact is damaged, and records the cause', async () => {
  const { artifacts } = await publish(ID, { database: randomBytes(500_000), globals: 'roles' })
  const file = join(dir, 'hot', artifacts[0]?.key ?? '')
  await writeFile(file, (await readFile(file)).fill(0, 400_000, 400_100))
  // Many stores keep no checksum, so the damage shows only during the read.
  const store = await services.store('hot')
  const head = store.head.bind(store)
  vi.spyOn(store, 'head').mockImplementation((key) => head(key).then((info) => info && { ...info, crc32: undefined }))
  const response = await request()
  expect(response.status).toBe(200)
  await expect(response.arrayBuffer()).rejects.toThrow('terminated')
  await expect
    .poll(() => readAuditLog('hot', 'dr'), { timeout: 60_000 })
    .toMatchObject([{}, { outcome: 'failed', report: { code: 'INTEGRITY' } }])
})

it('writes the audit record before the first byte, and records that the client disconnected', async () => {
  await publish(ID, { database: randomBytes(32 * 1024 ** 2) })
  const response = await request()
  expect(await readAuditLog()).toMatchObject([{ outcome: 'started' }])
  await response.body?.cancel()
  await expect.poll(() => readAuditLog('hot', 'dr'), { timeout: 60_000 }).toMatchObject([{}, { outcome: 'cancelled' }])
})

it('uses a replica if an object is missing', async () => {
  const { artifacts } = await publish(ID, { database: 'rows' })
  await publish(ID, { database: 'rows' }, {}, 'dr')
  await rm(join(dir, 'hot', artifacts[0]?.key ?? ''))
  expect(await (await extract(await request()))('data/database')).toBe('rows')
  expect(await readAuditLog('dr')).toMatchObject([{ report: { repository: 'dr' } }, {}])
})

it('explains why the server cannot decrypt or audit a download', async () => {
  await publish(ID, { database: 'rows' })
  const { identityFile } = config.encryption
  for (const [code, file] of Object.entries({
    KEY_MISSING: undefined,
    KEY_WRONG: (await makeIdentity(dir, 'other')).file,
  })) {
    config.encryption.identityFile = file
    expect(await (await request()).json()).toMatchObject({
      status: 409,
      code,
      next: expect.stringContaining('encryption.identityFile'),
    })
  }
  config.encryption.identityFile = identityFile
  services.catalog = openServices({ ...config, signing: { ...config.signing, privateKeyFile: undefined } }).catalog
  expect(await (await request()).json()).toMatchObject({
    status: 409,
    detail: expect.stringContaining('audit log is not writable'),
  })
})

it('explains that an archived recovery point must be retrieved', async () => {
  await publish(ID, { database: 'rows' })
  // Stands in for the answer of S3, because a folder has no storage classes.
  vi.spyOn(await services.store('hot'), 'head').mockResolvedValue({
    storageClass: 'GLACIER',
    retrieve: 'none',
  } as never)
  expect(await (await request()).json()).toMatchObject({
    code: 'POINT_ARCHIVED',
    next: `holdfast verify orders ${ID} --retrieve`,
  })
})

it('explains that a pgBackRest backup cannot be downloaded, and answers 404 for an unknown recovery point', async () => {
  const location = { stanza: 's', repoPath: '/', label: 'F', walStart: '', walStop: '', manifestDigest: '0'.repeat(64) }
  await publish(ID, {}, { reference: { engine: 'pgbackrest', type: 'full', dependsOn: [], ...location } })
  expect(await (await request()).json()).toMatchObject({ status: 409, code: 'DOWNLOAD_UNSUPPORTED' })
  expect([{}, { label: 'F' }].map((point) => canDownload({ name: 'ana', role: 'admin', by: 'token' }, point))).toEqual([
    true,
    false,
  ])
  expect((await request(PATH.replace(ID, BASE))).status).toBe(404)
})
