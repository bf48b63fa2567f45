/**
 * Replicates archived WAL files to another repository with unchanged keys and bytes, so that a fetch can read from
 * either.
 */
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { type ReplicateObjectsOptions, replicateObjects } from '../catalog/replicate-objects.ts'
import { errors, hasErrorCode, isUnusableRecordError } from '../../core/errors.ts'
import { type Store, putOnce } from '../stores/store.ts'
import { parseWalName, type ReadableWalArchive, readWalRecord, tryWalCopies, walRecordKey } from './layout.ts'

/**
 * The number of WAL files per replication batch. The files of a batch are copied concurrently, because request latency
 * dominates.
 */
const BATCH_SIZE = 64

/**
 * Copies the named WAL files to the store `to`, and skips damaged files. Safe to retry: a file counts as replicated
 * only once its signed record is stored, and the record is written after the data.
 *
 * @returns The number of replicated `segments` and `bytes`. `unusable` lists the files that are damaged or have an
 *   invalid signature.
 * @throws STORE_CONFLICT if the destination has a different record for a file.
 */
export async function replicateWal(
  from: ReadableWalArchive,
  to: Store,
  names: readonly string[],
  options: ReplicateObjectsOptions,
) {
  const done = { segments: 0, bytes: 0 }
  const unusable: { name: string; message: string }[] = []
  // Batches run in order, so an interrupted attempt leaves gaps only in its last batch.
  for (let at = 0; at < names.length; at += BATCH_SIZE) {
    options.signal?.throwIfAborted()
    await mapConcurrently(names.slice(at, at + BATCH_SIZE), async (name) => {
      try {
        const size = await replicateWalFile(from, to, name, options)
        done.segments += 1
        done.bytes += size
      } catch (error) {
        if (await isDeletedPiece(from, name)) return
        // A cached listing can name a segment that was lost since.
        if (!isUnusableRecordError(error) && !hasErrorCode(error, 'NOT_FOUND')) throw error
        unusable.push({ name, message: error.message })
      }
    })
    options.onProgress?.({ phase: `replicate ${from.archive}`, bytes: done.bytes, parts: done.segments })
  }
  return { ...done, unusable }
}

/** A receiver deletes pieces as soon as it has stored their whole segment, which the next replication copies. */
async function isDeletedPiece({ archive, store }: ReadableWalArchive, name: string): Promise<boolean> {
  const file = parseWalName(name)
  return file.kind === 'piece' && !(await store.head(walRecordKey(archive, file)))
}

async function replicateWalFile(
  from: ReadableWalArchive,
  to: Store,
  name: string,
  options: ReplicateObjectsOptions,
): Promise<number> {
  const file = parseWalName(name)
  const { record, bytes } = await tryWalCopies(from, file, async (copy) => {
    const stored = await readWalRecord(from, file, copy)
    await replicateObjects(from.store, to, [stored.record.artifact], { ...options, onProgress: undefined })
    return stored
  })

  // Only the intact copy is replicated, so it is the first copy in the replica.
  const key = walRecordKey(from.archive, file)
  if (await putOnce(to, key, bytes)) return record.artifact.storedBytes
  throw errors.storeConflict(`Cannot replicate ${name} to ${to.name}: a different record exists at ${key}`, {
    object: key,
  })
}
