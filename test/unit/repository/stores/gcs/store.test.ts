/** Scripted responses replace Google Cloud Storage, for the failures and policies that its emulator cannot produce. */
import { hash, randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { createServer, type IncomingHttpHeaders, type ServerResponse } from 'node:http'
import type { AddressInfo } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { describe, expect, it, onTestFinished } from 'vitest'
import { TOKEN_RESPONSE, writeGcsKeyFile } from '../../../../../scripts/toolbox/fake-gcs.ts'
import { openBackend } from '../../../../../src/repository/stores/gcs/store.ts'
import { computeCrc32, listObjects, readObject } from '../../../../../src/repository/stores/store.ts'

type Reply = (response: ServerResponse) => unknown

const reply =
  (status: number, body: object | string = '', headers = {}): Reply =>
  (response) =>
    response
      .writeHead(status, { 'content-type': 'application/json', ...headers })
      .end(typeof body === 'string' ? body : JSON.stringify(body))
const object = (fields = {}) => reply(200, { kind: 'storage#object', ...fields })
const page = (fields = {}) => reply(200, { kind: 'storage#objects', ...fields })
const failure = (code: number, reason = 'other') =>
  reply(code, { error: { code, message: reason, errors: [{ reason, message: reason }] } })
const confirm = (bytes: number) => reply(308, '', { range: `bytes=0-${bytes - 1}` })
const session = reply(200, '', { location: 'http://127.0.0.1:1/o?uploadType=resumable&upload_id=SECRET' })
const silence: Reply = () => {}
const measure = (body: Buffer) => ({ size: body.length, crc32: computeCrc32(body) })

const MIB = 1024 * 1024
const FUTURE = '2999-01-01T00:00:00Z'
const TRANSIENT = { code: 'STORE_UNREACHABLE', retryable: true }

/** Opens a store whose successive requests get `replies`. */
async function serve(replies: Reply[], { token = reply(200, TOKEN_RESPONSE), idleMs = 60_000 } = {}) {
  const requests: { line: string; headers: IncomingHttpHeaders; body: Buffer }[] = []
  const server = createServer(async (request, response) => {
    const body = await buffer(request)
    if (request.url === '/token') return void token(response)
    const answer = replies[requests.length] ?? failure(418)
    requests.push({ line: `${request.method} ${request.url}`, headers: request.headers, body })
    answer(response)
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const endpoint = `http://127.0.0.1:${(server.address() as AddressInfo).port}`
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-gcs-'))
  const keyFile = await writeGcsKeyFile(dir, `${endpoint}/token`)
  const store = openBackend({ bucket: 'backups', prefix: '', endpoint, keyFile, idleMs })
  onTestFinished(async () => {
    store.close()
    server.close().closeAllConnections()
    await rm(dir, { recursive: true })
  })
  return { store, requests, keyFile }
}

describe('responses', () => {
  it.each(['', '<html>Maintenance</html>', '{}'])(
    'takes %j neither for a last page nor for an object',
    async (body) => {
      const { store } = await serve([page({ nextPageToken: 't' }), ...Array(3).fill(reply(200, body))])
      await expect(listObjects(store, '')).rejects.toThrow('is not a listing')
      await expect(store.head('a')).rejects.toMatchObject(TRANSIENT)
      await expect(store.put('a', randomBytes(1), { ifAbsent: true })).rejects.toMatchObject(TRANSIENT)
    },
  )

  it('continues after an empty page, and omits the key that the listing starts after', async () => {
    const { store } = await serve([page({ nextPageToken: 't' }), page({ items: [{ name: 'a' }, { name: 'b' }] })])
    expect(await store.listPage?.('', 'a')).toMatchObject({ objects: [{ key: 'b' }], isLast: true })
  })

  it.each([
    [401, { code: 'STORE_DENIED' }],
    [403, { code: 'STORE_DENIED' }],
    [404, { code: 'NOT_FOUND', next: expect.stringContaining('create the bucket') }],
    [400, { retryable: false }],
    [429, TRANSIENT],
    [503, TRANSIENT],
  ])('classifies the status %i, and leaves retries to the caller', async (status, expected) => {
    const { store, requests } = await serve([failure(status)])
    await expect(listObjects(store, '')).rejects.toMatchObject(expected)
    expect(requests).toMatchObject([{ headers: { authorization: 'Bearer test-token' } }])
  })

  it('fails a download that is cut off, or that ignores its range', async () => {
    const cutOff: Reply = (response) =>
      response.writeHead(200, { 'content-length': 9 }).write('a', () => response.destroy())
    const { store } = await serve([cutOff, reply(200, 'whole')])
    await expect(readObject(store, 'a')).rejects.toMatchObject(TRANSIENT)
    await expect(store.get('a', { start: 2 })).rejects.toThrow('not the requested range')
  })

  it('gives up on a silent server, a stalled download and a silent token service', async () => {
    const { store } = await serve([silence, (response) => response.write('a')], { idleMs: 300 })
    await expect(store.head('a')).rejects.toMatchObject(TRANSIENT)
    await expect(readObject(store, 'a')).rejects.toMatchObject(TRANSIENT)
    const withoutToken = await serve([], { token: silence, idleMs: 100 })
    await expect(withoutToken.store.head('a')).rejects.toMatchObject(TRANSIENT)
  })

  it('counts a denied probe as an answer', async () => {
    const { store, requests } = await serve([failure(401)])
    expect(await store.peer?.probe(new AbortController().signal)).toBe(true)
    expect(requests).toHaveLength(1)
  })
})

describe('credentials', () => {
  it('does not take a 404 of the token service for a missing object', async () => {
    const { store } = await serve([], { token: reply(404, { error: 'invalid_target' }) })
    await expect(store.head('a')).rejects.toMatchObject({ code: 'STORE_DENIED' })
  })

  it('names the missing field of the key of a service account', async () => {
    const { store, keyFile } = await serve([])
    await writeFile(keyFile, JSON.stringify({ type: 'service_account', client_email: 'backup@example.test' }))
    await expect(store.head('a')).rejects.toMatchObject({
      code: 'CONFIG_INVALID',
      message: expect.stringContaining('private_key'),
    })
  })

  it('does not quote an invalid key file', async () => {
    const { store, keyFile } = await serve([])
    await writeFile(keyFile, 'SECRET')
    await expect(store.head('a')).rejects.toMatchObject({
      code: 'CONFIG_INVALID',
      message: expect.not.stringContaining('SECRET'),
    })
  })
})

describe('retention', () => {
  it.each([
    { temporaryHold: true },
    { eventBasedHold: true },
    { retentionExpirationTime: FUTURE },
    { retention: { mode: 'Locked', retainUntilTime: FUTURE } },
  ])('does not delete an object with %j', async (fields) => {
    const { store } = await serve([object(fields)])
    expect(await store.delete('a')).toBe('locked')
  })

  it('tells a refusal for retention from a missing permission', async () => {
    const expired = object({ retentionExpirationTime: '2020-01-01T00:00:00Z' })
    const { store } = await serve([expired, failure(403, 'retentionPolicyNotMet'), expired, failure(403, 'forbidden')])
    expect(await store.delete('a')).toBe('locked')
    await expect(store.delete('a')).rejects.toMatchObject({ code: 'STORE_DENIED' })
  })

  it('reports the retention policy of the bucket', async () => {
    const retentionPolicy = { retentionPeriod: '172800', isLocked: true }
    const { store } = await serve([reply(200, { kind: 'storage#bucket', retentionPolicy })])
    expect(await store.locks?.getDefault()).toEqual({ days: 2, mode: 'COMPLIANCE' })
  })
})

describe('uploads', () => {
  it('repeats a failed part, continues after the confirmed bytes, and sends the MD5 last', async () => {
    const body = randomBytes(2 * MIB + 1)
    const md5Hash = hash('md5', body, 'base64')
    const reset: Reply = (response) => response.destroy()
    const { store, requests } = await serve([
      session,
      reset,
      confirm(MIB),
      confirm(2 * MIB),
      object({ size: body.length, md5Hash }),
    ])
    const upload = await store.startUpload('a')
    await expect(upload.part(1, body)).rejects.toMatchObject({
      ...TRANSIENT,
      message: expect.not.stringContaining('SECRET'),
    })
    await upload.part(1, body)
    await upload.complete(measure(body))
    expect(requests.slice(2).map(({ headers }) => headers)).toMatchObject([
      { 'content-range': 'bytes 0-2097151/*' },
      { 'content-range': 'bytes 1048576-2097151/*' },
      { 'content-range': 'bytes 2097152-2097152/2097153', 'x-goog-hash': `md5=${md5Hash}` },
    ])
    expect(requests[3]?.body.equals(body.subarray(MIB, 2 * MIB))).toBe(true)
  })

  it('makes a large part wait for its turn instead of copying it, and cancels both parts', async () => {
    const stop = new AbortController()
    const { store } = await serve([session, () => stop.abort()])
    const upload = await store.startUpload('a')
    const parts = [2, 1].map((number) => upload.part(number, Buffer.alloc(8 * MIB), stop.signal))
    expect(await Promise.allSettled(parts)).toMatchObject(Array(2).fill({ reason: { name: 'AbortError' } }))
  })

  it('deletes an object that the server has stored with another MD5', async () => {
    const { store, requests } = await serve([session, object({ size: 1, md5Hash: 'other', generation: 7 }), reply(204)])
    const body = randomBytes(1)
    const upload = await store.startUpload('a')
    await upload.part(1, body)
    await expect(upload.complete(measure(body))).rejects.toMatchObject({ code: 'INTEGRITY' })
    expect(requests.at(-1)?.line).toBe('DELETE /storage/v1/b/backups/o/a?generation=7')
  })
})
