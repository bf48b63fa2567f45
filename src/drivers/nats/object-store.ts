/**
 * Reads the objects of a NATS object store. An object is a metadata message on `$O.<bucket>.M.<name>`, preceded by its
 * chunks on `$O.<bucket>.C.<nuid>`. A client that replaces or deletes an object first publishes new metadata, and then
 * purges the old chunks.
 *
 * @see https://github.com/nats-io/nats-architecture-and-design/blob/main/adr/ADR-20.md
 */
import { createHash } from 'node:crypto'
import { createOmissions, type OmissionReason, omittedNames } from '../../core/points/omissions.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import { findMessage, type JetStream, listSubjects, type StoredMessage } from './client.ts'

/** Matches the metadata of all objects. The bucket is a wildcard, because a mirror keeps the subjects of its origin. */
export const METADATA_SUBJECTS = '$O.*.M.>'
const CONCURRENCY = 8

export const isObjectStore = (stream: string): boolean => stream.startsWith('OBJ_')

/** The metadata of an object that has data. */
interface ObjectMetadata {
  name: string
  chunkSubject: string
  chunks: number
  /** The size in bytes. */
  size: number
  /** `SHA-256=` and the digest in base64url. */
  digest?: string
}

/** Returns undefined for a deleted object, a link, and a message that is not the metadata of an object. */
export function parseMetadata({ subject, data = '' }: StoredMessage): ObjectMetadata | undefined {
  const bucket = /^(\$O\.[^.]+)\.M\./.exec(subject)?.[1]
  try {
    const {
      name,
      nuid,
      chunks = 0,
      size = 0,
      digest,
      deleted,
      options,
    } = JSON.parse(Buffer.from(data, 'base64').toString())
    if (!bucket || !/^[\w-]+$/.test(nuid ?? '') || deleted || options?.link) return undefined
    return { name: String(name), chunkSubject: `${bucket}.C.${nuid}`, chunks, size, digest }
  } catch {
    // Clients cannot list such a message as an object either.
    return undefined
  }
}

/**
 * Yields the chunks of an object in order, from the sequence number `from`. Ends early if they are purged meanwhile.
 */
export async function* readChunks(js: JetStream, stream: string, { chunkSubject }: ObjectMetadata, from = 1) {
  const findChunk = (seq: number) => findMessage(js, stream, { seq, next_by_subj: chunkSubject })
  for (let chunk = await findChunk(from); chunk; chunk = await findChunk(chunk.seq + 1)) yield chunk
}

/** Calls `visit` concurrently with the current metadata of each object, and the message that holds it. */
async function forEachObject(
  job: DriverContext,
  js: JetStream,
  stream: string,
  visit: (object: ObjectMetadata, message: StoredMessage) => Promise<void>,
): Promise<void> {
  let parts = 0
  await forEachConcurrently(listSubjects(js, stream, METADATA_SUBJECTS), CONCURRENCY, async ([subject]) => {
    job.signal.throwIfAborted()
    job.onProgress({ phase: `objects of ${stream}`, parts: ++parts })
    const message = await findMessage(js, stream, { last_by_subj: subject })
    const object = message && parseMetadata(message)
    if (object) await visit(object, message)
  })
}

export const INCOMPLETE_OBJECT: OmissionReason = {
  id: 'incomplete-objects',
  cause: 'unavailable',
  reason: 'the data of objects that lack chunks on the live server',
  next: 'Upload these objects again, or delete them',
}

/**
 * Returns the names of the objects that already lack chunks in a live stream. Only objects that were published up to
 * `lastSeq` are checked.
 */
export async function listIncompleteObjects(
  job: DriverContext,
  js: JetStream,
  stream: string,
  lastSeq: number,
): Promise<string[]> {
  const chunkCounts = new Map(await Array.fromAsync(listSubjects(js, stream, '$O.*.C.>')))
  const names: string[] = []
  await forEachObject(job, js, stream, async ({ name, chunkSubject, chunks }, { seq }) => {
    if (seq > lastSeq || (chunkCounts.get(chunkSubject) ?? 0) >= chunks) return
    // The pages of a listing shift if subjects are removed meanwhile, so ask again for this subject alone.
    const [[, count] = ['', 0]] = await Array.fromAsync(listSubjects(js, stream, chunkSubject))
    if (count < chunks) names.push(name)
  })
  return names.sort()
}

/**
 * The objects that a verification does not expect to be readable, because they were not readable on the live server
 * either.
 */
export interface UnreadableObjects {
  names: string[]
  /**
   * In a bucket with a TTL, the objects below this sequence number expired during the backup, beginning with their
   * first chunk.
   */
  expiredBelow: number
}

/**
 * Reads every object of a restored stream, and compares its chunk count, size and digest with its metadata, as a client
 * does.
 */
export async function checkObjects(
  job: DriverContext,
  js: JetStream,
  stream: string,
  known?: UnreadableObjects,
): Promise<VerificationCheck> {
  const exempt = new Set(known?.names)
  const unreadable = createOmissions()
  let count = 0
  await forEachObject(job, js, stream, async (object, { seq }) => {
    if (exempt.has(object.name) || seq < (known?.expiredBelow ?? 0)) return
    count += 1
    if (!(await isReadable(job, js, stream, object))) unreadable.add(INCOMPLETE_OBJECT, [object.name])
  })
  const [failed] = unreadable.list()
  const expected = `${count} readable objects`
  const actual = failed
    ? `${failed.count} of ${count} objects have missing or wrong data: ${omittedNames(failed)}`
    : expected
  return { id: 'objects', object: stream, name: `objects ${stream}`, ok: !failed, expected, actual }
}

async function isReadable(job: DriverContext, js: JetStream, stream: string, object: ObjectMetadata): Promise<boolean> {
  const hash = createHash('sha256')
  let chunks = 0
  let bytes = 0
  for await (const chunk of readChunks(js, stream, object)) {
    job.signal.throwIfAborted()
    const data = Buffer.from(chunk.data ?? '', 'base64')
    hash.update(data)
    chunks += 1
    bytes += data.length
    if (chunks % 100 === 0) job.onProgress({ phase: `objects of ${stream}`, bytes })
  }
  const digest = /^SHA-256=(.+)$/i.exec(object.digest ?? '')?.[1]
  return (
    chunks === object.chunks &&
    bytes === object.size &&
    (!digest || hash.digest().equals(Buffer.from(digest, 'base64url')))
  )
}
