/**
 * Verifies one chain of the audit log in one repository. A chain reveals edits and gaps, but not the removal of its
 * newest records.
 */
import type { AuditRecord } from '../../core/records/audit-record.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { readLink } from './audit-log.ts'
import { listAuditNumbers } from './layout.ts'
import type { CatalogReadContext } from './signed-records.ts'

/** A changed or missing object of the audit log. */
export interface ChainProblem {
  key: string
  problem: string
  /** True if records are missing before `key`. */
  isGap?: true
  /** True if the record is intact, but was not checked because it needs a newer version. */
  needsUpgrade?: true
}

/**
 * Checks one writer's chain for changed and missing records.
 *
 * @param onRecord - Receives each valid record, in no particular order.
 * @param first - The number of the first record to check. Its link to the previous record is not checked.
 * @returns The number of `records`, the `digests` of the valid records by number, the `last` number, and the `problems`
 *   found.
 */
export async function verifyAuditLog(
  context: CatalogReadContext,
  writer: string,
  onRecord?: (record: AuditRecord) => void,
  first = 1,
) {
  const numbers = (await listAuditNumbers(context.store, writer)).filter((number) => number >= first)
  // Drops the contents of the records, because a chain can have millions.
  const links = await mapConcurrently(numbers, async (number) => {
    const { record, ...link } = await readLink(context, writer, number)
    if (record) onRecord?.(record)
    return { ...link, previous: record?.previous }
  })
  const problems: ChainProblem[] = []
  const digests = new Map<number, string>()
  for (const [index, { key, number, digest, previous, problem, needsUpgrade }] of links.entries()) {
    const { number: before = first - 1, digest: expected = first > 1 ? previous : undefined } = links[index - 1] ?? {}
    if (problem) problems.push({ key, problem, ...(needsUpgrade && { needsUpgrade }) })
    else digests.set(number, digest)
    if (number !== before + 1) problems.push({ key, problem: describeMissing(before + 1, number - 1), isGap: true })
    else if (!problem && previous !== expected) problems.push({ key, problem: `it is not chained to record ${before}` })
  }
  return { records: links.length, digests, last: links.at(-1)?.number ?? first - 1, problems }
}

/** States that the records with the numbers `first` to `last` are missing. */
export const describeMissing = (first: number, last: number): string =>
  first === last ? `record ${first} is missing` : `the records ${first} to ${last} are missing`
