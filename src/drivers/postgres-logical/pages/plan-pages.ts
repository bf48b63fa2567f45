/** Decides whether a backup records or skips pages, and reports the outcome. */
import { canBeBase } from '../../../core/points/delta-policy.ts'
import { ALL_TABLES, describeViolation, type PageReport } from '../../../core/points/page-report.ts'
import { type Client, closeSession } from '../../../postgres/connection/client.ts'
import { countFreeSlots } from '../../../postgres/dump/parallel-limits.ts'
import type { DumpJob } from '../../../postgres/dump/pg-dump.ts'
import type { SourceRelation } from '../../../postgres/dump/resolve-selection.ts'
import { findLargeTables, isIndexOutdated, type LargeTables, lockLargeTables } from './conditions.ts'
import { type ChainTable, EMPTY_INDEX, encodePageIndex, type PageIndex, readPageIndex } from './page-index.ts'
import { openPageSession } from './page-session.ts'
import { createPageRecorder, type PageRecorder } from './record-pages.ts'
import { createPageSkipper, type PageSkipper } from './skip-pages.ts'

export interface PagePlan {
  /**
   * Locks the large tables until `finish`. Call it after pg_dump has its locks, and leave the monitor open: `finish`
   * closes it. Missing if the plan has no session.
   */
  lock?(): Promise<void>
  recorder?: PageRecorder
  skipper?: PageSkipper
  /** Closes the session, and attaches the page index or its patches. Call it as soon as the dump has ended. */
  finish(): Promise<PageReport | undefined>
}

const readAll = (report?: PageReport): PagePlan => ({ finish: async () => report })
const readAllBecause = (reason: string): PagePlan => readAll({ readWhole: { [ALL_TABLES]: reason } })

/**
 * Opens the session for pages, if the backup can record or skip any. Takes no lock that outlasts this call.
 *
 * @param obstacle - The reason why this snapshot must do without the session.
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

  // Besides the session for pages, pg_dump and pg_dumpall need one connection each, and an event store needs two more.
  const missing = (job.config.events ? 5 : 3) - (await countFreeSlots(monitor))
  if (missing > 0)
    return readAllBecause(`the connection limit of the role, database or server is too low by ${missing}`)
  return openPlan(monitor, job, { large, index, round: (previous?.sampleRound ?? -1) + 1 })
}

async function openPlan(
  monitor: Client,
  job: DumpJob,
  { large, index, round }: { large: LargeTables; index: PageIndex<ChainTable>; round: number },
): Promise<PagePlan> {
  const { id } = job.request
  const writeIndex = job.sink.attachment?.write
  const session = await openPageSession(monitor, job)
  const recorder = job.sink.baseKey === undefined ? createPageRecorder(session, large, index) : undefined
  const skipper = recorder ? undefined : createPageSkipper({ session, large, index, round })

  async function finish(): Promise<PageReport | undefined> {
    const recorded = await recorder?.finish(id)
    await Promise.all([session.close(), closeSession(monitor)])

    const tables = recorded?.violations ?? skipper?.violations ?? []
    const violation = tables.length > 0 ? { base: index.id, foundBy: id, tables } : undefined
    if (recorded) writeIndex?.(encodePageIndex(violation ? { ...EMPTY_INDEX, violation } : recorded.index))
    if (skipper) writeIndex?.(encodePageIndex({ tables: skipper.patches }))
    if (violation) {
      job.onWarning({ id: 'page-skipping', message: describeViolation(violation) })
      return { violation }
    }

    const readWhole = Object.fromEntries(large.readWhole)
    if (recorded) {
      const lists = Object.entries({ readWhole, notCompared: recorded.notCompared }).filter(
        ([, reasons]) => Object.keys(reasons).length > 0,
      )
      return lists.length > 0 ? Object.fromEntries(lists) : undefined
    }
    const isOutdated = isIndexOutdated(index, large, session.horizon) || undefined
    return { ...(skipper && { ...skipper.totals, sampleRound: round }), readWhole, isOutdated }
  }

  return { lock: () => lockLargeTables(monitor, session, job, large), recorder, skipper, finish }
}
