import { createReadStream } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { buffer } from 'node:stream/consumers'
import { parseCopyTarget, type TocEntry, isLoadedDirectly, NUMBER_BYTES } from './archive-head.ts'

/** Maximum growth of one COPY statement in `withFreeze`: a few keywords, and two identifiers of 63 escaped quotes each. */
export const FREEZE_BYTES = 300

export interface FreezableArchive {
  path: string
  /** Length of the TOC. Set it only if `FREEZE_BYTES` per table are unused after the TOC. If omitted, nothing is frozen. */
  headBytes?: number
}

/**
 * Patches the archive while `restore` runs, so that it truncates `tables` and loads them with COPY FREEZE. No foreign key may refer to them
 * yet.
 *
 * pg_restore has no FREEZE option, but sends the archive's COPY statements unchanged. Frozen rows are written once. Otherwise the first
 * index build and a later VACUUM each rewrite every page. With `wal_level = minimal` the load also needs no WAL.
 */
export async function withFreeze<T>(
  { path, headBytes }: FreezableArchive,
  tables: readonly TocEntry[],
  restore: () => Promise<T>,
): Promise<T> {
  if (headBytes === undefined || tables.length === 0) return restore()
  const head = await buffer(createReadStream(path, { end: headBytes - 1 }))
  await writeFile(path, addFreezeToToc(head, tables), { flag: 'r+' })
  return restore().finally(() => writeFile(path, head, { flag: 'r+' }))
}

function addFreezeToToc(head: Buffer, tables: readonly TocEntry[]): Buffer {
  const parts: Buffer[] = []
  let from = 0
  for (const { copy } of tables.filter(isLoadedDirectly)) {
    const plain = encodeArchiveString(copy)
    const at = head.indexOf(plain, from)
    // Not found if the table name is not valid UTF-8.
    if (at < 0) continue
    // FREEZE requires the TRUNCATE in the same transaction, so both are sent as one query.
    parts.push(
      head.subarray(from, at),
      encodeArchiveString(`TRUNCATE ONLY ${parseCopyTarget(copy).name}; ${copy.replace(/;\n$/, ' (FREEZE);\n')}`),
    )
    from = at + plain.length
  }
  return Buffer.concat([...parts, head.subarray(from)])
}

/** Encodes a string in the archive format, with a length prefix. */
function encodeArchiveString(text: string): Buffer {
  const length = Buffer.alloc(NUMBER_BYTES)
  length.writeUInt32LE(Buffer.byteLength(text), 1)
  return Buffer.concat([length, Buffer.from(text)])
}
