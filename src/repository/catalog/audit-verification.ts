/**
 * Verifies the chains of an audit log. A chain reveals edits and gaps, but not the removal of its newest records. To detect that, another
 * repository stores heads: the signed number and digest of a record.
 */
import { z } from 'zod'
import { defineRecord } from '../../core/records.ts'
import { mapConcurrently } from '../../process/concurrency.ts'
import { listObjects } from '../stores/store.ts'
import { readLink } from './audit-log.ts'
import { auditHeadsPrefix, auditLogPrefix, listKeyNumbers, numberedKey } from './layout.ts'
import {
  type CatalogContext,
  type CatalogProblem,
  type CatalogReadContext,
  misplacedRecordError,
  readOrReport,
  readRecord,
  signRecord,
} from './signed-records.ts'

const auditHeadSchema = defineRecord('audit-head', {
  repositoryId: z.string(),
  writer: z.string(),
  number: z.number().int().positive(),
  digest: z.string(),
  at: z.iso.datetime({ offset: true }),
})
/** States that a chain in the repository `repositoryId` had the record `number` with this digest at the time `at`. */
export type AuditHead = Pick<z.infer<typeof auditHeadSchema>, 'repositoryId' | 'writer' | 'number' | 'digest' | 'at'>

/** A changed or missing object of the audit log. */
export interface ChainProblem {
  key: string
  problem: string
}

/** Stores a head of another repository's audit log in this repository. Idempotent. */
export async function publishAuditHead(context: CatalogContext, head: AuditHead): Promise<void> {
  const { bytes } = signRecord(context, auditHeadSchema, { format: 'holdfast/v1', type: 'audit-head', ...head })
  await context.store.put(numberedKey(`${auditHeadsPrefix(head.repositoryId)}${head.writer}/`, head.number), bytes, { ifAbsent: true })
}

/** Reads the heads that this repository stores for another repository's audit log. Invalid heads are returned as `problems`. */
export async function readAuditHeads(context: CatalogReadContext, repositoryId: string) {
  const invalid: CatalogProblem[] = []
  const heads = await mapConcurrently(await listObjects(context.store, auditHeadsPrefix(repositoryId)), ({ key }) =>
    readOrReport(invalid, key, async (): Promise<AuditHead> => {
      const { record } = await readRecord(context, auditHeadSchema, key)
      if (record.repositoryId !== repositoryId) throw misplacedRecordError(key, 'it is the head of another repository')
      return record
    }),
  )
  const problems = invalid.map(({ key, message }): ChainProblem => ({ key, problem: message }))
  return { heads: heads.filter((head) => head !== undefined), problems }
}

/**
 * Checks one writer's chain for changed and missing records.
 *
 * @param heads - The heads of this chain from other repositories. Without them, the removal of the newest records is not detected.
 * @returns The number of `records`, the number and digest of the last record (`head`), and the `problems` found.
 */
export async function verifyAuditLog(context: CatalogReadContext, writer: string, heads: readonly AuditHead[] = []) {
  const prefix = auditLogPrefix(writer)
  // Drops the contents of the records, because a chain can have millions.
  const links = await mapConcurrently(await listKeyNumbers(context.store, prefix), async (number) => {
    const { record, ...link } = await readLink(context, writer, number)
    return { ...link, previous: record?.previous }
  })
  const problems: ChainProblem[] = []
  for (const [index, { key, number, previous, problem }] of links.entries()) {
    const { number: before = 0, digest } = links[index - 1] ?? {}
    if (problem) problems.push({ key, problem })
    const missing = number === before + 2 ? `record ${number - 1} is missing` : `the records ${before + 1} to ${number - 1} are missing`
    if (number !== before + 1) problems.push({ key, problem: missing })
    else if (!problem && previous !== digest) problems.push({ key, problem: `it is not chained to record ${before}` })
  }

  const last = links.at(-1)
  const digests = new Map(links.map(({ number, digest }) => [number, digest]))
  const newestFirst = heads.toSorted((a, b) => b.number - a.number)
  // A rewritten chain differs from every later head, so only the earliest difference is reported.
  const changed = newestFirst.findLast(({ number, digest }) => (digests.get(number) ?? digest) !== digest)
  if (changed) problems.push({ key: numberedKey(prefix, changed.number), problem: `its digest differs from the head of ${changed.at}` })
  const [newest] = newestFirst
  const firstMissing = (last?.number ?? 0) + 1
  if (newest && newest.number >= firstMissing) {
    const problem = `the newest records, ${firstMissing} to at least ${newest.number}, are missing: the head of ${newest.at} lists them`
    problems.push({ key: numberedKey(prefix, firstMissing), problem })
  }
  return { records: links.length, problems, head: last && { number: last.number, digest: last.digest } }
}
