/**
 * Stores the rows of large tables in a delta: reads the changed ranges of pages, and refers to its chain for the
 * others.
 */
import { errors } from '../../../core/errors.ts'
import { nameStream } from '../../../postgres/dump/store-archive.ts'
import { checkSkipping, type SkipPlan } from './check-skipping.ts'
import { type LargeTables, matchIndex, type PagedTable, wasRefused } from './conditions.ts'
import {
  type ChainTable,
  countRanges,
  MAX_GROWN_RANGES,
  PATCH_FIELDS,
  type PageIndex,
  RANGE_FIELDS,
  ROWS,
  sumRanges,
  type TablePatch,
} from './page-index.ts'
import { PageQueryError, type PageSession } from './page-session.ts'
import type { TableStrategy } from './read-tables.ts'
import { countRangeRows, selectRows } from './scan-pages.ts'
import type { TableLayout } from './table-writer.ts'

/** A table of which only the changed pages are read. */
interface ChangedTable extends SkipPlan {
  layout: TableLayout
  /** The current number of rows in each range, as in `RangeCounts`. */
  counts: Uint32Array
  /** 1 for each element of `counts` that has changed. */
  isChanged: Uint8Array
  /** If false, the table has grown too much, and keeps its entry in the page index. */
  isIndexable: boolean
}

/**
 * The share of the server's buffer cache that the tables of a delta may use together, for their samples and again for
 * their changes.
 */
const CACHE_SHARE = 0.01
/** The size of the buffer ring that pg_dump uses for each table. */
const RING_PAGES = 32

/**
 * Adds the reason for each table that is read whole to `large.readWhole`.
 *
 * @param round - Selects the sample of skipped pages that is checked.
 */
export function createPageSkipper(large: LargeTables, index: PageIndex<ChainTable>, round: number) {
  const plans = new Map<PagedTable, ChangedTable>()
  const totals = { readPages: 0, skippedPages: 0, skippedBytes: 0, sampledPages: 0, sampledBytes: 0 }
  const violations: string[] = []
  const patches: TablePatch[] = []
  const allRanges = index.tables.reduce((sum, indexed) => sum + countRanges(indexed), 0)
  const orders = new Map(index.tables.map(({ oid, order }) => [oid, order]))
  let hasUsedIndex = false
  /** The pages that a new full backup would let later deltas skip, less all other pages. */
  let outdatedPages = 0

  /** Finds the changed ranges of a table, and checks the others. */
  async function prepare(session: PageSession, table: PagedTable): Promise<void> {
    // Pages can be skipped only if the index is still valid for the table, and the chain has its rows as a block.
    const { name } = table.relation
    const indexed = matchIndex(index, large, table, session.horizon)
    outdatedPages += typeof indexed === 'string' && !wasRefused(index, table) ? table.pages : -table.pages
    if (typeof indexed === 'string') return void large.readWhole.set(name, indexed)
    if (!indexed.text) return void large.readWhole.set(name, 'the full backup is too small')
    hasUsedIndex = true

    // The tables share the budget by size, so that the backup does not evict the application's pages.
    const share = (CACHE_SHARE * countRanges(indexed)) / Math.max(1, allRanges)
    const cacheBudget = Math.max(RING_PAGES, session.cachePages * share)

    // A failed query costs only the saving for this table, which is then read whole.
    try {
      const plan = { ...table, indexed, cacheBudget, ...(await findChanges(session, table, indexed, indexed.text)) }
      const { ok, sampledPages, sampledBytes } = await checkSkipping(session, plan, round)
      if (!ok) violations.push(name)
      totals.sampledPages += sampledPages
      totals.sampledBytes += sampledBytes
      plans.set(table, plan)
    } catch (error) {
      if (!(error instanceof PageQueryError)) throw error
      large.readWhole.set(name, error.message)
    }
  }

  async function write(session: PageSession, table: PagedTable, id: number) {
    // This backup skips nothing if one of the checks has failed.
    const { name, oid } = table.relation
    const plan = violations.length > 0 ? undefined : plans.get(table)
    if (!plan) return session.writeTable(table, { name, pagesPerRange: 1, length: 0 }, undefined)

    // A sequential scan uses a buffer ring, so it is chosen if the changed pages would take too much of the cache.
    const { layout, changed, cacheBudget } = plan
    const { pagesPerRange, length } = layout
    const pages = changed.reduce((sum, { first, end }) => sum + (end - first) * pagesPerRange, 0)
    const runs = changed.filter(({ rows }) => rows > 0)
    const query = selectRows(table, undefined, {
      runs,
      pagesPerRange,
      scan: pages > cacheBudget ? 'sequential' : 'ranges',
    })
    const written = await session.writeTable(table, layout, runs.length > 0 ? [query] : [])
    totals.readPages += pages
    totals.skippedPages += written.skippedRanges * pagesPerRange
    totals.skippedBytes += written.skippedBytes

    // If the changed ranges were not read as planned, the earlier entry stays in force.
    if (written.failure !== undefined) large.readWhole.set(name, written.failure)
    else {
      const ranges = buildPatch(plan, written.selected?.ranges)
      if (plan.isIndexable && changed.length > 0) patches.push({ oid, horizon: session.horizon, id, length, ranges })
    }
    return written
  }

  // A restore reads the objects of the chain fastest in their order, which is the order of the full backup.
  const getOrder = ({ relation }: PagedTable) => orders.get(relation.oid) ?? Number.MAX_SAFE_INTEGER
  return {
    strategy: { namePart: (session) => nameStream(session, 'pages'), getOrder, prepare, write } satisfies TableStrategy,
    /** The names of the tables that failed the checks. */
    violations,
    /** The changes to the page index. */
    patches,
    /** `totals` is undefined if the index was valid for no table. */
    summarize: () => ({
      totals: hasUsedIndex ? { ...totals, sampleRound: round } : undefined,
      isOutdated: outdatedPages > 0 || undefined,
    }),
  }
}

