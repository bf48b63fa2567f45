/**
 * Writes objects to Google Cloud Storage. The server checks the MD5 of each object before it becomes visible.
 *
 * @see https://cloud.google.com/storage/docs/performing-resumable-uploads
 */
import { createHash, hash, randomUUID } from 'node:crypto'
import { EventEmitter, once } from 'node:events'
import { Readable } from 'node:stream'
import { crc32 } from 'node:zlib'
import { errors } from '../../../core/errors.ts'
import { streamSlices } from '../http.ts'
import {
  encodeCrc32,
  type MultipartUpload,
  type ObjectInfo,
  objectExistsError,
  uploadMismatchError,
  uploadNotFoundError,
  validateObjectKey,
} from '../store.ts'
import { type GcsClient, type GcsRequest, hasStatus, invalidResponseError } from './client.ts'
import { isExistsError, requireMetadata, toObjectInfo } from './metadata.ts'

/** The generation 0 matches only if the object is missing. */
const CREATE_ONLY = { ifGenerationMatch: 0 }
/** Every request of a resumable upload, except the last, must have a multiple of this size. */
const CHUNK_UNIT_BYTES = 256 * 1024
/** The memory limit for copies of parts that arrive before their turn. Beyond it, a part waits. */
const MAX_EARLY_BYTES = 4 * 1024 * 1024

/** Returns the body and headers of a request that sends the buffers without copying them. */
function toRequestBody(buffers: Buffer[], headers: Record<string, string>): GcsRequest {
  const length = buffers.reduce((sum, buffer) => sum + buffer.length, 0)
  return { data: Readable.from(buffers).flatMap(streamSlices), headers: { ...headers, 'content-length': `${length}` } }
}

/** Writes an object with one request. See `Store.put`. */
export async function putObject(client: GcsClient, key: string, body: Buffer, ifAbsent: boolean) {
  validateObjectKey(key)
  const metadata = JSON.stringify({ name: client.root + key, md5Hash: hash('md5', body, 'base64') })
  // The SDK's own encoder copies the body, and has a constant boundary.
  const boundary = randomUUID()
  const begin = (type: string) => `--${boundary}\r\nContent-Type: application/${type}\r\n\r\n`
  const before = Buffer.from(`${begin('json')}${metadata}\r\n${begin('octet-stream')}`)
  const after = Buffer.from(`\r\n--${boundary}--\r\n`)
  try {
    const { data } = await client.send('write', key, {
      method: 'POST',
      url: client.uploadUrl,
      queryParameters: { uploadType: 'multipart', ...(ifAbsent && CREATE_ONLY) },
      ...toRequestBody([before, body, after], { 'content-type': `multipart/related; boundary=${boundary}` }),
    })
    requireMetadata(client, key, data)
    return 'created'
  } catch (error) {
    if (ifAbsent && (await isExistsError(client, key, error))) return 'exists'
    throw error
  }
}

/**
 * Starts a resumable upload. Its session takes bytes only in order, so a part may wait for the parts before it. A part
 * that was sent cannot be replaced: if it is repeated with other bytes, `complete` throws INTEGRITY.
 */
export async function startUpload(client: GcsClient, key: string): Promise<MultipartUpload> {
  validateObjectKey(key)
  const session = new UploadSession(client, key)
  await session.open()
  const unsent = new Map<number, Buffer>()
  const events = new EventEmitter().setMaxListeners(0)
  let next = 1
  let isSending = false
  let isAborted = false

  async function waitUntil(isReady: () => boolean, signal?: AbortSignal): Promise<void> {
    while (!isAborted && !isReady()) await once(events, 'change', { signal })
    if (isAborted) throw uploadNotFoundError(client.name, key)
  }

  async function sendInOrder(signal?: AbortSignal): Promise<void> {
    while (isSending) await waitUntil(() => !isSending, signal)
    isSending = true
    try {
      for (let body = unsent.get(next); body; body = unsent.get(next)) {
        await session.append(body, signal)
        unsent.delete(next++)
      }
    } finally {
      isSending = false
      events.emit('change')
    }
  }

  return {
    key,
    id: randomUUID(),
    async part(number, body, signal) {
      const canCopy = [...unsent.values()].reduce((sum, { length }) => sum + length, body.length) <= MAX_EARLY_BYTES
      if (isAborted || !canCopy) await waitUntil(() => number <= next, signal)
      if (number >= next) unsent.set(number, number > next ? Buffer.from(body) : body)
      if (number <= next) await sendInOrder(signal)
    },
    async complete(whole) {
      await waitUntil(() => !isSending)
      return session.finish(whole)
    },
    async abort() {
      isAborted = true
      events.emit('change')
      await session.cancel()
    },
  }
}

