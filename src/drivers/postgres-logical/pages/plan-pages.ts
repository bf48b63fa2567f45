/** Decides whether a backup reads its large tables itself, to record or skip their pages, and reports the outcome. */
import { canBeBase } from '../../../core/points/delta-policy.ts'
import { ALL_TABLES, describeViolation, type PageReport, type PageViolation } from '../../../core/points/page-report.ts'
import type { Client } from '../../../postgres/connection/client.ts'
import { countFreeSlots } from '../../../postgres/dump/parallel-limits.ts'
import type { DumpJob } from '../../../postgres/dump/pg-dump.ts'
import type { SourceRelation } from '../../../postgres/dump/resolve-selection.ts'
import { findLargeTables, type LargeTables, type PagedTable } from './conditions.ts'
import { type ChainTable, EMPTY_INDEX, encodePageIndex, type PageIndex, readPageIndex } from './page-index.ts'
import type { TableStrategy } from './read-tables.ts'
import { createPageRecorder } from './record-pages.ts'
import { createPageSkipper } from './skip-pages.ts'

export interface PagePlan {
  /** The tables that page sessions read instead of pg_dump. */
  reading?: { tables: readonly PagedTable[]; strategy: TableStrategy }
  /** Attaches the page index or its patches. Call it after the tables were read. */
  finish(): PageReport | undefined
}

const readAll = (report?: PageReport): PagePlan => ({ finish: () => report })
const readAllBecause = (reason: string): PagePlan => readAll({ readWhole: { [ALL_TABLES]: reason } })

/**
 * Selects the tables whose pages the backup can record or skip. Takes no lock that outlasts this call.
 *
 * @param obstacle - The reason why this snapshot must leave all tables to pg_dump.
 */
export async function planPages(
  monitor: Client,
  job: DumpJob,
  relations: readonly SourceRelation[],
  obstacle?: string,
): Promise<PagePlan> {
  const { attachment } = job.sink
  if (job.config.skipPages === false || !attachment) return readAll()

  // A full backup keeps a violation in its index. A delta passes one on in its manifest.
  const isDelta = job.sink.baseKey !== undefined
  const stored = readPageIndex(await attachment.read())
  const index = stored ?? EMPTY_INDEX
  // Without an index, no delta has skipped a page, and a small database saves the request.
  const previous = stored && (await job.request.readPrevious?.(({ kind }) => canBeBase(kind)))?.consistency.pages
  const violation = index.violation ?? previous?.violation
  if (violation) {
    if (!isDelta) attachment.write?.(encodePageIndex({ ...EMPTY_INDEX, violation }))
    return readAll({ violation })
  }

  // The queries for pages may be what failed.
  if (isDelta && job.request.attempt > 1) return readAllBecause('an earlier attempt failed')
  const large = await findLargeTables(monitor, job, relations)
  if (!large) return readAll()
  if (large.tables.length === 0) return readAll({ readWhole: Object.fromEntries(large.readWhole) })
  if (obstacle) return readAllBecause(obstacle)
  // A full backup gets one more attempt, because its deltas need its index.
  if (job.request.attempt > 2) return readAllBecause('two earlier attempts failed')

  // Besides the session for pages, pg_dump and pg_dumpall need one connection each, and an event store needs two more.
  const missing = (job.config.events ? 5 : 3) - (await countFreeSlots(monitor))
  if (missing > 0)
    return readAllBecause(`the connection limit of the role, database or server is too low by ${missing}`)
  return isDelta ? planDelta(job, large, index, (previous?.sampleRound ?? -1) + 1) : planFullBackup(job, large, index)
}

function planFullBackup(job: DumpJob, large: LargeTables, previous: PageIndex): PagePlan {
  const recorder = createPageRecorder(large, previous)

  function finish(): PageReport | undefined {
    const violation = reportViolation(job, previous, recorder.violations)
    const index = violation ? { ...EMPTY_INDEX, violation } : recorder.buildIndex(job.request.id)
    job.sink.attachment?.write?.(encodePageIndex(index))
    if (violation) return { violation }

    const reasons = { readWhole: Object.fromEntries(large.readWhole), notCompared: recorder.notCompared }
    const lists = Object.entries(reasons).filter(([, list]) => Object.keys(list).length > 0)
    return lists.length > 0 ? Object.fromEntries(lists) : undefined
  }
  return { reading: { tables: large.tables, strategy: recorder.strategy }, finish }
}

function planDelta(job: DumpJob, large: LargeTables, index: PageIndex<ChainTable>, round: number): PagePlan {
  const skipper = createPageSkipper(large, index, round)

  function finish(): PageReport {
    const { totals, isOutdated } = skipper.summarize()
    if (totals) job.sink.attachment?.write?.(encodePageIndex({ tables: skipper.patches }))
    const violation = reportViolation(job, index, skipper.violations)
    return violation ? { violation } : { ...totals, readWhole: Object.fromEntries(large.readWhole), isOutdated }
  }
  return { reading: { tables: large.tables, strategy: skipper.strategy }, finish }
}

/** Returns undefined if `tables` is empty. Otherwise warns that they have changes which the deltas of `index` may lack. */
function reportViolation(
  { request, onWarning }: DumpJob,
  index: PageIndex,
  tables: string[],
): PageViolation | undefined {
  if (tables.length === 0) return undefined
  const violation = { base: index.id, foundBy: request.id, tables: tables.toSorted() }
  onWarning({ id: 'page-skipping', message: describeViolation(violation) })
  return violation
}
