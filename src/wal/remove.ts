/** Takes archived files away, oldest first: of each its record before its content, so that what is left is whole or not archived. */
import type { Store } from '../storage/store.ts'
import type { ArchivedWalFile } from './contents.ts'
import { parseWalName, walRecordKey } from './names.ts'

/**
 * Deletes the files in the given order, which must be oldest first. Each record is deleted before its data, so the remaining archived files
 * are always complete.
 *
 * @returns The name of the first locked file, if any. Deletion stops at that file to avoid creating a gap.
 */
export async function deleteWalFiles(
  { archive, store }: { archive: string; store: Store },
  files: readonly ArchivedWalFile[],
  onRemoved?: (count: number) => void,
): Promise<string | undefined> {
  for (const [index, { name, objects }] of files.entries()) {
    for (const key of [walRecordKey(archive, parseWalName(name)), ...objects]) if ((await store.delete(key)) === 'locked') return name
    onRemoved?.(index + 1)
  }
  return undefined
}

/** A push that has no record after this time is considered dead. */
const ABANDONED_MS = 24 * 3600 * 1000

/**
 * Deletes data without a record, which killed pushes and deletions leave behind. Skips data that is locked, less than 24 hours old, or not
 * older than `before`.
 */
export async function deleteUnrecordedWal(
  { store }: { store: Store },
  unrecorded: readonly ArchivedWalFile[],
  before: Date,
): Promise<void> {
  const until = Math.min(before.getTime(), Date.now() - ABANDONED_MS)
  for (const { objects, archivedAt } of unrecorded) {
    if (archivedAt.getTime() >= until) continue
    for (const key of objects) await store.delete(key)
  }
}
