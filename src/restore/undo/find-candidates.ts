/** Searches the WAL backwards for the transactions that changed the most rows of some tables, or the tables themselves. */
import { formatCommitTime, type UndoCandidate, type WalSearch } from '../../contract/undo.ts'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { plural, printable } from '../../core/format.ts'
import type { DriverContext } from '../../core/progress.ts'
import { parseLsn, segmentNumberAt } from '../../core/wal/lsns.ts'
import type { WalRecordReader } from '../../driver-kit/capabilities.ts'
import { MANAGERS, TransactionReader, type WalTransaction } from './read-transactions.ts'
import type { SearchedTables } from './searched-tables.ts'

const RANGE_BYTES = 64 * 1024 ** 2
/** The number of deletions, of updates, of each kind of DDL and of minutes in a result. */
const LISTED = 10
/** A search does not stop in the middle of a transaction with this many rows, unless it reaches its limit. */
const LARGE_TRANSACTION_ROWS = 1000

/** The subject and the range of a WAL search. */
export interface CandidateQuery extends DriverContext {
  reader: WalRecordReader
  /** The OID of the database. */
  database: number
  tables: SearchedTables
  /** The start of the recovery window, and the time (ISO 8601) up to which it has every commit. */
  start: { lsn: string; time: string }
  end: string
  maxBytes: number
  /** A transaction or subtransaction that ends the search. It is a candidate whatever it has changed. */
  xid?: number
  /** Returns true if the search can stop with this result. */
  isEnough?(search: WalSearch): boolean
}

/** A result, with the details of each candidate by its ID. `named` is the candidate for `xid`. */
export interface FoundCandidates {
  search: WalSearch
  /** Returns the transactions of a candidate in commit order. May read the WAL again. */
  listTransactions(candidate: UndoCandidate): Promise<WalTransaction[]>
  named?: UndoCandidate
}

/** Splits segments into ranges that are read at once, newest first. */
export function* splitIntoRanges({
  first,
  last,
  segmentBytes,
}: Pick<WalRecordReader, 'first' | 'last' | 'segmentBytes'>) {
  const count = Math.ceil(RANGE_BYTES / segmentBytes)
  for (let end = last; end >= first; end -= count) yield { first: Math.max(first, end - count + 1), last: end }
}

/** Like `WalRecordReader.readRecords`, but throws NOT_FOUND if a segment is missing. */
export async function readRange(reader: WalRecordReader, ...args: Parameters<WalRecordReader['readRecords']>) {
  const object = reader.nameOf(args[0].first)
  if (!(await reader.readRecords(...args)))
    throw errors.notFound(`A WAL segment from ${object} on is missing`, { object })
}

/** Runs a search. Missing or damaged WAL ends it, and is named in its `limits`. */
export async function findCandidates(query: CandidateQuery): Promise<FoundCandidates> {
  const { reader, tables, start, end, maxBytes } = query
  const tally = createTally(query)
  const transactions = new TransactionReader(query.database, tally.add)
  const isLarge = (transaction: WalTransaction) => {
    const { deleted, updated } = tables.describe(transaction)
    return deleted + updated >= LARGE_TRANSACTION_ROWS
  }
  const range = { from: end, to: end, bytes: 0, isComplete: false, limits: [] as string[] }
  const startSegment = segmentNumberAt(parseLsn(start.lsn), reader.segmentBytes)
  const totalBytes = Math.min(maxBytes, (reader.last - reader.first + 1) * reader.segmentBytes)

  const ranges = [...splitIntoRanges(reader)]
  for (const [index, segments] of ranges.entries()) {
    query.onProgress({ phase: 'search the WAL', bytes: range.bytes, totalBytes })
    transactions.startRange(segments.first)
    try {
      const next = segments.first > startSegment ? ranges[index + 1] : undefined
      await readRange(reader, { ...segments, next }, MANAGERS, (lines) => transactions.addLines(lines))
    } catch (error) {
      if (!hasErrorCode(error, 'INTEGRITY', 'SIGNATURE_INVALID', 'NOT_FOUND') || range.bytes === 0) throw error
      range.limits.push(`The search ended early: ${error.message}`)
      break
    }
    transactions.endRange()

    range.bytes += (segments.last - segments.first + 1) * reader.segmentBytes
    range.isComplete = segments.first <= startSegment
    range.from = range.isComplete ? start.time : (transactions.oldestCommit ?? end)
    const { search, named } = tally.summarize(range)
    if (named || range.bytes >= maxBytes) break
    if (range.isComplete && !transactions.pending.some(tally.isInWindow)) break
    if (query.isEnough?.(search) && !transactions.pending.some(isLarge)) break
  }
  transactions.finish()

  // The changes to a file that only the WAL reveals were read before the file was known.
  const knownFiles = tables.files.size
  const unknown = tables.learnFiles(tally.rewrites.sort((a, b) => compareLsns(b, a)))
  if (tables.files.size > knownFiles) return findCandidates(query)
  for (const { name, at, side } of unknown.slice(-2))
    range.limits.push(
      `Changes of ${printable(name)} ${side} its rewrite at ${formatCommitTime(at)} may be missing, because no backup has recorded its file`,
    )
  return tally.summarize(range)
}

