/** Scans WAL with pg_waldump to find the transactions that committed after a position, and the tables that they changed. */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import type { Readable } from 'node:stream'
import { errors } from '../../core/errors.ts'
import { parseMajorVersion, readProgramVersion } from '../../postgres/programs.ts'
import { startChain } from '../../process/chain.ts'
import type { Command } from '../../process/command.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'
import {
  type ArchiveGet,
  type CollectedSegments,
  collectSegments,
  findBranchLsn,
  formatLsn,
  historyFileName,
  linkSegment,
  parseLsn,
  readSegmentBytes,
  segmentStart,
  type WalSegmentSource,
  xidPrecedes,
} from '../wal-files.ts'

export interface WalScanRequest {
  binDir: string
  walDir: string
  /** Fetches segments that pg_wal has recycled. */
  archiveGet?: ArchiveGet | undefined
  timeline: number
  /** Segment size from the control file. By default it is read from the segments. */
  segmentBytes?: number | undefined
  /** Commits at or after this position count. */
  from: string
  /** Private directory for links and messages. It is removed at the end. */
  workDir: string
  signal?: AbortSignal | undefined
}

export interface WalScanResult {
  commits: WalCommit[]
  /** Changes of those transactions by `<database oid>/<file node>`. */
  changesByTable: Map<string, RowChangeCounts>
  /** LSN of the last record, or the end of the last segment if that is full. Never lower than `from`. */
  end: string
  /** True if every transaction was read from its start. Otherwise deletions before `from` may be missing. */
  complete: boolean
  /** Reason why the WAL cannot be read to its end. If set, ignore the other fields. */
  unreadable?: string
}

/** Size in bytes of the first page header of a segment. No record starts before this offset. */
const FIRST_PAGE_HEADER = 40n

/** Outcome of one pg_waldump run. */
interface WaldumpOutcome {
  nothingFound: boolean
  stoppedAt: bigint | undefined
  message: string
}

export async function scanCommitsAfter(request: WalScanRequest): Promise<WalScanResult> {
  const unreadableResult = (unreadable: string): WalScanResult => ({
    commits: [],
    changesByTable: new Map(),
    end: request.from,
    complete: false,
    unreadable,
  })
  try {
    const segmentBytes = request.segmentBytes ?? (await readSegmentBytes(request.walDir).catch(() => undefined))
    if (segmentBytes === undefined) return unreadableResult(`${request.walDir} cannot be read, or has no WAL`)
    return await scanWal(request, segmentBytes, unreadableResult)
  } finally {
    await rm(request.workDir, { recursive: true, force: true })
  }
}

async function scanWal(
  request: WalScanRequest,
  segmentBytes: number,
  unreadableResult: (why: string) => WalScanResult,
): Promise<WalScanResult> {
  const from = parseLsn(request.from)
  // If `from` is the first position of a segment, start one segment earlier. Otherwise WAL that ends exactly there is indistinguishable
  // from a missing segment.
  const begin = segmentStart(from - FIRST_PAGE_HEADER - 1n, segmentBytes)
  const files = await collectSegments(request, begin, segmentBytes, join(request.workDir, 'wal'))
  const missing = (position: bigint) =>
    `the WAL of timeline ${request.timeline} at ${formatLsn(position)} is neither in ${request.walDir} nor in the archive`
  if (files.end === begin) return unreadableResult(missing(begin))
  if (files.beyondGap) return unreadableResult(`${missing(files.end)}, although ${files.beyondGap} exists`)
  const tally = createTally(request.from)
  const reading = await runWaldump(request, files, begin, tally)
  if (reading.nothingFound) return unreadableResult(`pg_waldump found no record from ${formatLsn(begin)} on: ${reading.message}`)
  const stoppedAt = reading.stoppedAt
  if (stoppedAt !== undefined && stoppedAt < files.end - 2n * BigInt(segmentBytes))
    return unreadableResult(`the WAL is damaged: ${reading.message}`)
  const back = tally.coversAll() ? { changes: tally.changes, complete: true } : await scanEarlierWal(request, tally, files, segmentBytes)
  const last = formatLsn(stoppedAt ?? files.end)
  return { commits: tally.commits, changesByTable: back.changes, end: parseLsn(last) < from ? request.from : last, complete: back.complete }
}

