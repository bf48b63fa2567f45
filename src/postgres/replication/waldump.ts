/** Parses the output of pg_waldump. That text is not a stable interface: PostgreSQL 16 reworded the heap records. */
import type { Readable } from 'node:stream'
import { formatLsn, parseLsn } from '../../core/wal/lsns.ts'
import { parseMajorVersion, readProgramVersion } from '../programs.ts'

/** Yields lines in batches, because awaiting each line would cost more than parsing it. */
export async function* readLineBatches(stream: Readable): AsyncGenerator<string[]> {
  stream.setEncoding('utf8')
  let rest = ''
  for await (const chunk of stream) {
    const lines = (rest + (chunk as string)).split('\n')
    rest = lines.pop() ?? ''
    yield lines
  }
  if (rest) yield [rest]
}

/**
 * Returns the `-r` arguments that limit pg_waldump's output to these resource managers. For several, returns no
 * arguments before PostgreSQL 15, whose pg_waldump accepts only one `-r` and silently ignores the others.
 */
export async function resourceManagerFilters(program: string, managers: readonly string[]): Promise<string[]> {
  if (managers.length > 1 && parseMajorVersion(await readProgramVersion(program)) < 15) return []
  return managers.flatMap((name) => ['-r', name])
}

/** One line of output. `xid` is 0 outside a transaction. */
export interface WalRecord {
  manager: string
  xid: number
  lsn: string
  description: string
}

/** A committed transaction. `at` is ISO 8601, and `lsn` is the start of its commit record. */
export interface WalCommit {
  xid: number
  subxids: number[]
  at: string
  lsn: string
}

/** Numbers of rows. */
export interface RowChangeCounts {
  inserts: number
  updates: number
  deletes: number
}

const RECORD =
  /^rmgr: (\S+)\s+len \(rec\/tot\):\s*\d+\/\s*\d+, tx:\s*(\d+), lsn: ([0-9A-F]+\/[0-9A-F]+), prev \S+, desc: (.*)$/
const COMMIT = /^COMMIT(?:_PREPARED (\d+):)? (\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d(?:\.\d+)?) UTC/
const SUBXIDS = /; subxacts: ([\d ]+)/
const RELATION = /blkref #0: rel \d+\/(\d+)\/(\d+)/
const FLAGS = /flags:? 0x([0-9A-Fa-f]+)/
const TUPLES = /^MULTI_INSERT(?:\+INIT)? (?:ntuples: )?(\d+)/

/**
 * Flags of a DELETE record. `IS_SUPER` undoes a speculative insert after a conflict. `IS_PARTITION_MOVE` moves a row to
 * another partition.
 */
const IS_SUPER = 0x08
const IS_PARTITION_MOVE = 0x10

/** Returns undefined for a line that is not a record. */
export function parseRecord(line: string): WalRecord | undefined {
  const [, manager, xid, lsn, description] = RECORD.exec(line) ?? []
  if (!manager || !lsn || description === undefined) return undefined
  return { manager, xid: Number(xid), lsn, description }
}

/** Parses a commit record, including the commit of a prepared transaction. pg_waldump must have run with `TZ=UTC`. */
export function parseCommit(record: WalRecord): WalCommit | undefined {
  if (record.manager !== 'Transaction') return undefined
  const [, prepared, day, time] = COMMIT.exec(record.description) ?? []
  if (!day) return undefined
  const subxids = SUBXIDS.exec(record.description)?.[1]?.trim().split(/ +/).map(Number) ?? []
  // Build new strings. A substring keeps its whole source string in memory, which would eventually retain all of the
  // output.
  const at = new Date(`${day}T${time}Z`).toISOString()
  return { xid: prepared ? Number(prepared) : record.xid, subxids, at, lsn: formatLsn(parseLsn(record.lsn)) }
}

/** Parses a heap record into row change counts. `database` is an OID, and `file` a file node. */
export function parseChange(
  record: WalRecord,
): { database: number; file: number; changes: RowChangeCounts } | undefined {
  if (record.manager !== 'Heap' && record.manager !== 'Heap2') return undefined
  const [, database, file] = RELATION.exec(record.description) ?? []
  const changes = countRowChanges(record.description)
  return changes && database ? { database: Number(database), file: Number(file), changes } : undefined
}

function countRowChanges(description: string): RowChangeCounts | undefined {
  const verb = /^[A-Z_]+/.exec(description)?.[0]
  if (verb === 'INSERT') return { inserts: 1, updates: 0, deletes: 0 }
  if (verb === 'MULTI_INSERT') return { inserts: Number(TUPLES.exec(description)?.[1] ?? 0), updates: 0, deletes: 0 }
  if (verb === 'UPDATE' || verb === 'HOT_UPDATE') return { inserts: 0, updates: 1, deletes: 0 }
  if (verb !== 'DELETE') return undefined
  const flags = Number.parseInt(FLAGS.exec(description)?.[1] ?? '0', 16)
  if (flags & IS_SUPER) return { inserts: -1, updates: 0, deletes: 0 }
  // A partition move also inserts the row into the other partition, so count it as an update.
  return flags & IS_PARTITION_MOVE ? { inserts: 0, updates: 1, deletes: 0 } : { inserts: 0, updates: 0, deletes: 1 }
}

/**
 * Parses a RUNNING_XACTS record, and returns the lowest transaction ID that was still unassigned when the record was
 * written. Returns undefined for other records.
 */
export function parseNextXid(record: WalRecord): number | undefined {
  if (record.manager !== 'Standby') return undefined
  const found = /^RUNNING_XACTS nextXid (\d+)/.exec(record.description)?.[1]
  return found === undefined ? undefined : Number(found)
}

/** Returns the addresses (`ctid`) of the row version that a heap record ends, and of the version that it creates. */
export function parseRowAddresses({ description }: WalRecord): { ended?: string; created?: string } {
  const [first, second] = [...description.matchAll(/off:? (\d+)/g)].map(([, offset]) => offset)
  const [block, oldBlock = block] = [...description.matchAll(/#[01]: rel \S+ blk (\d+)/g)].map(([, number]) => number)
  if (description.startsWith('INSERT')) return { created: `(${block},${first})` }
  return { ended: `(${oldBlock},${first})`, created: second && `(${block},${second})` }
}

/** Returns the OIDs of the relations in a database on which a record takes an ACCESS EXCLUSIVE lock. */
export const parseLocks = ({ description }: WalRecord, database: number): number[] =>
  [...description.matchAll(/xid \d+ db (\d+) rel (\d+)/g)].flatMap(([, db, oid]) =>
    Number(db) === database ? Number(oid) : [],
  )

/** Returns the files of a database that a storage record creates, or that a commit removes. */
export function parseFiles({ description }: WalRecord, database: number): { tablespace: string; file: number }[] {
  const paths = /(?:^CREATE|; rels:) ([^;]+)/.exec(description)?.[1]?.split(' ') ?? []
  return paths.flatMap((path) => {
    const [, tablespace = '', db, file] = /^(.+)\/(\d+)\/(\d+)$/.exec(path) ?? []
    return Number(db) === database ? { tablespace, file: Number(file) } : []
  })
}
