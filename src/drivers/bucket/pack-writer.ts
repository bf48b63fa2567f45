/** Concatenates objects into packs (artifacts of roughly equal size), with a checkpoint after each pack so that a retry can resume. */
import { PassThrough } from 'node:stream'
import { buffer } from 'node:stream/consumers'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact } from '../../core/records.ts'
import type { BackupRequest } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import { formatIndexLine, type PackedEntry, parseIndex } from './object-index.ts'
import { readCheckedBody, type OpenObject } from './read-object.ts'

export interface PackWriter {
  /** The completed packs. After `end`, this includes the last one. */
  artifacts: Artifact[]
  add(object: OpenObject): Promise<PackedEntry>
  end(): Promise<void>
  abandon(why: unknown): Promise<void>
}

export interface PackWriterOptions {
  /** ID of the recovery point. It is part of each pack name, because later recovery points list reused packs along with their own. */
  id: string
  packBytes: number
  /** Number of packs from earlier attempts. Numbering continues after it. */
  before: number
  keeper: CheckpointWriter
}

export function createPackWriter(sink: ArtifactSink, { id, packBytes, before, keeper }: PackWriterOptions): PackWriter {
  const artifacts: Artifact[] = []
  let open: { name: string; writer: PartWriter; bytes: number } | undefined
  let number = before
  const close = async () => {
    const ending = open?.writer
    if (!ending) return
    const pack = await ending.end()
    open = undefined
    artifacts.push(pack)
    await keeper.close(pack)
  }
  return {
    artifacts,
    async add(object) {
      // An object larger than `packBytes` gets its own pack, so it can be restored without reading other objects.
      if (open && open.bytes > 0 && open.bytes + object.facts.size > packBytes) await close()
      if (!open) {
        number += 1
        const name = `pack-${id}-${String(number).padStart(6, '0')}`
        open = { name, writer: openPart(sink, name, 'pack'), bytes: 0 }
      }
      const { name: pack, bytes: offset, writer } = open
      const blake3 = await appendAndHash(object, writer)
      open.bytes += object.facts.size
      const entry = { ...object.facts, pack, offset, blake3 }
      await keeper.add(entry)
      return entry
    },
    end: close,
    async abandon(why) {
      await open?.writer.abandon(why)
      await keeper.abandon(why)
    },
  }
}

async function appendAndHash(object: OpenObject, writer: PartWriter): Promise<string> {
  const content = new Blake3Hasher()
  for await (const chunk of readCheckedBody(object)) {
    content.update(chunk)
    await writer.write(chunk)
  }
  return content.digest('hex')
}

/**
 * Written after each completed pack, so that the next attempt of the same backup can reuse it. Packs are filled in key order, so the
 * concatenated `entries` of all checkpoints are in key order too.
 */
interface Checkpoint {
  pack: Artifact
  entries: Artifact
  previous?: Artifact
}

export interface ResumedPacks {
  packs: Artifact[]
  entries: AsyncGenerator<PackedEntry>
}

/**
 * Returns the packs that earlier attempts completed. The result is empty if the checkpoints are missing or corrupt, or if the worker has no
 * age identity. In that case all objects are packed again.
 */
export async function loadResumedPacks({ kept }: Pick<BackupRequest, 'kept'>): Promise<ResumedPacks> {
  const found = kept ? await readCheckpoints(kept.source, kept.checkpoint).catch(ignoreUnreadable) : []
  return { packs: found.map(({ pack }) => pack), entries: readCheckpointEntries(kept?.source, found) }
}

function ignoreUnreadable(error: unknown): Checkpoint[] {
  if (error instanceof HoldfastError && ['KEY_MISSING', 'NOT_FOUND', 'INTEGRITY'].includes(error.code)) return []
  throw error
}

async function readCheckpoints(source: ArtifactSource, newest: Artifact): Promise<Checkpoint[]> {
  const found: Checkpoint[] = []
  for (let next: Artifact | undefined = newest; next; ) {
    const checkpoint = JSON.parse((await buffer(await source.read(next))).toString()) as Checkpoint
    found.unshift(checkpoint)
    next = checkpoint.previous
  }
  return found
}

async function* readCheckpointEntries(source: ArtifactSource | undefined, found: Checkpoint[]): AsyncGenerator<PackedEntry> {
  if (source) for (const { entries } of found) yield* parseIndex<PackedEntry>(await source.read(entries))
}

export interface CheckpointWriter {
  add(entry: PackedEntry): Promise<void>
  /** Writes the checkpoint for the added entries. Call it after their pack is stored. */
  close(pack: Artifact): Promise<void>
  abandon(why: unknown): Promise<void>
}

/** Creates a checkpoint writer, which does nothing if the request has no `keep` callback. */
export function createCheckpointWriter(sink: ArtifactSink, { kept, keep }: Pick<BackupRequest, 'kept' | 'keep'>): CheckpointWriter {
  let previous = kept?.checkpoint
  let open: PartWriter | undefined
  return {
    async add(entry) {
      if (!keep) return
      open ??= openPart(sink, `${entry.pack}.entries`, 'checkpoint')
      await open.write(Buffer.from(formatIndexLine(entry)))
    },
    async close(pack) {
      const entries = await open?.end()
      open = undefined
      if (!keep || !entries) return
      const checkpoint: Checkpoint = { pack, entries, ...(previous && { previous }) }
      const bytes = Buffer.from(JSON.stringify(checkpoint))
      previous = await sink.storeBytes({ part: `${pack.part}.checkpoint`, role: 'checkpoint', required: false, bytes })
      keep(previous)
    },
    abandon: async (why) => open?.abandon(why),
  }
}

/** Writes an artifact incrementally while it is being uploaded. */
export interface PartWriter {
  /** Resolves when the upload can accept more data. Rejects with the upload's error if it failed. */
  write(bytes: Buffer): Promise<void>
  end(): Promise<Artifact>
  /** Aborts the upload without storing the artifact. Resolves when the upload has ended. */
  abandon(why: unknown): Promise<void>
}

const WRITE_BUFFER_BYTES = 256 * 1024

export function openPart(sink: ArtifactSink, part: string, role: string): PartWriter {
  const stream = new PassThrough({ highWaterMark: 1024 * 1024 })
  stream.on('error', () => {})
  let failure: unknown
  const stored = sink.storeStream({ part, role, required: true, stream })
  stored.catch((error: unknown) => {
    failure = error
    stream.destroy()
  })
  let waiting: Buffer[] = []
  let bytes = 0
  const flush = async () => {
    const whole = Buffer.concat(waiting)
    waiting = []
    bytes = 0
    await new Promise<void>((done, failed) => stream.write(whole, (error) => (error ? failed(failure ?? error) : done())))
  }
  return {
    async write(piece) {
      waiting.push(piece)
      bytes += piece.length
      if (bytes >= WRITE_BUFFER_BYTES) await flush()
    },
    async end() {
      if (bytes > 0) await flush()
      stream.end()
      return stored
    },
    async abandon(why) {
      stream.destroy(why instanceof Error ? why : new Error(String(why)))
      await stored.catch(() => {})
    },
  }
}
