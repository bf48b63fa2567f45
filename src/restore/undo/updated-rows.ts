/**
 * Distinguishes the rows that a transaction updated from the rows that it deleted. Both look lost if their key has
 * changed, or if the table has no key. The WAL has the address of each row version, and the state before the commit has
 * its values.
 */
import { appendFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { parseLsn, segmentNumberAt } from '../../core/wal/lsns.ts'
import type { WalRecordReader } from '../../driver-kit/capabilities.ts'
import type { Client } from '../../postgres/restore/session-queries.ts'
import { parseChange, parseRecord, parseRowAddresses } from '../../postgres/replication/waldump.ts'
import { buildRowTextSql, withoutUserCode } from '../../postgres/restore/restore-sessions.ts'
import { loadRows, saveRows } from '../tables/row-files.ts'
import { listRowIdentity, type TableInfo } from '../tables/table-info.ts'
import { readRange, splitIntoRanges } from './find-candidates.ts'
import type { WalTransaction } from './read-transactions.ts'

/** A table before the commit, and the OID of each of its parts by file node. */
export interface ChangedTable {
  table: TableInfo
  oids: Map<number, number>
}

/** Returns true if some updates of the transaction look like deletions. */
export const hasHiddenUpdates = ({ files }: WalTransaction, { table, oids }: ChangedTable): boolean =>
  [...oids.keys()].some((file) => files.get(file)?.[table.keys.length > 0 ? 'rekeyed' : 'updated'])

const VERSION_COLUMNS = 'relation oid, address tid, next_relation oid, next_address tid'
const NO_SUCCESSOR = '\\N\t\\N'
/** The successor of a row that has moved to a partition outside the table. */
const UNKNOWN_SUCCESSOR = '0\t(0,0)'

/** Writes each row version that the transaction ended, with its successor, as COPY text for `VERSION_COLUMNS`. */
async function writeVersions(
  reader: WalRecordReader,
  transaction: WalTransaction,
  { oids }: ChangedTable,
  path: string,
) {
  const xids = new Set([transaction.xid, ...transaction.subxids])
  const output: string[] = []
  // A move to another partition is a deletion, followed by an insertion.
  let moved: string | undefined
  const finishMove = (successor = UNKNOWN_SUCCESSOR) => {
    if (moved) output.push(`${moved}\t${successor}\n`)
    moved = undefined
  }
  const addLine = (line: string) => {
    const record = parseRecord(line)
    const change = record?.manager === 'Heap' && xids.has(record.xid) ? parseChange(record) : undefined
    const oid = change && oids.get(change.file)
    if (!record || !change || !oid) return
    const { ended, created } = parseRowAddresses(record)
    finishMove(ended ? undefined : `${oid}\t${created}`)
    if (change.changes.updates > 0 && !created) moved = `${oid}\t${ended}`
    else if (ended) output.push(`${oid}\t${ended}\t${created ? `${oid}\t${created}` : NO_SUCCESSOR}\n`)
  }

  await writeFile(path, '', { mode: 0o600 })
  const last = segmentNumberAt(parseLsn(transaction.lsn), reader.segmentBytes)
  for (const segments of [...splitIntoRanges({ ...reader, first: transaction.firstSegment, last })].reverse())
    await readRange(reader, segments, ['Heap'], async (lines) => {
      for (const line of lines) addLine(line)
      if (output.length > 0) await appendFile(path, output.splice(0).join(''))
    })
  finishMove()
  await appendFile(path, output.join(''))
}

/**
 * Saves the identity of each row that the transaction updated, and did not delete afterwards.
 *
 * @param before - A writable session on the state before the commit.
 * @returns The path of a new file in `dir`, with one line of text for each row.
 */
export async function saveUpdatedRows(
  before: Client,
  { reader, transaction, dir }: { reader: WalRecordReader; transaction: WalTransaction; dir: string },
  changed: ChangedTable,
): Promise<string> {
  const path = join(dir, 'versions')
  await writeVersions(reader, transaction, changed, path)
  const versions = await loadRows(before, path, VERSION_COLUMNS).finally(() => rm(path))

  // A truncation after the update has removed the row too.
  const { table, oids } = changed
  const emptied = transaction.removed.flatMap(({ file }) => oids.get(file) ?? [])
  const query = `with recursive deleted as (
      select v.relation, v.address from ${versions} v where v.next_address is null or v.next_relation = any('{${emptied}}')
      union select v.relation, v.address from ${versions} v
        join deleted d on (d.relation, d.address) = (v.next_relation, v.next_address))
    select ${buildRowTextSql(listRowIdentity(table))} from ${table.name} t
    where (t.tableoid, t.ctid) in (select v.relation, v.address from ${versions} v except table deleted)`
  return withoutUserCode(before, () => saveRows(before, `(${query})`, dir))
}