/** Sorts the newest first. */
const compareLsns = (a: { lsn: string }, b: { lsn: string }): number => Number(parseLsn(b.lsn) - parseLsn(a.lsn))

/** Keeps the largest transactions of each kind, and the sums of all. */
function createTally({ tables, start, xid }: CandidateQuery) {
  type Entry = { candidate: UndoCandidate; transaction: WalTransaction; size: number }
  const lists = new Map<string, Entry[]>()
  const minutes = new Map<string, WalSearch['minutes'][number]>()
  const totals = { deleted: 0, updated: 0 }
  const rewrites: WalTransaction[] = []
  const startLsn = parseLsn(start.lsn)
  const isInWindow = ({ lsn }: WalTransaction) => parseLsn(lsn) >= startLsn
  let unknownDrops = 0

  function keep(kind: string, entry: Entry): void {
    const list = lists.get(kind) ?? []
    const isBehind = ({ size, candidate }: Entry) =>
      size < entry.size || (size === entry.size && candidate.time < entry.candidate.time)
    const index = list.findIndex(isBehind)
    list.splice(index < 0 ? list.length : index, 0, entry)
    if (list.length > LISTED) list.pop()
    lists.set(kind, list)
  }

  function add(transaction: WalTransaction): void {
    if (!isInWindow(transaction)) return
    const candidate = tables.describe(transaction)
    if (tables.mayReplaceFile(transaction)) rewrites.push(transaction)
    if (candidate.table === undefined && tables.dropsUnknownTable(transaction)) {
      if (tables.parts.size === 0) candidate.ddl = 'dropped'
      else unknownDrops += 1
    }

    const { deleted, updated, ddl, time } = candidate
    if (xid !== undefined && (transaction.xid === xid || transaction.subxids.includes(xid)))
      keep('named', { candidate, transaction, size: 0 })
    if (ddl) keep(ddl, { candidate, transaction, size: 0 })
    if (updated > 0) keep('updated', { candidate, transaction, size: updated })
    totals.updated += updated
    if (deleted === 0) return

    keep('deleted', { candidate, transaction, size: deleted })
    totals.deleted += deleted
    const minute = `${time.slice(0, 16)}:00.000Z`
    const { rows = 0, transactions = 0 } = minutes.get(minute) ?? {}
    minutes.set(minute, { minute, rows: rows + deleted, transactions: transactions + 1 })
  }

  function summarize(range: Omit<WalSearch, 'candidates' | 'totals' | 'minutes'>): FoundCandidates {
    const entries = [...lists.values()].flat()
    const busiest = [...minutes.values()].sort((a, b) => b.rows - a.rows).slice(0, LISTED)
    const drops =
      unknownDrops > 0 ? [`Not attributed: ${plural(unknownDrops, 'drop')} of a table that no backup has`] : []
    const search = {
      ...range,
      totals,
      limits: [...range.limits, ...drops],
      candidates: [...new Set(entries.map(({ candidate }) => candidate))].sort(compareLsns),
      minutes: busiest.sort((a, b) => a.minute.localeCompare(b.minute)),
    }
    const transactions = new Map(entries.map(({ transaction }) => [transaction.xid, transaction]))
    const listTransactions = async ({ xid }: UndoCandidate) => [transactions.get(xid) ?? []].flat()
    return { search, listTransactions, named: lists.get('named')?.[0]?.candidate }
  }
  return { add, summarize, rewrites, isInWindow }
}
