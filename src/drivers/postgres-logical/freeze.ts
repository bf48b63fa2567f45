/**
 * COPY FREEZE for pg_restore, which has no option for it. Frozen rows are written once: without it the first index rewrites every
 * page to mark its rows as committed, and a later VACUUM again. With `wal_level = minimal` they need no WAL either.
 *
 * pg_restore sends the COPY statement that the archive has, so the statement is changed there for one run.
 */
import { createReadStream } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { buffer } from 'node:stream/consumers'
import { copyTarget, type Entry, isLoadedDirectly, NUMBER_BYTES } from './archive-head.ts'

/** Bytes by which one statement may grow: a few words, and two names of 63 doubled quotes. */
export const FREEZE_BYTES = 300

export interface Freezable {
  path: string
  /** Length of the table of contents, if FREEZE_BYTES for each table are unused after it. Without it nothing is frozen. */
  headBytes?: number
}

/** While `restore` runs, the archive empties these tables and loads them frozen. No foreign key may refer to them yet. */
export async function withFreeze<T>({ path, headBytes }: Freezable, tables: readonly Entry[], restore: () => Promise<T>): Promise<T> {
  if (headBytes === undefined || tables.length === 0) return restore()
  const head = await buffer(createReadStream(path, { end: headBytes - 1 }))
  await writeFile(path, freezing(head, tables), { flag: 'r+' })
  return restore().finally(() => writeFile(path, head, { flag: 'r+' }))
}

function freezing(head: Buffer, tables: readonly Entry[]): Buffer {
  const parts: Buffer[] = []
  let from = 0
  for (const { copy } of tables.filter(isLoadedDirectly)) {
    const plain = asText(copy)
    const at = head.indexOf(plain, from)
    // A name that is not UTF-8.
    if (at < 0) continue
    // One query is one transaction, as FREEZE demands.
    parts.push(head.subarray(from, at), asText(`TRUNCATE ONLY ${copyTarget(copy).name}; ${copy.replace(/;\n$/, ' (FREEZE);\n')}`))
    from = at + plain.length
  }
  return Buffer.concat([...parts, head.subarray(from)])
}

/** As an archive stores text: its length first. */
function asText(text: string): Buffer {
  const length = Buffer.alloc(NUMBER_BYTES)
  length.writeUInt32LE(Buffer.byteLength(text), 1)
  return Buffer.concat([length, Buffer.from(text)])
}
