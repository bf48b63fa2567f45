/**
 * Reads whole objects from a live object store, for a snapshot that lacks them because clients replaced or renamed
 * them.
 */
import { randomUUID } from 'node:crypto'
import { open, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { OmissionReason } from '../../core/points/omissions.ts'
import type { DriverContext } from '../../core/progress.ts'
import { findMessage, type JetStream, listSubjects, type StoredMessage } from './client.ts'
import { METADATA_SUBJECTS, parseMetadata, readChunks } from './object-store.ts'

/** How often an object is read before it is left out. An attempt fails if a client replaces the object meanwhile. */
const MAX_ATTEMPTS = 20

export const UNSTABLE_OBJECT: OmissionReason = {
  id: 'unstable-objects',
  cause: 'unavailable',
  reason: 'objects that were replaced during every attempt to read them',
  next: 'Back up again while they change less often',
}

interface CopyObjectsOptions {
  stream: string
  /** The snapshot has every message up to this sequence number that still exists in the stream. */
  contiguousSeq: number
  /** The metadata subjects of the objects that the snapshot may lack. */
  missing: ReadonlySet<string>
  /** The subjects that existed before the snapshot. If undefined, renamed objects must be among `missing`. */
  subjectsBefore?: ReadonlySet<string>
  /** Called with the name of each object that is left out. */
  onUnstable(name: string): void
}

/**
 * Yields the current metadata of the missing and the renamed objects with their chunks, in the order of their sequence
 * numbers.
 */
export async function* copyObjects(
  job: DriverContext,
  js: JetStream,
  options: CopyObjectsOptions,
): AsyncGenerator<StoredMessage> {
  const spool = await openSpool()
  try {
    const positions = await spoolObjects(job, js, spool, options)
    for (const position of positions.sort((a, b) => a.seq - b.seq)) yield await spool.read(position)
  } finally {
    await spool.close()
  }
}

/** Writes each object to the spool file as soon as its metadata is read, and returns the positions of the messages. */
async function spoolObjects(
  job: DriverContext,
  js: JetStream,
  spool: Spool,
  options: CopyObjectsOptions,
): Promise<SpoolPosition[]> {
  const { stream, contiguousSeq, missing, subjectsBefore } = options
  const findMetadata = (subject: string) => findMessage(js, stream, { last_by_subj: subject })
  // Two names can share their chunks for a moment during a rename.
  const positions = new Map<number, SpoolPosition>()

  async function copyObject(subject: string): Promise<void> {
    let message = await findMetadata(subject)
    for (let attempt = 1; message && message.seq > contiguousSeq; attempt += 1) {
      const object = parseMetadata(message)
      const start = spool.end
      const copied = [await spool.append(message)]
      for await (const chunk of object ? readChunks(js, stream, object, contiguousSeq + 1) : []) {
        job.signal.throwIfAborted()
        copied.push(await spool.append(chunk))
        job.onProgress({ phase: `new objects of ${stream}`, bytes: spool.end })
      }

      // Chunks are purged only after their metadata is replaced, so unchanged metadata shows that none was missed.
      const hasAllChunks = copied.length > (object?.chunks ?? 0)
      const current: StoredMessage | undefined = hasAllChunks ? message : await findMetadata(subject)
      if (current?.seq === message.seq) {
        for (const position of copied) positions.set(position.seq, position)
        return
      }
      spool.end = start
      if (current && attempt === MAX_ATTEMPTS) return options.onUnstable(object?.name ?? subject)
      message = current
    }
  }

  /** A rename moves the metadata to a new subject, and leaves the chunks where they are. */
  async function hasChunksInSnapshot(subject: string): Promise<boolean> {
    const message = await findMetadata(subject)
    const object = message && parseMetadata(message)
    const first = object && (await readChunks(js, stream, object).next()).value
    return first ? first.seq <= contiguousSeq : false
  }

  for (const subject of missing) await copyObject(subject)
  for await (const [subject] of subjectsBefore ? listSubjects(js, stream, METADATA_SUBJECTS) : []) {
    job.signal.throwIfAborted()
    if (!subjectsBefore?.has(subject) && (await hasChunksInSnapshot(subject))) await copyObject(subject)
  }
  return [...positions.values()]
}

/** The location of a message in the spool file, in bytes. */
type SpoolPosition = { seq: number; offset: number; length: number }
type Spool = Awaited<ReturnType<typeof openSpool>>

/**
 * Opens a temporary file for messages, which must be sorted and may not fit into memory. The file is unlinked at once,
 * so that a killed worker leaves no data behind.
 */
async function openSpool() {
  const path = join(tmpdir(), `holdfast-nats-objects-${randomUUID()}`)
  const file = await open(path, 'wx+', 0o600)
  await rm(path)
  return {
    /** The offset of the next message. Lower it to discard the last messages. */
    end: 0,
    async append(message: StoredMessage): Promise<SpoolPosition> {
      const bytes = Buffer.from(JSON.stringify(message))
      const offset = this.end
      for (let at = 0; at < bytes.length; )
        at += (await file.write(bytes, at, bytes.length - at, offset + at)).bytesWritten
      this.end += bytes.length
      return { seq: message.seq, offset, length: bytes.length }
    },
    async read({ offset, length }: SpoolPosition): Promise<StoredMessage> {
      return JSON.parse((await file.read(Buffer.alloc(length), 0, length, offset)).buffer.toString())
    },
    close: () => file.close(),
  }
}
