/**
 * S3-compatible stores that reject or ignore headers. The server is a stand-in, because no installable store rejects
 * them on demand.
 */
import { createHash } from 'node:crypto'
import { once } from 'node:events'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { buffer } from 'node:stream/consumers'
import { expect, it, onTestFinished } from 'vitest'
import { computeCrc32, readObject, type Store } from '../../../../../src/repository/stores/store.ts'
import { probeStore } from '../../../../../src/repository/stores/probe.ts'
import { createS3Store } from '../../../../../src/repository/stores/s3/store.ts'
import type { S3Options } from '../../../../../src/repository/stores/s3/client.ts'

const BODY = Buffer.from('body')
const CHECKSUM = /checksum|mp-object-size/
const CONDITION = /if-none-match/

interface Behaviour {
  /** Rejects requests with a matching header name. */
  reject?: [header: RegExp, status: number, code: string, message: string]
  /** Stored in place of every body, as if another writer came directly afterwards. */
  overwriteWith?: Buffer
  /** Reports version IDs. With `ignored`, a deletion removes all versions, as in Garage 2.2. */
  versions?: 'kept' | 'ignored'
}

/** The server ignores `If-None-Match`, and takes uploads of one part. */
async function openStandIn(
  { reject, overwriteWith, versions }: Behaviour,
  options: Partial<S3Options> = {},
): Promise<Store> {
  const objects = new Map<string, Buffer>()
  let versionCount = 0
  const etag = (body: Buffer) => ({ etag: `"${createHash('md5').update(body).digest('hex')}"` })
  const server = createServer(async (request, response) => {
    const body = await buffer(request)
    const { pathname, searchParams } = new URL(request.url ?? '', 'http://stand-in')
    if (reject && Object.keys(request.headers).some((name) => reject[0].test(name)))
      return response
        .writeHead(reject[1])
        .end(`<Error><Code>${reject[2]}</Code><Message>${reject[3]}</Message></Error>`)
    if (request.method === 'POST') {
      if (searchParams.has('uploadId')) objects.set(pathname, objects.get(`${pathname}#part`) ?? Buffer.alloc(0))
      return response.end('<Result><UploadId>1</UploadId></Result>')
    }
    if (request.method === 'PUT') {
      objects.set(searchParams.has('partNumber') ? `${pathname}#part` : pathname, overwriteWith ?? body)
      return response
        .writeHead(200, { ...etag(body), ...(versions && { 'x-amz-version-id': String(++versionCount) }) })
        .end()
    }
    if (request.method === 'DELETE') {
      if (versions !== 'kept' || --versionCount === 0) objects.delete(pathname)
      return response.writeHead(204).end()
    }
    const found = objects.get(pathname)
    return found
      ? response.writeHead(200, { ...etag(found), 'content-length': found.length }).end(found)
      : response.writeHead(404).end()
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const endpoint = `http://127.0.0.1:${(server.address() as AddressInfo).port}`
  const credentials = { accessKeyId: 'a', secretAccessKey: 'b' }
  const store = createS3Store({ bucket: 'backups', region: 'us-east-1', prefix: '', endpoint, credentials, ...options })
  onTestFinished(() => {
    store.close()
    server.close()
  })
  return store
}

const put = (store: Store, body = BODY) => store.put('small', body, { ifAbsent: true })
async function upload(store: Store, body = BODY) {
  const pending = await store.startUpload('large')
  await pending.part(1, body)
  return pending.complete({ size: body.length, crc32: computeCrc32(body) })
}

const NO_CHECKSUMS = { feature: 'checksum headers', setting: 'checksums: false', options: { checksums: false } }
const EMULATED = {
  feature: 'conditional writes',
  setting: 'conditionalWrites: emulated',
  options: { conditionalWrites: 'emulated' },
} as const

it.each<Required<Pick<Behaviour, 'reject'>> & { feature: string; setting: string; options: Partial<S3Options> }>([
  { reject: [CHECKSUM, 400, 'InvalidArgument', "Unsupported header 'x-amz-checksum-crc32' received"], ...NO_CHECKSUMS },
  { reject: [CHECKSUM, 400, 'InvalidRequest', 'Invalid request'], ...NO_CHECKSUMS },
  { reject: [CHECKSUM, 403, 'AccessDenied', 'This header is not supported'], ...NO_CHECKSUMS },
  {
    reject: [CONDITION, 501, 'NotImplemented', 'A header you provided implies functionality that is not implemented'],
    ...EMULATED,
  },
  { reject: [CONDITION, 400, 'InvalidArgument', 'If-None-Match is invalid here'], ...EMULATED },
])(
  'names $feature if the store answers $reject, and works with $setting',
  async ({ reject, feature, setting, options }) => {
    const error = {
      code: 'STORE_UNSUPPORTED',
      message: expect.stringContaining(feature),
      next: expect.stringContaining(setting),
    }
    const rejecting = await openStandIn({ reject })
    await expect(put(rejecting)).rejects.toMatchObject(error)
    await expect(upload(rejecting)).rejects.toMatchObject(error)

    const configured = await openStandIn({ reject }, options)
    expect(await put(configured)).toBe('created')
    expect(await upload(configured)).toMatchObject({ size: BODY.length })
  },
)

it('doctor offers the setting instead of blaming permissions', async () => {
  const store = await openStandIn({ reject: [CONDITION, 501, 'NotImplemented', 'If-None-Match'] })
  const [first] = await probeStore({ ...store, startUpload: () => Promise.reject(new Error('not part of this test')) })
  expect(first).toMatchObject({ ok: false, next: expect.stringMatching(/^set "conditionalWrites: emulated" for/) })
})

it.each([
  [403, 'AccessDenied', 'Access Denied', 'STORE_DENIED'],
  [400, 'BadDigest', 'The CRC32 you specified did not match the calculated checksum', 'STORE_UNREACHABLE'],
])('does not mistake %d %s for a missing feature', async (status, name, message, code) => {
  await expect(put(await openStandIn({ reject: [CHECKSUM, status, name, message] }))).rejects.toMatchObject({ code })
})

it('does not overwrite an object on a store that ignores If-None-Match', async () => {
  const store = await openStandIn({})
  await Promise.all([put(store), upload(store)])
  expect(await put(store, Buffer.from('other'))).toBe('exists')
  await expect(upload(store, Buffer.from('other'))).rejects.toMatchObject({ code: 'STORE_CONFLICT' })
  for (const key of ['small', 'large']) expect(await readObject(store, key)).toEqual(BODY)
})

it('does not report "created" if another writer overwrote the object', async () => {
  expect(await put(await openStandIn({ overwriteWith: Buffer.from('other') }))).toBe('exists')
})

it('keeps its checks after a temporary object has shown that the store ignores If-None-Match', async () => {
  const store = await openStandIn({})
  expect(await store.put('small', BODY, { ifAbsent: true, isTemporary: true })).toBe('created')
  expect(await put(store, Buffer.from('other'))).toBe('exists')
  expect(await readObject(store, 'small')).toEqual(BODY)
})

it.each(['kept', 'ignored'] as const)(
  'leaves exactly one version of a temporary object (versions are %s)',
  async (versions) => {
    const store = await openStandIn({ versions })
    await store.put('small', BODY, { ifAbsent: true, isTemporary: true })
    expect(await readObject(store, 'small')).toEqual(BODY)
    await store.delete('small')
    expect(await store.head('small')).toBeUndefined()
  },
)
