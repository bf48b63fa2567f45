/** Files that stand in an archive by name and that no fetch gives: of an unknown signing key, altered, damaged. */
import { mapConcurrently } from '../catalog/concurrent.ts'
import { type ErrorCode, isIntegrityError } from '../core/errors.ts'
import { parseWalName, walRecordKey } from './names.ts'
import { findWalRecord, type ReadableWalArchive } from './record.ts'

/** An archived file that cannot be fetched, because its record is damaged or signed with an unknown key. */
export interface DamagedWalRecord {
  name: string
  /** The key of the record. */
  key: string
  code: ErrorCode
  message: string
}

/** Reads the record of each file and returns the invalid ones. Skips files that were deleted in the meantime, and rethrows store errors. */
export async function findDamagedRecords(
  archive: ReadableWalArchive,
  names: readonly string[],
  signal?: AbortSignal,
): Promise<DamagedWalRecord[]> {
  const found = await mapConcurrently(names, async (name) => {
    signal?.throwIfAborted()
    return checkWalRecord(archive, name)
  })
  return found.filter((one) => one !== undefined)
}

async function checkWalRecord(archive: ReadableWalArchive, name: string): Promise<DamagedWalRecord | undefined> {
  try {
    await findWalRecord(archive, parseWalName(name))
    return undefined
  } catch (error) {
    if (!isIntegrityError(error)) throw error
    return { name, key: walRecordKey(archive.archive, parseWalName(name)), code: error.code, message: error.message }
  }
}
