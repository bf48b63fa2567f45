/**
 * Streams snapshots to and from a Qdrant server, which the official client does not support.
 *
 * Downloads have no content length, so size and SHA-256 are checked at the end. Uploads build the multipart body by hand, because
 * `FormData` reads the whole file into memory.
 */
import { createHash } from 'node:crypto'
import { type IncomingMessage, request as httpRequest } from 'node:http'
import { request as httpsRequest } from 'node:https'
import { Readable } from 'node:stream'
import { pipeline } from 'node:stream/promises'
import { errors, HoldfastError } from '../../core/errors.ts'
import { watchRequest } from '../../process/watchdog.ts'
import type { SnapshotDescription } from './collections.ts'
import { createHttpError, createSnapshotProbe, extractErrorMessage, type QdrantServer, toRequestError } from './client.ts'

export type ExpectedSnapshot = Pick<SnapshotDescription, 'name' | 'size' | 'checksum'>

/** Downloads a snapshot. The stream fails with INTEGRITY at its end if the size or checksum differs from `expected`. */
export async function downloadSnapshot(server: QdrantServer, collection: string, expected: ExpectedSnapshot): Promise<Readable> {
  const what = `the snapshot ${expected.name} of ${collection}`
  const requestInfo = { url: server.url, what, signal: server.signal }
  const url = `${server.url}/collections/${encodeURIComponent(collection)}/snapshots/${encodeURIComponent(expected.name)}`
  const init = { headers: server.headers, dispatcher: server.dispatcher, ...(server.signal && { signal: server.signal }) } as RequestInit
  const reply = await fetch(url, init).catch((error: unknown) => {
    throw toRequestError(error, requestInfo)
  })
  if (!reply.ok || !reply.body) throw createHttpError(server.url, what, reply.status, extractErrorMessage(await reply.text()))
  const body = reply.body as AsyncIterable<Uint8Array>
  return Readable.from(verifyDownload(body, expected, requestInfo), { objectMode: false })
}

async function* verifyDownload(
  body: AsyncIterable<Uint8Array>,
  expected: ExpectedSnapshot,
  requestInfo: Parameters<typeof toRequestError>[1],
): AsyncGenerator<Uint8Array> {
  const hash = createHash('sha256')
  let size = 0
  try {
    for await (const chunk of body) {
      hash.update(chunk)
      size += chunk.length
      yield chunk
    }
  } catch (error) {
    throw toRequestError(error, requestInfo)
  }
  const checksum = hash.digest('hex')
  if (size === expected.size && checksum === (expected.checksum ?? checksum)) return
  throw errors.integrity(
    `${requestInfo.what} arrived damaged: ${size} bytes with SHA-256 ${checksum}; Qdrant reported ${expected.size} bytes with ${expected.checksum ?? 'no checksum'}`,
    {
      object: requestInfo.url,
      retryable: true,
      next: 'Holdfast tries again; if it happens again, check the network and the disk of the server',
    },
  )
}

export interface SnapshotUpload {
  collection: string
  /** Name of the file among the collection's snapshots. The server keeps the file until it is deleted. */
  file: string
  bytes: number
  sha256: string | undefined
  stream: Readable
  /** Called before the closing boundary is sent. If it throws, the upload is truncated and the server does not apply it. */
  last?: () => Promise<void>
}

/**
 * Creates or replaces a collection from a snapshot.
 * @throws INTEGRITY if the server reports the snapshot as damaged.
 */
export async function uploadSnapshot(
  server: QdrantServer,
  { collection, file, bytes, sha256, stream, last }: SnapshotUpload,
): Promise<void> {
  const what = `the upload of a snapshot into ${collection}`
  const boundary = `holdfast-${crypto.randomUUID()}`
  const head = `--${boundary}\r\ncontent-disposition: form-data; name="snapshot"; filename="${file}"\r\ncontent-type: application/octet-stream\r\n\r\n`
  const tail = `\r\n--${boundary}--\r\n`
  const url = new URL(`${server.url}/collections/${encodeURIComponent(collection)}/snapshots/upload?priority=snapshot&wait=true`)
  if (sha256) url.searchParams.set('checksum', sha256)
  const sending = (url.protocol === 'https:' ? httpsRequest : httpRequest)(url, {
    method: 'POST',
    headers: {
      ...server.headers,
      'content-type': `multipart/form-data; boundary=${boundary}`,
      'content-length': Buffer.byteLength(head) + bytes + Buffer.byteLength(tail),
    },
    ...(server.ca && { ca: server.ca }),
    ...(server.signal && { signal: server.signal }),
  })
  // The idle timeout is `timeouts.snapshot`, because the server sends nothing while it recovers the collection.
  sending.setTimeout(server.timeouts.snapshot, () =>
    sending.destroy(
      errors.sourceUnreachable(`${server.url} sent nothing for ${server.timeouts.snapshot / 1000} s: ${what}`, {
        object: server.url,
        next: 'if the server only needs more time, raise timeouts.snapshot of the source',
      }),
    ),
  )
  let broken: unknown
  async function* form(): AsyncGenerator<string | Buffer> {
    yield head
    try {
      yield* stream as AsyncIterable<Buffer>
      await last?.()
    } catch (error) {
      broken = error
      throw error
    }
    yield tail
  }
  const recovery = { isWorking: async () => sending.writableFinished && (await createSnapshotProbe(server).isWorking?.()) === true }
  const reply = watchRequest(recovery, awaitReply(sending))
  const [sent, replied] = await Promise.allSettled([pipeline(Readable.from(form(), { objectMode: false }), sending), reply])
  // Prefer the server's response to a send error. A server that rejects the upload early closes the connection while data is being sent.
  if (broken !== undefined) throw broken
  if (replied.status === 'fulfilled') return requireRecovered(server, what, replied.value)
  throw toRequestError(sent.status === 'rejected' && sent.reason instanceof HoldfastError ? sent.reason : replied.reason, {
    url: server.url,
    what,
    signal: server.signal,
  })
}

interface Reply {
  status: number
  text: string
}

function awaitReply(sending: ReturnType<typeof httpRequest>): Promise<Reply> {
  return new Promise((resolve, reject) => {
    sending.once('error', reject)
    const closed = () => reject(new Error('the connection was closed without an answer'))
    sending.once('close', closed)
    sending.once('response', (reply: IncomingMessage) => {
      sending.off('close', closed)
      reply
        .toArray()
        .then((chunks) => resolve({ status: reply.statusCode ?? 0, text: Buffer.concat(chunks as Buffer[]).toString('utf8') }), reject)
    })
  })
}

/** Matches Qdrant's error messages for a damaged or truncated snapshot. */
const DAMAGED = /failed to unpack|checksum mismatch|unexpected e(nd|of)|corrupt|invalid (gzip|tar|archive)/i

function requireRecovered(server: QdrantServer, what: string, { status, text }: Reply): void {
  if (status === 200) return
  const serverMessage = extractErrorMessage(text)
  if (!DAMAGED.test(serverMessage)) throw createHttpError(server.url, what, status, serverMessage)
  throw errors.integrity(`${server.url} reports that the snapshot is damaged: ${serverMessage}`, { object: what, details: { status } })
}