/** Rescans from ever earlier segments, to find the changes of committed transactions that began before the scanned range. */
async function scanEarlierWal(
  request: WalScanRequest,
  forward: CommitTally,
  files: CollectedSegments,
  segmentBytes: number,
): Promise<{ changes: Map<string, RowChangeCounts>; complete: boolean }> {
  let first = files.begin
  let found = forward
  for (let reach = 1; ; reach *= 4) {
    const oldest = await linkBackwards(request, first, reach, segmentBytes, files.folder)
    if (oldest === first) return { changes: found.changes, complete: await isTimelineStart(request, first, segmentBytes) }
    first = oldest
    const tally = createTally(request.from)
    await runWaldump(request, files, first, tally)
    found = tally
    if (found.coversAll()) return { changes: found.changes, complete: true }
  }
}

async function linkBackwards(
  source: WalSegmentSource,
  first: bigint,
  reach: number,
  segmentBytes: number,
  folder: string,
): Promise<bigint> {
  let oldest = first
  for (let step = 0; step < reach; step++) {
    const before = oldest - BigInt(segmentBytes)
    if (before < BigInt(segmentBytes) || !(await linkSegment(source, before, segmentBytes, folder))) break
    oldest = before
  }
  return oldest
}

/** Returns true if the timeline began in or after the segment at `position`, so that it has no earlier transactions. */
async function isTimelineStart({ walDir, timeline }: WalScanRequest, position: bigint, segmentBytes: number): Promise<boolean> {
  if (timeline === 1) return position <= BigInt(segmentBytes)
  const history = await readFile(join(walDir, historyFileName(timeline)), 'utf8').catch(ifMissing(''))
  const start = findBranchLsn(history, timeline - 1)
  return start !== undefined && parseLsn(start) >= position
}

/**
 * Runs pg_waldump and feeds its lines to `tally`. pg_waldump exits with 1 at the normal end of the WAL, which would fail the pipeline. A
 * shell wrapper therefore reports the exit code on stdout and writes stderr to a file.
 */
async function runWaldump(
  request: WalScanRequest,
  { folder, end }: CollectedSegments,
  start: bigint,
  tally: CommitTally,
): Promise<WaldumpOutcome> {
  const messages = join(request.workDir, 'messages')
  const chain = startChain([await buildWaldumpCommand(request, folder, { start, end }, messages)], { signal: request.signal })
  let ended = ''
  for await (const lines of readLineBatches(chain.stdout)) {
    for (const line of lines) {
      if (line.startsWith('exit ')) ended = line
      else tally.add(line)
    }
  }
  await chain.done
  const message = (await readFile(messages, 'utf8')).trim()
  if (ended !== 'exit 0' && ended !== 'exit 1')
    throw errors.processFailed(`pg_waldump could not read ${folder} (${ended}): ${message}`, { object: folder })
  const at = /error in WAL record at ([0-9A-F]+\/[0-9A-F]+)/.exec(message)?.[1]
  return {
    nothingFound: tally.records === 0 && /could not find a valid record/.test(message),
    stoppedAt: at ? parseLsn(at) : undefined,
    message,
  }
}

const CAPTURE_EXIT_SCRIPT = 'messages=$1; shift; "$@" 2>"$messages"; echo "exit $?"'

async function buildWaldumpCommand(
  request: WalScanRequest,
  folder: string,
  range: { start: bigint; end: bigint },
  messages: string,
): Promise<Command> {
  const program = join(request.binDir, 'pg_waldump')
  // With an explicit end position, pg_waldump does not wait five seconds for the next segment to appear.
  const part = ['-p', folder, '-t', String(request.timeline), '-s', formatLsn(range.start), '-e', formatLsn(range.end)]
  return {
    program: 'sh',
    args: ['-c', CAPTURE_EXIT_SCRIPT, 'sh', messages, program, ...part, ...(await resourceManagerFilters(program))],
    env: { TZ: 'UTC', LC_ALL: 'C' },
  }
}

/** Yields lines in batches, because awaiting each line would cost more than parsing it. */
async function* readLineBatches(stream: Readable): AsyncGenerator<string[]> {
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
 * Returns the resource manager filters. Before version 15, pg_waldump accepts only one filter and silently ignores the others, so none is
 * used.
 */
async function resourceManagerFilters(program: string): Promise<string[]> {
  if (parseMajorVersion(await readProgramVersion(program)) < 15) return []
  return ['Heap', 'Heap2', 'Transaction', 'Standby'].flatMap((name) => ['-r', name])
}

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
