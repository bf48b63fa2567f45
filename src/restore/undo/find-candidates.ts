/** Searches the WAL backwards for the transactions and bursts that changed the most rows of some tables, or the tables themselves. */
import { formatCommitTime, type UndoCandidate, type WalSearch } from '../../contract/undo.ts'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { plural, printable } from '../../core/format.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { Repair } from '../../core/records/repair.ts'
import { parseLsn, segmentNumberAt } from '../../core/wal/lsns.ts'
import type { WalRecordReader } from '../../driver-kit/capabilities.ts'
import { type Burst, BurstFinder, listCompanions } from './find-bursts.ts'
import { NamedTransactions } from './named-transactions.ts'
import { isRepairTransaction } from './propose-candidates.ts'
import { MANAGERS, TransactionReader, type WalTransaction } from './read-transactions.ts'
import type { SearchedTables } from './searched-tables.ts'
import {
  containsGroup,
  formatUndoValues,
  mergeGroups,
  overlaps,
  type TransactionGroup,
  toGroup,
} from './transaction-groups.ts'

const RANGE_BYTES = 64 * 1024 ** 2
/** The number of deletions, of updates, of inserts, of each kind of DDL and of minutes in a result. */
const LISTED = 10
const LISTED_TABLES = 20
const ROW_VERBS = ['deleted', 'updated', 'inserted'] as const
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
  /** The values of `--undo`. The search ends once it has their transactions, whatever those have changed. */
  undo?: readonly string[]
  /** The transactions of these copy-backs are part of no burst. */
  repairs?: readonly Repair[]
  /** Returns true if the search can stop with this result. */
  isEnough?(search: WalSearch): boolean
}

/** The selection of all values of `--undo`. */
export type NamedCandidate =
  /** `leftOut` has the largest of the other transactions in a range. */
  | { kind: 'found'; candidate: UndoCandidate; leftOut: UndoCandidate[] }
  /** The value matches no transaction, begins before the searched WAL, or partly overlaps another range. */
  | { kind: 'missing' | 'incomplete' | 'overlapping'; value: string }
  /** The range has several shapes. The largest are listed. */
  | { kind: 'ambiguous'; value: string; choices: UndoCandidate[] }

/** The result of a search. */
export interface FoundCandidates {
  search: WalSearch
  /** Returns the transactions of a candidate in commit order. May read the WAL again. */
  listTransactions(candidate: UndoCandidate): Promise<WalTransaction[]>
  named?: NamedCandidate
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
    const { searched } = tables.describe(transaction)
    return ROW_VERBS.some((verb) => searched[verb] >= LARGE_TRANSACTION_ROWS)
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
    tally.prune(transactions)
    if (range.bytes >= maxBytes || (range.isComplete && !transactions.pending.some(tally.isInWindow))) break
    if (query.undo && tally.named.every((value) => value.isComplete(transactions))) break
    if (query.isEnough?.(tally.summarize(range)) && !transactions.pending.some(isLarge)) break
  }
  const unreached = range.isComplete ? undefined : tally.named.find((value) => !value.isComplete(transactions))
  transactions.finish()

  // The changes to a file that only the WAL reveals were read before the file was known.
  const knownFiles = tables.files.size
  const unknown = tables.learnFiles(tally.rewrites.sort((a, b) => compareLsns(b, a)))
  if (tables.files.size > knownFiles) return findCandidates(query)
  for (const { name, at, side } of unknown.slice(-2))
    range.limits.push(
      `Changes of ${printable(name)} ${side} its rewrite at ${formatCommitTime(at)} may be missing, because no backup has recorded its file`,
    )
  return {
    search: tally.summarize(range),
    named: query.undo && selectNamed(tally, unreached),
    listTransactions: (candidate) => readGroups(query, tally.getGroups(candidate)),
  }
}

/** Returns the group of one transaction. A copy-back has a shape of its own, so that it is part of no burst or range. */
function describeTransaction({ tables, repairs = [] }: CandidateQuery, transaction: WalTransaction): TransactionGroup {
  const { xid, at } = transaction
  const group = toGroup(transaction, tables.describe(transaction))
  return repairs.some((repair) => isRepairTransaction(repair, xid, at)) ? { ...group, shape: `repair ${xid}` } : group
}

