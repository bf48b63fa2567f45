/** Replicates archived WAL files to another repository with unchanged keys and bytes, so that a fetch can read from either. */
import { openRecord } from '../catalog/records.ts'
import { mapConcurrently } from '../catalog/concurrent.ts'
import { type SendOptions, sendObjects } from '../catalog/copy-objects.ts'
import { HoldfastError, isUnsound } from '../core/errors.ts'
import { readAll, type Store } from '../storage/store.ts'
import { parseWalName, recordKeyOf } from './names.ts'
import { type ReadingArchive, walRecordSchema } from './record.ts'

/** Number of files per batch. Most segments are small, so request latency dominates and they are copied concurrently. */
const ROUND = 64

export interface WalCopied {
  segments: number
  bytes: number
  /** Files that were skipped because the original is damaged or has an invalid signature. */
  unsound: { name: string; message: string }[]
}

/**
 * Replicates the named files and skips damaged ones. Idempotent, because each record is written after its data. Batches run in order, so a
 * killed attempt leaves gaps only in its last batch.
 *
 * @throws STORE_CONFLICT if the destination has a different record for a file.
 */
export async function copyWal(
  from: ReadingArchive & { store: Store },
  to: Store,
  names: readonly string[],
  options: SendOptions,
): Promise<WalCopied> {
  const done: WalCopied = { segments: 0, bytes: 0, unsound: [] }
  for (let at = 0; at < names.length; at += ROUND) {
    options.signal?.throwIfAborted()
    await mapConcurrently(names.slice(at, at + ROUND), async (name) => {
      try {
        const size = await copyOne(from, to, name, options)
        done.segments += 1
        done.bytes += size
      } catch (error) {
        if (!isUnsound(error)) throw error
        done.unsound.push({ name, message: error.message })
      }
    })
    options.onProgress?.({ phase: `copy ${from.archive}`, bytes: done.bytes, parts: done.segments })
  }
  return done
}

async function copyOne(
  { archive, store, verifier }: ReadingArchive & { store: Store },
  to: Store,
  name: string,
  options: SendOptions,
): Promise<number> {
  const key = recordKeyOf(archive, parseWalName(name))
  const bytes = await readAll(store, key)
  const { artifact } = openRecord(verifier, walRecordSchema, key, bytes).record
  const { onProgress: _, ...quiet } = options
  await sendObjects(store, to, [artifact], quiet)
  if ((await to.put(key, bytes, { ifAbsent: true })) === 'exists' && !(await readAll(to, key)).equals(bytes))
    throw new HoldfastError('STORE_CONFLICT', `Cannot copy ${name} to ${to.name}: a different record is at ${key}; it was kept`, {
      object: key,
    })
  return artifact.storedBytes
}
