/**
 * Tests the Azure store beyond the conformance suite: credentials, network faults, the archive tier and immutability.
 */
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { createServer, type RequestListener } from 'node:http'
import type { AddressInfo } from 'node:net'
import { tmpdir } from 'node:os'
import { delimiter, join } from 'node:path'
import { inspect } from 'node:util'
import { ContainerSASPermissions } from '@azure/storage-blob'
import { afterAll, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { type AzuriteServer, startAzurite } from '../../../../../scripts/toolbox/azurite.ts'
import { isArchiveClass } from '../../../../../src/core/retention/storage-classes.ts'
import { extendLocks } from '../../../../../src/repository/catalog/extend-locks.ts'
import type { AzureOptions } from '../../../../../src/repository/stores/azure/client.ts'
import { createAzureStore } from '../../../../../src/repository/stores/azure/store.ts'
import { createRetryingStore } from '../../../../../src/repository/stores/retrying.ts'
import { computeCrc32, listObjects, readObject, type Store } from '../../../../../src/repository/stores/store.ts'
import { type FlakyProxy, startFlakyProxy } from '../../../../support/flaky-proxy.ts'

let azurite: AzuriteServer
let proxy: FlakyProxy
let serial = 0

beforeAll(async () => {
  azurite = await startAzurite()
  proxy = await startFlakyProxy(new URL(azurite.settings.endpoint).origin)
})
afterAll(async () => {
  await proxy?.stop()
  await azurite?.stop()
})

async function open(options: Partial<AzureOptions> = {}): Promise<Store> {
  const endpoint = `${proxy.endpoint}/${azurite.settings.account}`
  const store = await createAzureStore({ ...azurite.settings, endpoint, prefix: `test-${++serial}`, ...options })
  onTestFinished(() => store.close())
  return createRetryingStore(store, { attempts: 3, firstPauseMs: 1 })
}

/** Opens a store on a stand-in server, for responses that Azurite cannot produce. */
async function openStandIn(respond: RequestListener): Promise<Store> {
  const server = createServer(respond).listen(0, '127.0.0.1')
  onTestFinished(() => server.close().closeAllConnections())
  await once(server, 'listening')
  return open({ endpoint: `http://127.0.0.1:${(server.address() as AddressInfo).port}/holdfast` })
}

const put = (store: Store, key: string, body: Buffer = Buffer.from('x')) => store.put(key, body, { ifAbsent: true })
const describeWhole = (body: Buffer) => ({ size: body.length, crc32: computeCrc32(body) })

describe('credentials', () => {
  it('uses a SAS token, and keeps it out of errors', async () => {
    const permissions = ContainerSASPermissions.parse('rcwl')
    const { search, searchParams } = new URL(
      await azurite.container.generateSasUrl({ permissions, expiresOn: new Date('2100-01-01') }),
    )
    const store = await open({ accountKey: undefined, sasToken: search })
    expect(await put(store, 'a')).toBe('created')
    expect(await listObjects(store, '')).toMatchObject([{ key: 'a' }])
    const error = await store.delete('a').catch((reason: unknown) => reason)
    expect(error).toMatchObject({ code: 'STORE_DENIED' })
    expect(inspect(error, { depth: 10, showHidden: true })).not.toContain(
      encodeURIComponent(searchParams.get('sig') ?? ''),
    )
  })

  it('reports a wrong account key and a missing container', async () => {
    await expect(put(await open({ accountKey: 'd3Jvbmc=' }), 'a')).rejects.toMatchObject({ code: 'STORE_DENIED' })
    const next = expect.stringContaining('create the container')
    await expect(put(await open({ container: 'missing' }), 'a')).rejects.toMatchObject({ code: 'NOT_FOUND', next })
  })

  it('uses DefaultAzureCredential without a key or token', async () => {
    const secure = await startAzurite({ tls: true })
    const dir = await mkdtemp(join(tmpdir(), 'holdfast-az-'))
    onTestFinished(async () => {
      vi.unstubAllEnvs()
      await secure.stop()
      await rm(dir, { recursive: true })
    })
    // Limits the chain to a stand-in for `az`, so that the SDK finds no real credentials and asks no metadata service.
    vi.stubEnv('AZURE_TOKEN_CREDENTIALS', 'AzureCliCredential')
    vi.stubEnv('PATH', `${dir}${delimiter}${process.env['PATH']}`)
    const writeAz = (script: string) => writeFile(join(dir, 'az'), `#!/bin/sh\n${script}\n`, { mode: 0o755 })
    const settings = { ...secure.settings, accountKey: undefined }

    await writeAz(`echo "Please run 'az login' to set up an account" >&2; exit 1`)
    await expect(put(await open(settings), 'a')).rejects.toMatchObject({
      code: 'STORE_DENIED',
      message: expect.stringContaining('az login'),
    })

    const claims = {
      aud: 'https://storage.azure.com',
      iss: 'https://sts.windows.net/test/',
      iat: 1,
      nbf: 1,
      exp: 4_000_000_000,
    }
    const token = [{ alg: 'HS256', typ: 'JWT' }, claims, 'unsigned'].map((part) =>
      Buffer.from(JSON.stringify(part)).toString('base64url'),
    )
    await writeAz(`echo '${JSON.stringify({ accessToken: token.join('.'), expires_on: claims.exp })}'`)
    expect(await put(await open(settings), 'a')).toBe('created')
    const untrusted = await open({ ...secure.settings, caFile: undefined })
    await expect(put(untrusted, 'a')).rejects.toMatchObject({
      retryable: false,
      next: expect.stringContaining('caFile'),
    })
  })
})

describe('faults', () => {
  it('succeeds if the response to a create-only write or a commit is lost', async () => {
    const store = await open()
    const body = randomBytes(1000)
    proxy.failNext((method) => method === 'PUT', 'lost reply')
    expect(await put(store, 'small', body)).toBe('created')
    const upload = await store.startUpload('large')
    await upload.part(1, body)
    proxy.failNext((_, url) => url.includes('comp=blocklist'), 'lost reply')
    expect(await upload.complete(describeWhole(body))).toMatchObject({ size: body.length })
    expect(proxy.requests.filter((request) => request.includes('comp=blocklist'))).toHaveLength(2)
  })

  it('does not mix the blocks of two attempts', async () => {
    const store = await open()
    const [own, other] = [randomBytes(1000), randomBytes(1000)]
    const [upload, stale] = [await store.startUpload('a'), await store.startUpload('a')]
    await upload.part(1, own)
    await stale.part(1, other)
    await upload.complete(describeWhole(own))
    await expect(stale.complete(describeWhole(other))).rejects.toMatchObject({ code: 'STORE_CONFLICT' })
    expect(await readObject(store, 'a')).toEqual(own)
  })

  it.each(['cut', 'silent', 'busy'] as const)('completes a download after the fault "%s"', async (fault) => {
    const store = await open({ idleMs: 2000 })
    const body = randomBytes(2_000_000)
    await put(store, 'a', body)
    proxy.failNext((method) => method === 'GET', fault)
    expect((await readObject(store, 'a')).equals(body)).toBe(true)
  })

  it('aborts a part, and fails a request, if the server never answers', async () => {
    const aborter = new AbortController()
    const store = await openStandIn(() => aborter.abort())
    const upload = await store.startUpload('a')
    await expect(upload.part(1, randomBytes(10), aborter.signal)).rejects.toMatchObject({ name: 'AbortError' })
    await expect(store.head('a')).rejects.toMatchObject({ code: 'STORE_UNREACHABLE', details: { isSilent: true } })
  })
})

it('lists the page after a key', async () => {
  const store = await open()
  for (const key of ['p/a', 'p/b', 'p/c', 'q']) await put(store, key)
  expect(await store.listPage?.('p/', 'p/b')).toMatchObject({ objects: [{ key: 'p/c' }], isLast: true })
  expect(await store.listPage?.('p/', 'p/c')).toEqual({ objects: [], isLast: true })
})

it('reports a blob in the archive tier, and refuses to retrieve it', async () => {
  const store = await open({ prefix: 'tiers' })
  await put(store, 'a')
  await azurite.container.getBlobClient('tiers/a').setAccessTier('Archive')
  expect(isArchiveClass((await listObjects(store, ''))[0]?.storageClass)).toBe(true)
  expect(await store.head('a')).toMatchObject({ retrieve: 'none' })
  const next = expect.stringContaining('set-tier')
  await expect(store.get('a')).rejects.toMatchObject({ code: 'POINT_ARCHIVED', next })
  await expect(store.classes?.retrieve('a', { tier: 'Standard', days: 1 })).rejects.toMatchObject({
    code: 'STORE_UNSUPPORTED',
    next,
  })
})

describe('immutability', () => {
  const shared = { source: 'orders', keys: ['a'] }

  it('needs no lock extension in a container without a policy', async () => {
    expect(await extendLocks(await open(), shared)).toBeUndefined()
  })

  it.each(['BlobImmutableDueToPolicy', 'BlobImmutableDueToLegalHold'])('treats %s as a lock', async (code) => {
    const store = await openStandIn(({ method }, response) => {
      const isRead = method === 'GET' || method === 'HEAD'
      response
        .writeHead(
          isRead ? 200 : 409,
          isRead ? { 'x-ms-has-immutability-policy': 'true' } : { 'x-ms-error-code': code },
        )
        .end()
    })
    expect(await store.delete('a')).toBe('locked')
    expect(await put(store, 'a')).toBe('exists')
    expect(await extendLocks(store, shared)).toMatch(/cannot read or extend the immutability policy.*full backups/)
  })

  it('does not hide a blob whose version is immutable', async () => {
    const headers = {
      'x-ms-immutable-storage-with-versioning-enabled': 'true',
      'x-ms-immutability-policy-until-date': new Date('2100-01-01').toUTCString(),
    }
    const store = await openStandIn(({ method }, response) =>
      response.writeHead(method === 'DELETE' ? 202 : 200, headers).end(),
    )
    expect(await store.delete('a')).toBe('locked')
    expect(await extendLocks(store, shared)).toContain('immutability policy')
  })
})