/** Returns the transactions of some groups in commit order. Reads the WAL again only for runs. */
async function readGroups(query: CandidateQuery, groups: readonly TransactionGroup[]) {
  const { reader, database } = query
  const found = new Map(groups.map(({ first: { transaction } }) => [transaction.xid, transaction]))
  const runs = groups.filter(({ count }) => count > 1)
  if (runs.length > 0) {
    const transactions = new TransactionReader(database, (transaction) => {
      const single = describeTransaction(query, transaction)
      const run = runs.find((group) => containsGroup(group, single))
      // The search has seen earlier WAL than this reader, and knows whether anything is missing.
      if (run) found.set(transaction.xid, { ...transaction, isPartial: run.isPartial && transaction.isPartial })
    })
    const { firstSegment: first, last: commit } = runs.reduce(mergeGroups)
    const { segmentBytes } = reader
    const ranges = [...splitIntoRanges({ first, last: segmentNumberAt(commit.position, segmentBytes), segmentBytes })]
    for (const [index, segments] of ranges.entries()) {
      transactions.startRange(segments.first)
      await readRange(reader, { ...segments, next: ranges[index + 1] }, MANAGERS, (lines) =>
        transactions.addLines(lines),
      )
      transactions.endRange()
    }
    transactions.finish()
  }
  return [...found.values()].sort((a, b) => compareLsns(b, a))
}

/** Sorts the newest first. */
const compareLsns = (a: { lsn: string }, b: { lsn: string }): number => Number(parseLsn(b.lsn) - parseLsn(a.lsn))

/** Returns the size by which a group is listed. A deletion counts with its cascades. */
function measure({ searched, tables }: TransactionGroup, verb: (typeof ROW_VERBS)[number]): number {
  if (verb !== 'deleted' || searched.deleted === 0) return searched[verb]
  let rows = 0
  for (const { deleted } of tables.values()) rows += deleted
  return rows
}

/** Lists that keep their `LISTED` largest entries. Among equal ones, they keep the newest. */
class LargestLists<Item> {
  readonly #lists = new Map<string, { item: Item; size: number; position: bigint }[]>()

  add(name: string, item: Item, size: number, position: bigint): void {
    const list = this.#lists.get(name) ?? []
    const index = list.findIndex((other) => other.size < size || (other.size === size && other.position < position))
    list.splice(index < 0 ? list.length : index, 0, { item, size, position })
    if (list.length > LISTED) list.pop()
    this.#lists.set(name, list)
  }

