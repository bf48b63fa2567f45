import { HoldfastError } from '../../core/errors.ts'
import { listColumnFamilies, type LdbTarget, readNumericProperty } from './ldb.ts'

/**
 * Number of writes (puts, deletes and merges) that exist only in the WAL, by column family.
 *
 * While the MANIFEST is unchanged, a checkpoint and its source have the same SST files and can differ only in these writes. Counting them
 * is cheap, and works while a writer is running.
 */
export type UnflushedWrites = ReadonlyMap<string, number>

/** Opens the database read-only, which replays its WAL into memtables. Throws INTEGRITY if `ldb` cannot open it. */
export async function countUnflushed(target: LdbTarget): Promise<UnflushedWrites> {
  const counts = new Map<string, number>()
  for (const family of await listColumnFamilies(target))
    counts.set(family, await readNumericProperty(target, family, 'num-entries-active-mem-table'))
  return counts
}

/** Throws INTEGRITY unless `checkpoint` has at least the writes that were counted in the source `path` before it was taken. */
export async function requireUnflushed(checkpoint: LdbTarget, path: string, expected: UnflushedWrites): Promise<void> {
  const found = await countUnflushed(checkpoint)
  const missing = [...expected]
    .filter(([family, writes]) => (found.get(family) ?? -1) < writes)
    .map(
      ([family, writes]) =>
        `column family ${family} has ${writes} writes since its last flush, and the checkpoint has ${found.get(family) ?? 0}`,
    )
  if (missing.length === 0) return
  throw new HoldfastError('INTEGRITY', `Cannot back up ${path}: the checkpoint is incomplete: ${missing.join('; ')}`, {
    object: path,
    retryable: true,
    next: 'set checkpoint.command to a command that flushes the store or includes its WAL files, like Checkpoint::CreateCheckpoint',
  })
}
