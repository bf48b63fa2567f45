/**
 * Scans WAL with pg_waldump to find the transactions that committed after a position, and the tables that they changed.
 */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { formatLsn, parseLsn } from '../../core/wal/lsns.ts'
import {
  parseChange,
  parseCommit,
  parseNextXid,
  parseRecord,
  planWaldumpRuns,
  type RowChangeCounts,
  type WalCommit,
} from '../../postgres/replication/waldump.ts'
import { startChain } from '../../util/process/pipeline.ts'
import {
  type CollectedSegments,
  collectSegments,
  findBranchLsn,
  linkSegment,
  parseStopLsn,
  readHistoryFile,
  readSegmentBytes,
  segmentStart,
  type WalSegmentSource,
  xidPrecedes,
} from '../../postgres/replication/wal-files.ts'

interface WalScanRequest extends WalSegmentSource {
  binDir: string
  /** The WAL segment size in bytes, from the control file. If omitted, the size is read from a segment header. */
  segmentBytes?: number
  /** The LSN at which the search starts. Commits at or after this position are reported. */
  from: string
  /**
   * A temporary directory for links to WAL segments and for pg_waldump's messages. The scan removes the directory when
   * it ends.
   */
  workDir: string
  signal?: AbortSignal
}

export interface WalScanResult {
  commits: WalCommit[]
  /** Row change counts of the transactions in `commits`, keyed by `<database oid>/<file node>`. */
  changesByTable: Map<string, RowChangeCounts>
  /** The LSN at which the readable WAL ends, or the request's `from` if that is later. */
  end: string
  /**
   * True if the scanned WAL includes the start of every transaction in `commits`. If false, their row change counts may
   * be too low.
   */
  complete: boolean
  /** Reason why the WAL cannot be read to its end. If set, ignore the other fields. */
  unreadable?: string
}

/** Size in bytes of the first page header of a segment. No record starts before this offset. */
const FIRST_PAGE_HEADER = 40n

/** A WAL scan request, extended with the segment size and the consecutive segments to read. */
interface WalScan extends WalScanRequest {
  segmentBytes: number
  segments: CollectedSegments
}

export async function scanCommitsAfter(request: WalScanRequest): Promise<WalScanResult> {
  try {
    const result = await scanWal(request)
    if (typeof result !== 'string') return result
    return { commits: [], changesByTable: new Map(), end: request.from, complete: false, unreadable: result }
  } finally {
    await rm(request.workDir, { recursive: true, force: true })
  }
}

/**
 * Scans the WAL for commits. Returns the scan result, or a message that explains why the WAL cannot be read to its end.
 */
async function scanWal(request: WalScanRequest): Promise<WalScanResult | string> {
  const segmentBytes = request.segmentBytes ?? (await readSegmentBytes(request.walDir).catch(() => undefined))
  if (segmentBytes === undefined) return `${request.walDir} cannot be read, or has no WAL`
  const from = parseLsn(request.from)
  // If `from` is the first position of a segment, start one segment earlier. Otherwise WAL that ends exactly there is
  // indistinguishable from a missing segment.
  const begin = segmentStart(from - FIRST_PAGE_HEADER - 1n, segmentBytes)
  const segments = await collectSegments(request, begin, segmentBytes, join(request.workDir, 'wal'))
  const missing = `the WAL of timeline ${request.timeline} at ${formatLsn(segments.end)} is neither in ${request.walDir} nor in the archive`
  if (segments.end === begin) return missing
  if (segments.beyondGap) return `${missing}, although ${segments.beyondGap} exists`

  const scan = { ...request, segmentBytes, segments }
  const { tally, message } = await runWaldump(scan, begin)
  if (tally.records === 0 && /could not find a valid record/.test(message))
    return `pg_waldump found no record from ${formatLsn(begin)} on: ${message}`
  const stoppedAt = parseStopLsn(message)
  const end = stoppedAt ? parseLsn(stoppedAt) : segments.end
  if (end < segments.end - 2n * BigInt(segmentBytes)) return `the WAL is damaged: ${message}`
  return {
    commits: tally.commits,
    end: end < from ? request.from : formatLsn(end),
    ...(await findAllChanges(scan, tally)),
  }
}

/**
 * Collects all row changes of the committed transactions in `firstTally`. A transaction may have begun before the WAL
 * range that was scanned, so this function rescans from earlier segments. `complete` is false if a needed segment is
 * missing.
 */