/** Finds the ranges that have new rows, or another number of rows than in the index. */
async function findChanges(
  session: PageSession,
  { relation, pages }: PagedTable,
  indexed: ChainTable,
  { data, block }: NonNullable<ChainTable['text']>,
) {
  const { ranges, pagesPerRange, horizon } = indexed
  const grownLength = Math.max(countRanges(indexed), Math.ceil(pages / pagesPerRange))
  const isIndexable = grownLength <= MAX_GROWN_RANGES
  const length = isIndexable ? grownLength : countRanges(indexed)
  const counts = await countRangeRows(session, { relation, pagesPerRange, length, horizon })

  const changed: SkipPlan['changed'] = []
  const isChanged = new Uint8Array(length + 1)
  for (const [first, rows] of counts.rows.entries()) {
    if (!counts.hasNewRows[first] && rows === sumRanges(ranges, ROWS, first, first + 1)) continue
    isChanged[first] = 1

    // The last count is for all added pages that are not counted separately.
    const end = first < length ? first + 1 : grownLength

    // Adjacent ranges form one run, which keeps the query short.
    const last = changed.at(-1)
    if (last?.end === first) Object.assign(last, { end, rows: last.rows + rows })
    else changed.push({ first, end, rows })
  }

  const segments = data.map(({ key, plainBytes }) => ({ key, plainBytes }))
  const earlier = { segments, start: block.start, end: block.end, ranges, isChanged }
  const layout = { name: relation.name, pagesPerRange, length, earlier }
  return { changed, isChanged, counts: counts.rows, isIndexable, layout }
}

/**
 * Returns the `ranges` of a `TablePatch`.
 *
 * @param read - The page index of the rows that were read.
 * @throws UNEXPECTED unless exactly the counted rows of the changed ranges were read.
 */
function buildPatch({ relation, counts, isChanged }: ChangedTable, read: Uint32Array | undefined): Uint32Array {
  if (!read || counts.some((rows, range) => read[range * RANGE_FIELDS + ROWS] !== (isChanged[range] ? rows : 0)))
    throw errors.unexpected(`the changed pages of ${relation.name} have other rows than were counted`, {
      object: relation.name,
    })

  const patch = new Uint32Array(isChanged.reduce((sum, one) => sum + one, 0) * PATCH_FIELDS)
  for (let range = 0, at = 0; range < isChanged.length; range++) {
    if (!isChanged[range]) continue
    patch[at] = range
    patch.set(read.subarray(range * RANGE_FIELDS, (range + 1) * RANGE_FIELDS), at + 1)
    at += PATCH_FIELDS
  }
  return patch
}
