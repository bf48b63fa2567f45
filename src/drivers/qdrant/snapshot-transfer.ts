/**
 * Streams snapshots to and from a Qdrant server, which the official client does not support.
 *
 * Downloads have no content length, so size and SHA-256 are checked at the end. Uploads build the multipart body by
 * hand, because `FormData` reads the whole file into memory.
 */
import { createHash } from 'node:crypto'
import { Readable } from 'node:stream'
import { text as readText } from 'node:stream/consumers'
import { errors } from '../../core/errors.ts'
import { requestText, withResponse } from '../../util/network/http.ts'
import { watchRequest } from '../../util/concurrency/watchdog.ts'
import { createHttpError, extractErrorMessage, type QdrantServer } from './client.ts'
import type { SnapshotFile, SnapshotOwner } from './collections.ts'

const snapshotsUrl = (url: string, { collection, shard }: SnapshotOwner) =>
  `${url}/collections/${encodeURIComponent(collection)}${shard === undefined ? '' : `/shards/${shard}`}/snapshots`

/**
 * Passes a snapshot to `read` as a stream, which fails with INTEGRITY at its end if the size or checksum differs from
 * `expected`.
 */
export function downloadSnapshot<T>(
  server: QdrantServer,
  owner: SnapshotOwner,
  expected: SnapshotFile,
  read: (stream: Readable) => Promise<T>,
) {
  const { url, headers, ca, signal, timeouts } = server
  const action = `the snapshot ${expected.name} of ${owner.collection}`
  async function* verify(body: AsyncIterable<Buffer>): AsyncGenerator<Buffer> {
    const hash = createHash('sha256')
    let size = 0
    for await (const chunk of body) {
      hash.update(chunk)
      size += chunk.length
      yield chunk
    }
    const checksum = hash.digest('hex')
    if (size === expected.size && checksum === (expected.checksum ?? checksum)) return
    throw errors.integrity(
      `${action} arrived damaged: ${size} bytes with SHA-256 ${checksum}; Qdrant reported ${expected.size} bytes with ${expected.checksum ?? 'no checksum'}`,
      {
        object: url,
        retryable: true,
        next: 'Holdfast retries; if the error persists, check the network and the disk of the server',
      },
    )
  }
  // A server that keeps its snapshots in S3 may take long to send the first byte.
  const limits = { headersMs: timeouts.snapshot, idleMs: timeouts.idle, timeoutKey: 'timeouts.idle' }
  const request = { headers, ca, signal, action, followRedirects: true, ...limits }
  return withResponse(
    `${snapshotsUrl(url, owner)}/${encodeURIComponent(expected.name)}`,
    request,
    async ({ ok, status, body }) => {
      if (!ok) throw createHttpError(url, action, status, extractErrorMessage(await readText(body)))
      return read(Readable.from(verify(body), { objectMode: false }))
    },
  )
}

export interface SnapshotUpload extends SnapshotOwner {
  /**
   * Name of the file among the collection's snapshots. The server keeps the file, unless it is the snapshot of a shard.
   */
  file: string
  bytes: number
  sha256?: string
  stream: Readable
  /**
   * Called after the snapshot data is sent, but before the multipart request is completed. Throw to make the server
   * discard the upload.
   */
  beforeEnd?(): Promise<void>
}

/** Matches Qdrant's error messages for a damaged or truncated snapshot. */
const DAMAGED =
  /failed to unpack|checksum mismatch|unexpected e(nd|of)|corrupt|malformed tar|invalid (gzip|tar|archive|snapshot)/i

/**
 * Creates a collection from a snapshot, or replaces the points of a collection or of the server's replica of a shard.
 * @throws INTEGRITY if the server reports the snapshot as damaged.
 */
export async function uploadSnapshot(server: QdrantServer, upload: SnapshotUpload) {
  const { collection, shard, file, bytes, sha256, stream, beforeEnd } = upload
  const { url, ca, signal, timeouts } = server
  const action = `the upload of a snapshot into ${shard === undefined ? '' : `shard ${shard} of `}${collection}`
  const boundary = `holdfast-${crypto.randomUUID()}`
  const head = `--${boundary}\r\ncontent-disposition: form-data; name="snapshot"; filename="${file}"\r\ncontent-type: application/octet-stream\r\n\r\n`
  const tail = `\r\n--${boundary}--\r\n`
  async function* writeForm(): AsyncGenerator<string | Buffer> {
    yield head
    yield* stream
    await beforeEnd?.()
    yield tail
  }
  const body = Readable.from(writeForm(), { objectMode: false })
  const headers = {
    ...server.headers,
    'content-type': `multipart/form-data; boundary=${boundary}`,
    'content-length': String(Buffer.byteLength(head + tail) + bytes),
  }
  // The idle timeout is `timeouts.snapshot`, because the server sends nothing while it recovers the collection.
  const request = {
    method: 'POST',
    headers,
    body,
    ca,
    signal,
    action,
    idleMs: timeouts.snapshot,
    timeoutKey: 'timeouts.snapshot',
  }
  // Each replica of a shard gets its own upload. The priority `snapshot` would mark the other replicas as dead until
  // they are copied.
  const query = `priority=${shard === undefined ? 'snapshot' : 'no_sync'}&wait=true${sha256 ? `&checksum=${sha256}` : ''}`
  const sending = requestText(`${snapshotsUrl(url, upload)}/upload?${query}`, request)
  const recovery = { isWorking: () => body.readableEnded && server.isWorking() }
  const { status, text } = await watchRequest(recovery, sending).finally(() => stream.destroy())
  if (status === 200) return
  const serverMessage = extractErrorMessage(text)
  if (!DAMAGED.test(serverMessage) || /no space left/i.test(serverMessage))
    throw createHttpError(url, action, status, serverMessage)
  throw errors.integrity(`${url} reports that the snapshot is damaged: ${serverMessage}`, {
    object: action,
    details: { status },
  })
}
