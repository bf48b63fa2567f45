/** Decides whether a backup records or skips pages, and reports the outcome. */
import { describeViolation, type PageReport } from '../../../core/page-report.ts'
import { type Client, closeSession } from '../../../postgres/client.ts'
import type { DumpJob } from '../dump/pg-dump.ts'
import type { SourceRelation } from '../dump/resolve-selection.ts'
import { isIndexOutdated, openPageSession } from './conditions.ts'
import { decodePageIndex, EMPTY_INDEX, encodePageIndex } from './page-index.ts'
import { createPageRecorder, type PageRecorder } from './record-pages.ts'
import { createPageSkipper, type PageSkipper } from './skip-pages.ts'

export interface PagePlan {
  /** True if a session holds locks on the large tables until `finish`. */
  hasLocks?: true
  recorder?: PageRecorder | undefined
  skipper?: PageSkipper | undefined
  /** Closes the session, and attaches the page index of a full backup. Call it after the dump has ended. */
  finish(): Promise<PageReport | undefined>
}

/** Opens the session for pages, if the backup can record or skip any. */
export async function planPages(monitor: Client, job: DumpJob, relations: readonly SourceRelation[]): Promise<PagePlan> {
  const { attachment } = job.sink
  const { base, id, attempt } = job.request
  const readAll = (report?: PageReport): PagePlan => ({ finish: async () => report })
  if (!job.config.skipPages || !attachment) return readAll()
  const stored = await attachment.read()
  const index = stored ? decodePageIndex(stored) : EMPTY_INDEX
  if (stored && index.violation) {
    attachment.write?.(stored)
    return readAll({ violation: index.violation })
  }
  // The queries for pages may be what failed.
  if (!attachment.write && attempt > 1) return readAll({ readWhole: { 'all tables': 'an earlier attempt failed' } })
  const session = await openPageSession(monitor, job, relations)
  if (!session) return readAll()
  const recorder = attachment.write && createPageRecorder(session, index)
  const skipper = !recorder && base ? createPageSkipper(session, index, base) : undefined
  return {
    hasLocks: true,
    recorder,
    skipper,
    async finish() {
      const recorded = await recorder?.finish(id)
      await closeSession(session.client)
      if (!recorded)
        return {
          ...skipper?.totals,
          readWhole: Object.fromEntries(session.readWhole),
          isOutdated: isIndexOutdated(index, session) || undefined,
        }
      const violation = recorded.violations.length > 0 ? { base: index.id, foundBy: id, tables: recorded.violations } : undefined
      attachment.write?.(encodePageIndex(violation ? { ...EMPTY_INDEX, violation } : recorded.index))
      if (violation) job.onWarning(describeViolation(violation))
      return violation && { violation }
    },
  }
}
