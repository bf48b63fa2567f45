/** Records which pages of its tables a PostgreSQL dump has read, and describes that record. */
import { z } from 'zod'
import { formatBytes, formatShortList } from '../format.ts'

/** The backup `foundBy` found changed rows in pages of `tables` that the deltas of `base` may have skipped. */
const pageViolationSchema = z.object({ base: z.string(), foundBy: z.string(), tables: z.array(z.string()) })
export type PageViolation = z.infer<typeof pageViolationSchema>

/** The field `pages` of a manifest's `consistency`. */
export const pageReportSchema = z.object({
  readPages: z.number().optional(),
  skippedPages: z.number().optional(),
  /** The COPY text that was not read, in bytes. */
  skippedBytes: z.number().optional(),
  /** The skipped pages that were read nevertheless, to check them, and the size of their COPY text in bytes. */
  sampledPages: z.number().optional(),
  sampledBytes: z.number().optional(),
  /** Selects the sample. Each delta has the next number, so that consecutive samples cover all pages. */
  sampleRound: z.number().optional(),
  /** The reason why a large table was read whole, by its name or under `ALL_TABLES`. */
  readWhole: z.record(z.string(), z.string()).optional(),
  /**
   * The reason why a full backup could not compare a table with the pages that earlier deltas may have skipped, by the
   * table's name.
   */
  notCompared: z.record(z.string(), z.string()).optional(),
  /**
   * True if most pages were read only because the page index is outdated, for example after a restart of the server.
   */
  isOutdated: z.boolean().optional(),
  /**
   * Every later backup repeats the violation and skips nothing, until a full backup is taken with `skipPages: false`.
   */
  violation: pageViolationSchema.optional(),
})
export type PageReport = z.infer<typeof pageReportSchema>

/** The key in `readWhole` for a reason that applies to the whole backup. */
export const ALL_TABLES = 'all tables'

/**
 * The name of the failed check that marks a delta after a violation. No later verification clears it, because a restore
 * cannot see it.
 */
export const SKIPPED_PAGES_CHECK = 'skipped-pages'

export const describeHiddenChanges = ({ tables }: PageViolation): string =>
  `changes to ${formatShortList(tables)} in pages that looked unchanged`

export const describeViolation = (violation: PageViolation): string =>
  `${violation.foundBy} found ${describeHiddenChanges(violation)}, so the deltas of ${violation.base} may lack them`

const groupByReason = (reasons: Record<string, string>) => [
  ...Map.groupBy(Object.keys(reasons), (table) => reasons[table]),
]

/**
 * Returns a sentence for each reason why a full backup could not check the pages that earlier deltas may have skipped.
 */
export const describeMissedComparisons = ({ notCompared = {} }: PageReport = {}): string[] =>
  groupByReason(notCompared).map(
    ([reason, tables]) =>
      `the pages of ${formatShortList(tables)} that earlier deltas may have skipped could not be compared, because ${reason}`,
  )

/** Returns the lines for `point show`. `sizeBytes` is the size of the whole dump. */
export function describePages(sizeBytes: number, report: PageReport = {}): string[] {
  const { skippedPages, skippedBytes = 0, sampledPages = 0, sampledBytes = 0, readWhole = {}, violation } = report
  const readBytes = formatBytes(sizeBytes - skippedBytes + sampledBytes)
  return [
    ...(skippedPages === undefined
      ? []
      : [
          `read ${readBytes} from the server, and skipped ${skippedPages} unchanged pages, of which it checked ${sampledPages}`,
        ]),
    ...groupByReason(readWhole).map(([reason, tables]) => `read whole: ${formatShortList(tables)} (${reason})`),
    ...describeMissedComparisons(report),
    ...(violation ? [`skipping pages is turned off: ${describeViolation(violation)}`] : []),
  ]
}
