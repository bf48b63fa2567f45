import { buffer } from 'node:stream/consumers'
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact } from '../../core/records.ts'
import type { ArtifactSink, ArtifactSource, BackupRequest } from '../driver.ts'
import { parseIndex, formatIndexLine, type PackedEntry } from './entries.ts'
import { openPart, type PartWriter } from './part-writer.ts'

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
