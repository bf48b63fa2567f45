/**
 * Parses the output of pg_waldump. That text is not a stable interface: PostgreSQL 16 reworded the heap records.
 *
 * pg_waldump prints some names as a user wrote them, with their line breaks. The runs of {@link planWaldumpRuns} yield
 * no such text, and the other functions must get only their lines.
 */
import { randomInt } from 'node:crypto'
import type { Readable } from 'node:stream'
import { formatLsn, parseLsn } from '../../core/wal/lsns.ts'
import type { ResourceManager } from '../../driver-kit/capabilities.ts'
import { parseMajorVersion, readProgramVersion } from '../programs.ts'

/** The arguments and environment of one run of pg_waldump, and the reader for its output. */
export interface WaldumpRun {
  args: string[]
  env: Record<string, string>
  /** Yields one line for each record. They come in batches, because awaiting each line costs more than parsing it. */
  readLines(stdout: Readable): AsyncGenerator<string[]>
}

/**
 * Returns the runs of pg_waldump that list the records of these managers, and no others. Before PostgreSQL 15, it
 * accepts only one `-r`, so each manager has its own run. The commits then come last, after the changes that they end.
 */
export async function planWaldumpRuns(program: string, managers: readonly ResourceManager[]): Promise<WaldumpRun[]> {
  const sorted = managers.toSorted((a, b) => Number(a === 'Transaction') - Number(b === 'Transaction'))
  const needsOwnRuns = managers.length > 1 && parseMajorVersion(await readProgramVersion(program)) < 15

  // Each real time ends with the name of the time zone. Text that is already in the WAL cannot know a random name.
  const zone = Array.from({ length: ZONE_LETTERS }, () => LETTERS[randomInt(LETTERS.length)]).join('')
  return (needsOwnRuns ? sorted.map((name) => [name]) : [sorted]).map((group) => ({
    args: group.flatMap((name) => ['-r', name]),
    env: { TZ: `${zone}0`, LC_ALL: 'C' },
    readLines: (stdout) => readRecordLines(stdout, zone),
  }))
}

/** POSIX guarantees names of six letters (`_POSIX_TZNAME_MAX`). */
const ZONE_LETTERS = 6
const LETTERS = 'abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ'
/** Captures a PREPARE record up to the name of its transaction. */
const PREPARE_START = /^(rmgr: Transaction [^,]*, [^,]*, [^,]*, [^,]*, desc: PREPARE) /

/** Yields the lines of pg_waldump. A PREPARE record keeps only its header and its time. */
async function* readRecordLines(stdout: Readable, zone: string): AsyncGenerator<string[]> {
  const ownTime = new RegExp(`(${TIME}) ${zone}`)
  let prepare: string | undefined
  const withoutNames = (line: string): string | undefined => {
    prepare ??= line.startsWith('rmgr: Transaction') ? PREPARE_START.exec(line)?.[1] : undefined
    if (prepare === undefined) return line
    const time = ownTime.exec(line)?.[1]
    if (time === undefined) return undefined
    const record = `${prepare} ${time}`
    prepare = undefined
    return record
  }

  stdout.setEncoding('utf8')
  let rest = ''
  for await (const chunk of stdout) {
    const lines = (rest + (chunk as string)).split('\n')
    rest = lines.pop() ?? ''
    yield lines.map(withoutNames).filter((line) => line !== undefined)
  }
  if (prepare !== undefined) throw new Error(`pg_waldump printed no time for this record: ${prepare}`)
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
  /** True if it has a replication origin, as the transactions of a subscription do. */
  isReplicated?: true
}

/** Numbers of rows. */
export interface RowChangeCounts {
  inserts: number
  updates: number
  deletes: number
}

const RECORD =
  /^rmgr: (\S+)\s+len \(rec\/tot\):\s*\d+\/\s*\d+, tx:\s*(\d+), lsn: ([0-9A-F]+\/[0-9A-F]+), prev \S+, desc: (.*)$/
const TIME = String.raw`\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{6}`
/** Captures the outcome, the ID of a prepared transaction, and the time. */
const TRANSACTION_END = new RegExp(String.raw`^(COMMIT|ABORT|PREPARE)(?:_PREPARED (\d+):)? (${TIME})`)
const SUBXIDS = /; subxacts: ([\d ]+)/
const ORIGIN = /; origin: node \d/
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

/**
 * A commit, abort or prepare record. `lsn` is its start, and `time` is ISO 8601 in UTC with six decimals, so it sorts
 * as text.
 */
export interface TransactionRecord {
  lsn: bigint
  time: string
  isCommit: boolean
}

/** Returns undefined for a record that ends or prepares no transaction. */
export function parseTransactionRecord({ manager, lsn, description }: WalRecord): TransactionRecord | undefined {
  const [, outcome, , time] = (manager === 'Transaction' && TRANSACTION_END.exec(description)) || []
  if (time === undefined) return undefined
  return { lsn: parseLsn(lsn), time: `${time.replace(' ', 'T')}Z`, isCommit: outcome === 'COMMIT' }
}

/** Parses a record that removes the files of a database. `lsn` is its start. */
export function parseDatabaseDrop({ manager, lsn, description }: WalRecord): { lsn: bigint; oid: number } | undefined {
  const oid = manager === 'Database' ? /^DROP dir \d+\/(\d+)/.exec(description)?.[1] : undefined
  return oid === undefined ? undefined : { lsn: parseLsn(lsn), oid: Number(oid) }
}

/** Parses a commit record, including the commit of a prepared transaction. */
export function parseCommit(record: WalRecord): WalCommit | undefined {
  if (record.manager !== 'Transaction') return undefined
  const [, outcome, prepared, time = ''] = TRANSACTION_END.exec(record.description) ?? []
  if (outcome !== 'COMMIT') return undefined
  const subxids = SUBXIDS.exec(record.description)?.[1]?.trim().split(/ +/).map(Number) ?? []
  // Build new strings. A substring keeps its whole source string in memory, which would eventually retain all of the
  // output.
  const at = new Date(`${time.replace(' ', 'T')}Z`).toISOString()
  const commit = { xid: prepared ? Number(prepared) : record.xid, subxids, at, lsn: formatLsn(parseLsn(record.lsn)) }
  return ORIGIN.test(record.description) ? { ...commit, isReplicated: true } : commit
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

/** Returns the numbers of the table pages that a heap record changes, and the OID of their tablespace. */
export function parsePages({ description }: WalRecord): { tablespace: number; pages: number[] } {
  const blocks = [...description.matchAll(/blkref #\d+: rel (\d+)\/\d+\/\d+ blk (\d+)/g)]
  return { tablespace: Number(blocks[0]?.[1]), pages: blocks.map(([, , page]) => Number(page)) }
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
