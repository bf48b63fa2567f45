/** Lists the files of a WAL archive, without reading them. */
import { archivePrefix, isWalKey, parseWalKey, type ReadableWalArchive } from './layout.ts'
import { listArchiveObjects } from './cached-listing.ts'

/** A file in a WAL archive, as derived from the store's listing. */
export interface ArchivedWalFile {
  /** The file name, or `<system identifier>/<file name>` for a file in the folder of a PostgreSQL cluster. */
  name: string
  /**
   * The time when the file was archived: the modification time of its signed record, or of its newest object if the
   * record is missing.
   */
  archivedAt: Date
  storedBytes: number
  /** The storage class of the data. Absent for the store's default class. */
  storageClass?: string
  /** The keys of the file's objects, excluding its first record. */
  objects: string[]
  /** The number of the newest copy, if the file was stored again because it was damaged. */
  lastCopy?: number
  /** True if a receiver, a check or a verification has marked the file as damaged. See `omitLostFiles`. */
  hasDamageMarker?: true
}

/**
 * Lists the files of a WAL archive. `files` has the completely archived files, and `unrecorded` the files with data but
 * no signed record.
 *
 * @param prefix - Lists only the keys with this prefix.
 */
export async function listWalFiles(
  { archive, store, canUseCache }: Omit<ReadableWalArchive, 'verifier'>,
  prefix = archivePrefix(archive),
) {
  const found = new Map<string, ArchivedWalFile & { record?: Date }>()
  for (const { key, size, modified, storageClass } of await listArchiveObjects(store, prefix, canUseCache)) {
    const parsed = parseWalKey(archive, key)
    if (!parsed || !isWalKey(key)) continue
    const entry = found.get(parsed.name) ?? { name: parsed.name, archivedAt: modified, storedBytes: 0, objects: [] }
    found.set(parsed.name, entry)
    if (parsed.copy === 1) entry.record = modified
    else entry.objects.push(key)

    if (parsed.isDamageMarker) entry.hasDamageMarker = true
    else if (parsed.copy && parsed.copy > (entry.lastCopy ?? 1)) entry.lastCopy = parsed.copy
    else if (!parsed.copy) {
      entry.storedBytes += size
      if (storageClass) entry.storageClass = storageClass
    }
    if (modified > entry.archivedAt) entry.archivedAt = modified
  }
  const files: ArchivedWalFile[] = []
  const unrecorded: ArchivedWalFile[] = []
  for (const { record, ...file } of found.values()) {
    if (record) files.push({ ...file, archivedAt: record })
    else unrecorded.push(file)
  }
  return { files, unrecorded }
}
