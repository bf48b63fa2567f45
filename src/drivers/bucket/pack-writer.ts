/** Concatenates objects into packs (artifacts of roughly equal size), with a checkpoint after each pack so that a retry can resume. */
import { json } from 'node:stream/consumers'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { hasErrorCode } from '../../core/errors.ts'
import type { Artifact } from '../../core/records.ts'
import type { BackupJob, BackupRequest } from '../job.ts'
import { openPartWriter, type PartWriter } from '../kit/part-writer.ts'
import { formatIndexLine, type PackedEntry, parseIndex } from './object-index.ts'
import { hashChunks, type OpenObject } from './read-object.ts'

/** A record of one uploaded pack (a file of concatenated bucket objects). A retry of the backup skips the objects in recorded packs. */
interface Checkpoint {
  pack: Artifact
  /** The list of the pack's objects, in key order. */
  entries: Artifact
  /** The checkpoint of the preceding pack. */
  previous?: Artifact
}

/**
 * Creates a writer that concatenates bucket objects into packs (files of about `packBytes` each). If the request has a `saveCheckpoint`
 * callback, the writer stores a checkpoint after each pack and passes it to that callback, so that a retry can resume.
 *
 * @param resumedPacks - The number of packs that earlier attempts uploaded. New packs are numbered after them.
 */
export function createPackWriter({ request, sink }: BackupJob<unknown>, packBytes: number, resumedPacks: number) {
  const artifacts: Artifact[] = []
  let previous = resumedPacks > 0 ? request.previousCheckpoint?.checkpoint : undefined
  let open: { name: string; bytes: number; data: PartWriter; entries?: PartWriter } | undefined

  const openPack = () => {
    const openPart = (part: string, role: string) => openPartWriter((stream) => sink.storeStream({ part, role, required: true, stream }))
    // The name contains the ID of the recovery point, because later recovery points list reused packs along with their own.
    const name = `pack-${request.id}-${String(resumedPacks + artifacts.length + 1).padStart(6, '0')}`
    return { name, bytes: 0, data: openPart(name, 'pack'), entries: request.saveCheckpoint && openPart(`${name}.entries`, 'checkpoint') }
  }
  const closePack = async () => {
    if (!open) return
    const pack = await open.data.end()
    const entries = await open.entries?.end()
    open = undefined
    artifacts.push(pack)
    if (!entries) return
    const bytes = Buffer.from(JSON.stringify({ pack, entries, previous } satisfies Checkpoint))
    previous = await sink.storeBytes({ part: `${pack.part}.checkpoint`, role: 'checkpoint', required: false, bytes })
    request.saveCheckpoint?.(previous)
  }

  return {
    /** The pack artifacts that are completely uploaded. The last pack is added when `end` is called. */
    artifacts,
    async add({ info, body }: OpenObject): Promise<PackedEntry> {
      // An object larger than `packBytes` gets its own pack, so it can be restored without reading other objects.
      if (open && open.bytes > 0 && open.bytes + info.size > packBytes) await closePack()
      open ??= openPack()
      const hasher = new Blake3Hasher()
      for await (const chunk of hashChunks(body, hasher)) await open.data.write(chunk)
      const entry = { ...info, pack: open.name, offset: open.bytes, blake3: hasher.digest('hex') }
      open.bytes += info.size
      await open.entries?.write(formatIndexLine(entry))
      return entry
    },
    end: closePack,
    async abort(reason: unknown): Promise<void> {
      await open?.data.abort(reason)
      await open?.entries?.abort(reason)
    },
  }
}

/**
 * Returns the packs (files of concatenated bucket objects) that earlier attempts of this backup uploaded, so that a retry can skip these
 * objects. Returns no packs if the attempts' checkpoints are missing or corrupt, or if the worker has no key to decrypt them.
 */
export async function loadResumedPacks(request: BackupRequest): Promise<{ packs: Artifact[]; entries?: AsyncIterable<PackedEntry> }> {
  if (!request.previousCheckpoint) return { packs: [] }
  const { source } = request.previousCheckpoint
  const checkpoints: Checkpoint[] = []
  try {
    for (let next: Artifact | undefined = request.previousCheckpoint.checkpoint; next; next = checkpoints[0]?.previous)
      checkpoints.unshift((await json(await source.read(next))) as Checkpoint)
  } catch (error) {
    if (hasErrorCode(error, 'KEY_MISSING', 'NOT_FOUND', 'INTEGRITY')) return { packs: [] }
    throw error
  }
  async function* readEntries() {
    for (const { entries } of checkpoints) yield* parseIndex<PackedEntry>(await source.read(entries))
  }
  return { packs: checkpoints.map(({ pack }) => pack), entries: readEntries() }
}