  list(): Item[] {
    return [...new Set([...this.#lists.values()].flat().map(({ item }) => item))]
  }
}

/** Adds an item to the lists for each kind of change that its group has made to the searched tables. */
function keepLargest<Item>(lists: LargestLists<Item>, item: Item, group: TransactionGroup, prefix = ''): void {
  const { searched, last } = group
  if (searched.ddl) lists.add(searched.ddl, item, 0, last.position)
  for (const verb of ROW_VERBS)
    if (searched[verb] > 0) lists.add(prefix + verb, item, measure(group, verb), last.position)
}

/** Keeps the largest transactions of each kind, the runs that may be bursts, and the sums of all. */
function createTally(query: CandidateQuery) {
  const { tables, start, undo = [] } = query
  const singles = new LargestLists<TransactionGroup>()
  const bursts = new BurstFinder()
  const named = undo.map((text) => new NamedTransactions(text))
  const groupsByCandidate = new Map<string, TransactionGroup[]>()
  const minutes = new Map<string, WalSearch['minutes'][number]>()
  const totals = { deleted: 0, updated: 0 }
  const rewrites: WalTransaction[] = []
  const startLsn = parseLsn(start.lsn)
  const isInWindow = ({ lsn }: WalTransaction) => parseLsn(lsn) >= startLsn
  let unknownDrops = 0

  function add(transaction: WalTransaction): void {
    const group = describeTransaction(query, transaction)
    const { searched } = group
    if (group.first.position < startLsn) return
    if (tables.mayReplaceFile(transaction)) rewrites.push(transaction)
    if (searched.table === undefined && tables.dropsUnknownTable(transaction)) {
      if (tables.mayDropSearchedTable(transaction)) searched.ddl = 'dropped'
      else unknownDrops += 1
    }

    // DDL is judged one transaction at a time.
    const hasDdl = transaction.events.length > 0 && [...group.tables.values()].some(({ ddl }) => ddl)
    if (group.tables.size > 0 && !hasDdl) bursts.add(group)
    for (const value of named) value.add(group)
    if (searched.table === undefined && !searched.ddl) return

    // Each shape and size has its own lists, so that the batches of a burst cannot crowd out another transaction.
    keepLargest(singles, group, group, `${group.sizeClass} ${group.shape} `)
    totals.updated += searched.updated
    totals.deleted += searched.deleted
    if (searched.deleted === 0) return
    const minute = `${transaction.at.slice(0, 16)}:00.000Z`
    const { rows = 0, transactions = 0 } = minutes.get(minute) ?? {}
    minutes.set(minute, { minute, rows: rows + searched.deleted, transactions: transactions + 1 })
  }

  function prune({ pending, oldestCommit }: TransactionReader): void {
    if (oldestCommit === undefined) return
    bursts.prune(pending.reduce((latest, { at }) => Math.max(latest, Date.parse(at)), Date.parse(oldestCommit)))
  }

  function toCandidate(
    { groups, isPartial, ...flags }: Burst,
    undo = formatUndoValues(groups, { isBurst: true }),
  ): UndoCandidate {
    const all = groups.reduce(mergeGroups)
    const toCommit = ({ xid, lsn, at }: WalTransaction) => ({ xid, lsn, time: at })
    const touched = tables.listTouched(all)
    groupsByCandidate.set(undo.join(), groups)
    return {
      ...toCommit(all.last.transaction),
      ...all.searched,
      ...flags,
      transactions: all.count,
      first: all.count > 1 ? toCommit(all.first.transaction) : undefined,
      undo,
      tables: touched.slice(0, LISTED_TABLES),
      moreTables: touched.length > LISTED_TABLES ? touched.length - LISTED_TABLES : undefined,
      isPartial: isPartial ?? all.isPartial,
      isReplicated: groups.some(({ first }) => first.transaction.isReplicated) || undefined,
    }
  }

  function summarize(range: Omit<WalSearch, 'candidates' | 'totals' | 'minutes'>): WalSearch {
    // A burst takes the place of its transactions.
    const period = { from: Date.parse(range.from), to: Date.parse(range.to), isComplete: range.isComplete }
    const found = bursts.list(period, singles.list())
    const parts = Map.groupBy(
      found.flatMap(({ groups }) => groups),
      ({ shape }) => shape,
    )
    const alone = singles
      .list()
      .filter((single) => !parts.get(single.shape)?.some((part) => containsGroup(part, single)))
    const largest = new LargestLists<Burst>()
    for (const burst of [...found, ...alone.map((single) => ({ groups: [single] }))])
      keepLargest(largest, burst, burst.groups.reduce(mergeGroups))

    groupsByCandidate.clear()
    const busiest = [...minutes.values()].sort((a, b) => b.rows - a.rows).slice(0, LISTED)
    const drops =
      unknownDrops > 0 ? [`Not attributed: ${plural(unknownDrops, 'drop')} of a table that no backup has`] : []
    return {
      ...range,
      totals,
      limits: [...range.limits, ...drops],
      candidates: largest
        .list()
        .map((burst) => {
          const companions = found.includes(burst)
            ? listCompanions(burst, found).map((other) => toCandidate(other))
            : []
          return { ...toCandidate(burst), ...(companions.length > 0 && { companions }) }
        })
        .sort(compareLsns),
      minutes: busiest.sort((a, b) => a.minute.localeCompare(b.minute)),
    }
  }

  const getGroups = ({ undo }: UndoCandidate) => groupsByCandidate.get(undo.join()) ?? []
  return { add, prune, summarize, toCandidate, getGroups, named, rewrites, isInWindow }
}

/** Joins the values of `--undo` into one candidate. `unreached` is a value whose transactions may lie before the searched WAL. */
function selectNamed(
  { named, toCandidate }: ReturnType<typeof createTally>,
  unreached?: NamedTransactions,
): NamedCandidate {
  const selections = named.map((value) => value.select())
  const describe = (choices: TransactionGroup[][]) => choices.slice(0, LISTED).map((groups) => toCandidate({ groups }))
  for (const { text: value, choices } of selections) {
    if (choices.length === 0) return { kind: 'missing', value }
    if (value === unreached?.text && value.includes('..')) return { kind: 'incomplete', value }
    if (choices.length > 1) return { kind: 'ambiguous', value, choices: describe(choices) }
  }

  // A transaction that two values name counts once.
  const choices = selections.flatMap((selection) => selection.choices)
  const groups: TransactionGroup[] = []
  const isNew = (group: TransactionGroup) => !groups.some((known) => containsGroup(known, group))
  for (const group of choices.flat().sort((a, b) => b.count - a.count)) if (isNew(group)) groups.push(group)
  const isOverlapping = (group: TransactionGroup) => groups.some((other) => other !== group && overlaps(group, other))
  const overlapping = selections.find((selection) =>
    selection.choices.flat().some((group) => groups.includes(group) && isOverlapping(group)),
  )
  if (overlapping) return { kind: 'overlapping', value: overlapping.text }

  const values = new Set(choices.flatMap((choice) => formatUndoValues(choice, { isBurst: true })))
  const leftOut = describe(selections.flatMap((selection) => selection.leftOut.filter(isNew).map((group) => [group])))
  return { kind: 'found', candidate: toCandidate({ groups }, [...values]), leftOut }
}
