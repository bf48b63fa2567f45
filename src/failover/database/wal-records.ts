import { formatLsn, parseLsn, xidPrecedes } from './wal-position.ts'

export interface WalRecord {
  manager: string
  xid: number
  lsn: string
  description: string
}
export interface WalCommit {
  xid: number
  subxids: number[]
  at: string
  lsn: string
}
export interface RowChangeCounts {
  inserts: number
  updates: number
  deletes: number
}

const RECORD = /^rmgr: (\S+)\s+len \(rec\/tot\):\s*\d+\/\s*\d+, tx:\s*(\d+), lsn: ([0-9A-F]+\/[0-9A-F]+), prev \S+, desc: (.*)$/
const COMMIT = /^COMMIT(?:_PREPARED (\d+):)? (\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d(?:\.\d+)?) UTC/
const SUBXIDS = /; subxacts: ([\d ]+)/
const RELATION = /blkref #0: rel \d+\/(\d+)\/(\d+)/
const FLAGS = /flags:? 0x([0-9A-Fa-f]+)/
const TUPLES = /^MULTI_INSERT(?:\+INIT)? (?:ntuples: )?(\d+)/

/**
 * Flags of a DELETE record. `IS_SUPER` undoes a speculative insert after a conflict. `IS_PARTITION_MOVE` moves a row to another partition.
 */
const IS_SUPER = 0x08
const IS_PARTITION_MOVE = 0x10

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
  // Build new strings. A substring keeps its whole source string in memory, which would eventually retain all of the output.
  const at = new Date(`${day}T${time}Z`).toISOString()
  return { xid: prepared ? Number(prepared) : record.xid, subxids, at, lsn: formatLsn(parseLsn(record.lsn)) }
}

/** Parses a heap record into row change counts. `relation` is `<database oid>/<file node>`. */
export function parseChange(record: WalRecord): { relation: string; changes: RowChangeCounts } | undefined {
  if (record.manager !== 'Heap' && record.manager !== 'Heap2') return undefined
  const [, database, file] = RELATION.exec(record.description) ?? []
  const changes = countRowChanges(record.description)
  return changes && database ? { relation: `${database}/${file}`, changes } : undefined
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
 * Returns the next transaction ID from a RUNNING_XACTS record. Transactions with this or a later ID had written nothing before the record.
 */
export function parseNextXid(record: WalRecord): number | undefined {
  if (record.manager !== 'Standby') return undefined
  const found = /^RUNNING_XACTS nextXid (\d+)/.exec(record.description)?.[1]
  return found === undefined ? undefined : Number(found)
}

export interface CommitTally {
  add(line: string): void
  /** How many records were read. */
  records: number
  /** Commits at or after `from`, in WAL order. */
  commits: WalCommit[]
  /** Changes of those transactions by `<database oid>/<file node>`. */
  changes: Map<string, RowChangeCounts>
  /** Returns true if every counted transaction began within the WAL that was read. */
  coversAll(): boolean
}

/**
 * Creates an accumulator for pg_waldump lines. It counts commits at or after the LSN `from`, with all their changes, including changes
 * before `from`.
 */
export function createTally(from: string): CommitTally {
  const start = parseLsn(from)
  const open = new Map<number, Map<string, RowChangeCounts>>()
  let firstNextXid: number | undefined
  const tally: CommitTally = {
    commits: [],
    changes: new Map(),
    records: 0,
    add(line) {
      const record = parseRecord(line)
      if (!record) return
      tally.records++
      firstNextXid ??= parseNextXid(record)
      const change = parseChange(record)
      if (change) return recordUncommittedChange(open, record.xid, change.relation, change.changes)
      const commit = parseCommit(record)
      if (!commit) return
      const counts = parseLsn(record.lsn) >= start
      if (counts) tally.commits.push(commit)
      for (const xid of [commit.xid, ...commit.subxids]) {
        if (counts) for (const [relation, changes] of open.get(xid) ?? []) addChanges(tally.changes, relation, changes)
        open.delete(xid)
      }
    },
    coversAll() {
      const next = firstNextXid
      return tally.commits.every(({ xid, subxids }) => next !== undefined && [xid, ...subxids].every((one) => !xidPrecedes(one, next)))
    },
  }
  return tally
}

function recordUncommittedChange(
  open: Map<number, Map<string, RowChangeCounts>>,
  xid: number,
  relation: string,
  changes: RowChangeCounts,
): void {
  const mine = open.get(xid) ?? new Map<string, RowChangeCounts>()
  open.set(xid, mine)
  addChanges(mine, relation, changes)
}

function addChanges(sum: Map<string, RowChangeCounts>, relation: string, { inserts, updates, deletes }: RowChangeCounts): void {
  const current = sum.get(relation) ?? { inserts: 0, updates: 0, deletes: 0 }
  sum.set(relation, { inserts: current.inserts + inserts, updates: current.updates + updates, deletes: current.deletes + deletes })
}