async function findAllChanges(
  scan: WalScan,
  firstTally: CommitTally,
): Promise<Pick<WalScanResult, 'changesByTable' | 'complete'>> {
  const { segmentBytes, segments } = scan
  let first = segments.begin
  let tally = firstTally
  for (let count = 1; !tally.coversAll(); count *= 4) {
    let oldest = first
    for (let step = 0; step < count; step++) {
      const before = oldest - BigInt(segmentBytes)
      if (before < BigInt(segmentBytes) || !(await linkSegment(scan, before, segmentBytes, segments.folder))) break
      oldest = before
    }
    if (oldest === first) return { changesByTable: tally.changes, complete: await isTimelineStart(scan, first) }
    first = oldest
    tally = (await runWaldump(scan, first)).tally
  }
  return { changesByTable: tally.changes, complete: true }
}

/**
 * Returns true if the scanned timeline has no WAL before `position`. A transaction cannot span two timelines, so a scan
 * from `position` sees the start of every transaction.
 */
async function isTimelineStart({ walDir, timeline, segmentBytes }: WalScan, position: bigint): Promise<boolean> {
  if (timeline === 1) return position <= BigInt(segmentBytes)
  const start = findBranchLsn(await readHistoryFile(walDir, timeline), timeline - 1)
  return start !== undefined && parseLsn(start) >= position
}

const CAPTURE_EXIT_SCRIPT = 'messages=$1; shift; "$@" 2>"$messages"; echo "exit $?"'

/**
 * Runs pg_waldump from the LSN `start`. Returns the commits and row changes found as `tally`, and the program's stderr
 * as `message`.
 */
async function runWaldump(scan: WalScan, start: bigint): Promise<{ tally: CommitTally; message: string }> {
  const { folder, end } = scan.segments
  const messages = join(scan.workDir, 'messages')
  const program = join(scan.binDir, 'pg_waldump')
  // With an explicit end position, pg_waldump does not wait five seconds for the next segment to appear.
  const range = ['-p', folder, '-t', String(scan.timeline), '-s', formatLsn(start), '-e', formatLsn(end)]
  const tally = createTally(scan.from)
  let message = ''
  for (const run of await planWaldumpRuns(program, ['Heap', 'Heap2', 'Transaction', 'Standby'])) {
    // pg_waldump exits with 1 at the normal end of the WAL, which would fail the pipeline. The wrapper prints the exit
    // code instead.
    const args = ['-c', CAPTURE_EXIT_SCRIPT, 'sh', messages, program, ...range, ...run.args]
    const chain = startChain([{ program: 'sh', args, env: run.env }], { signal: scan.signal })
    let exit = ''
    for await (const lines of run.readLines(chain.stdout)) {
      for (const line of lines) {
        if (line.startsWith('exit ')) exit = line
        else tally.add(line)
      }
    }
    await chain.done
    message = (await readFile(messages, 'utf8')).trim()
    if (exit !== 'exit 0' && exit !== 'exit 1')
      throw errors.processFailed(`pg_waldump could not read ${folder} (${exit}): ${message}`, { object: folder })
  }
  return { tally, message }
}

interface CommitTally {
  add(line: string): void
  /** Number of WAL records read so far. */
  records: number
  /** The commits at or after the start LSN, in WAL order. */
  commits: WalCommit[]
  /** Row change counts of the transactions in `commits`, keyed by `<database oid>/<file node>`. */
  changes: Map<string, RowChangeCounts>
  /**
   * Returns true if the WAL read so far includes the start of every transaction in `commits`, so that none of their row
   * changes is missing.
   */
  coversAll(): boolean
}

/**
 * Creates an accumulator for pg_waldump lines. It counts commits at or after the LSN `from`, with all their changes,
 * including changes before `from`.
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
      if (change) {
        const uncommitted = open.get(record.xid) ?? new Map<string, RowChangeCounts>()
        open.set(record.xid, uncommitted)
        return addChanges(uncommitted, `${change.database}/${change.file}`, change.changes)
      }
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
      return tally.commits.every(
        ({ xid, subxids }) => next !== undefined && [xid, ...subxids].every((id) => !xidPrecedes(id, next)),
      )
    },
  }
  return tally
}

function addChanges(
  sum: Map<string, RowChangeCounts>,
  relation: string,
  { inserts, updates, deletes }: RowChangeCounts,
): void {
  const current = sum.get(relation) ?? { inserts: 0, updates: 0, deletes: 0 }
  sum.set(relation, {
    inserts: current.inserts + inserts,
    updates: current.updates + updates,
    deletes: current.deletes + deletes,
  })
}
