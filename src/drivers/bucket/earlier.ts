import { buffer } from 'node:stream/consumers'
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact } from '../../core/records.ts'
import type { ArtifactSink, ArtifactSource, CaptureRequest } from '../driver.ts'
import { entriesOf, lineOf, type Packed } from './entries.ts'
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

export interface Earlier {
  packs: Artifact[]
  entries: AsyncGenerator<Packed>
}

/**
 * Returns the packs that earlier attempts completed. The result is empty if the checkpoints are missing or corrupt, or if the worker has no
 * age identity. In that case all objects are packed again.
 */
export async function earlierTry({ kept }: Pick<CaptureRequest, 'kept'>): Promise<Earlier> {
  const found = kept ? await checkpointsOf(kept.source, kept.checkpoint).catch(unlessUnreadable) : []
  return { packs: found.map(({ pack }) => pack), entries: entriesIn(kept?.source, found) }
}

function unlessUnreadable(error: unknown): Checkpoint[] {
  if (error instanceof HoldfastError && ['KEY_MISSING', 'NOT_FOUND', 'INTEGRITY'].includes(error.code)) return []
  throw error
}

async function checkpointsOf(source: ArtifactSource, newest: Artifact): Promise<Checkpoint[]> {
  const found: Checkpoint[] = []
  for (let next: Artifact | undefined = newest; next; ) {
    const checkpoint = JSON.parse((await buffer(await source.read(next))).toString()) as Checkpoint
    found.unshift(checkpoint)
    next = checkpoint.previous
  }
  return found
}

async function* entriesIn(source: ArtifactSource | undefined, found: Checkpoint[]): AsyncGenerator<Packed> {
  if (source) for (const { entries } of found) yield* entriesOf<Packed>(await source.read(entries))
}

export interface Keeper {
  add(entry: Packed): Promise<void>
  /** Writes the checkpoint for the added entries. Call it after their pack is stored. */
  close(pack: Artifact): Promise<void>
  abandon(why: unknown): Promise<void>
}

/** Creates a checkpoint writer, which does nothing if the request has no `keep` callback. */
export function createKeeper(sink: ArtifactSink, { kept, keep }: Pick<CaptureRequest, 'kept' | 'keep'>): Keeper {
  let previous = kept?.checkpoint
  let open: PartWriter | undefined
  return {
    async add(entry) {
      if (!keep) return
      open ??= openPart(sink, `${entry.pack}.entries`, 'checkpoint')
      await open.write(Buffer.from(lineOf(entry)))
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
