/**
 * Decides which objects the read-back of a new replica can skip, because an earlier verification has read them in that
 * repository.
 */
import { ignoreErrorCodes } from '../../src/core/errors.ts'
import type { Manifest, VerificationCheck } from '../../src/core/records/schemas.ts'
import { findUnclearedFailures, isDamaged } from '../../src/core/points/verification-failures.ts'
import type { Catalog } from '../../src/repository/catalog/catalog.ts'
import { dataPrefix, listOwnerIds } from '../../src/repository/catalog/layout.ts'

/** How long a read of an object counts. Less than a day, so that the read-back of a daily backup is always complete. */
const MAX_READ_AGE_MS = 23 * 3_600_000

/**
 * The maximum number of parents whose records are searched. A chain of native incremental backups has no length limit.
 */
const MAX_PARENTS_SEARCHED = 10

/** The last read of each stored object, by key. */
export type ObjectReads = Map<string, NonNullable<VerificationCheck['lastRead']>>

/**
 * Finds the objects of earlier recovery points that a passed verification has read in this repository within the last
 * day, and that were not written again since. Each verification repeats these reads in its own record, so the reads
 * remain known after retention has pruned other records.
 *
 * @param catalog - The replica repository.
 * @param modifiedAt - The store's modification time (ISO 8601) of each object of `manifest`, by key.
 * @returns The objects that need not be read. Empty if a complete read is due: the repository has known damage, or an
 *   object of the chain's oldest backup must be read.
 */
export async function findRecentReads(
  catalog: Catalog,
  manifest: Manifest,
  modifiedAt: ReadonlyMap<string, string>,
): Promise<ObjectReads> {
  const { source, id, parents } = manifest
  const reads: ObjectReads = new Map()
  const sharedKeys = [...modifiedAt.keys()].filter((key) => !key.startsWith(dataPrefix(source, id)))
  const [oldest] = listOwnerIds(sharedKeys)
  if (oldest === undefined) return reads

  // Only a complete read clears a failure, so it must follow a repair.
  const points = await catalog.listPoints(source)
  const chain = points.filter((point) => point.id === id || parents.includes(point.id))
  if ([...chain, ...findUnclearedFailures(points)].some(isDamaged)) return reads

  // The previous backup usually lists all shared objects. The parents are needed if several backups are replicated at
  // once.
  const newest = points.findLast((point) => point.id !== id && point.verification?.ok && point.parents.includes(oldest))
  for (const other of new Set([newest?.id ?? [], parents.slice(-MAX_PARENTS_SEARCHED).reverse()].flat())) {
    const records = await catalog
      .listVerifications(source, other)
      .catch(ignoreErrorCodes('INTEGRITY', 'SIGNATURE_INVALID', 'NOT_FOUND'))
    for (const { object = '', lastRead } of records?.flatMap(({ ok, checks }) => (ok ? checks : [])) ?? []) {
      if (!lastRead || lastRead.modifiedAt !== modifiedAt.get(object)) continue
      if (Math.abs(Date.now() - Date.parse(lastRead.at)) < MAX_READ_AGE_MS) reads.set(object, lastRead)
    }
    if (sharedKeys.every((key) => reads.has(key))) break
  }

  // The oldest backup has most of the data. If it must be read anyway, a complete read costs little more, and also
  // rebuilds the deltas.
  return listOwnerIds(sharedKeys.filter((key) => !reads.has(key))).includes(oldest) ? new Map() : reads
}