/** The session of a resumable upload. A failed call can be repeated, because the server skips the bytes that it has. */
class UploadSession {
  readonly #client: GcsClient
  readonly #key: string
  readonly #md5 = createHash('md5')
  #crc32 = 0
  #url = ''
  #storedBytes = 0
  /** The bytes after `#storedBytes`, which are too few for a request. */
  #remainder = Buffer.alloc(0)

  constructor(client: GcsClient, key: string) {
    this.#client = client
    this.#key = key
  }

  async open(): Promise<void> {
    const { name, root, uploadUrl } = this.#client
    const { headers } = await this.#send('start an upload of', {
      method: 'POST',
      url: uploadUrl,
      queryParameters: { uploadType: 'resumable', ...CREATE_ONLY },
      data: { name: root + this.#key },
    })
    const query = URL.parse(headers.get('location') ?? '')?.search
    if (!query) throw invalidResponseError(name, this.#key, 'an upload session')
    // The host in the response can differ from a private endpoint.
    this.#url = uploadUrl + query
  }

  async append(body: Buffer, signal?: AbortSignal): Promise<void> {
    const bytes = this.#remainder.length > 0 ? Buffer.concat([this.#remainder, body]) : body
    const length = bytes.length - (bytes.length % CHUNK_UNIT_BYTES)
    const start = this.#storedBytes
    for (let sent = 0; sent < length; ) {
      const range = `bytes ${start + sent}-${start + length - 1}/*`
      const request = toRequestBody([bytes.subarray(sent, length)], { 'content-range': range })
      const { headers } = await this.#send('write a part of', { ...request, signal })
      // The server may keep only the beginning of a request.
      const confirmed = Number(/^bytes=0-(\d+)$/.exec(headers.get('range') ?? '')?.[1] ?? -1) + 1 - start
      if (confirmed <= sent)
        throw invalidResponseError(this.#client.name, this.#key, 'a confirmation of the sent bytes')
      sent = confirmed
    }
    this.#storedBytes += length
    this.#remainder = Buffer.from(bytes.subarray(length))
    this.#md5.update(body)
    this.#crc32 = crc32(body, this.#crc32)
  }

  async finish(whole: { size: number; crc32: string }): Promise<ObjectInfo> {
    const key = this.#key
    const size = this.#storedBytes + this.#remainder.length
    const checksum = encodeCrc32(this.#crc32)
    if (size !== whole.size || checksum !== whole.crc32)
      throw uploadMismatchError(key, { size, crc32: checksum }, whole)
    const md5 = this.#md5.copy().digest('base64')
    const range = this.#remainder.length > 0 ? `${this.#storedBytes}-${size - 1}` : '*'
    const headers = { 'content-range': `bytes ${range}/${size}`, 'x-goog-hash': `md5=${md5}` }
    const { data } = await this.#send('complete the upload of', toRequestBody([this.#remainder], headers))
    const stored = requireMetadata(this.#client, key, data)
    const info = toObjectInfo(key, stored)
    if (info.size === size && (stored.md5Hash ?? md5) === md5) return info
    // The checksum header was ignored or removed on the way.
    const queryParameters = { generation: stored.generation }
    await this.#client.send('delete the damaged object', key, {
      method: 'DELETE',
      url: this.#client.getObjectUrl(key),
      queryParameters,
    })
    throw errors.integrity(
      `${key} arrived damaged in ${this.#client.name}: its size or MD5 differs from the sent data`,
      {
        object: key,
        next: 'nothing was published; start the backup again',
        retryable: true,
      },
    )
  }

  async cancel(): Promise<void> {
    const request = { method: 'DELETE', url: this.#url, headers: { 'content-length': '0' } }
    await this.#client.send('abort the upload of', this.#key, request).catch((error: unknown) => {
      // 499 confirms the cancellation. The other statuses belong to a session that has failed or expired.
      if (!hasStatus(error, 499, 400, 404, 410, 412)) throw error
    })
  }

  async #send(action: string, request: GcsRequest) {
    try {
      return await this.#client.send(action, this.#key, { method: 'PUT', url: this.#url, ...request })
    } catch (error) {
      if (await isExistsError(this.#client, this.#key, error)) throw objectExistsError(this.#key)
      throw this.#url && hasStatus(error, 404, 410, 499) ? uploadNotFoundError(this.#client.name, this.#key) : error
    }
  }
}
