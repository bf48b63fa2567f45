/**
 * The audit log: one numbered chain of signed records per writer.
 *
 * Each record contains the digest of its predecessor, which reveals edits and gaps. Truncation is detected by comparing the chain with a
 * head published in another store.
 */
import { z } from 'zod'
import { errors, HoldfastError } from '../../core/errors.ts'
import { type AuditRecord, auditRecordSchema, defineRecord } from '../../core/records.ts'
import { readObject, type StoreReader, type Store } from '../stores/store.ts'
import { canonicalBytes, blake3Hex } from './signing.ts'
import { mapConcurrently } from '../../process/concurrency.ts'
import { auditLogPrefix, auditHeadsPrefix, numberedKey, listKeyNumbers } from './layout.ts'
import { type CatalogContext, parseSignedRecord, readRecord, signRecord, type CatalogReadContext } from './signed-records.ts'

/** The fields that the caller supplies. The sequence number, previous digest and signature are added on append. */
export type NewAuditRecord = Pick<AuditRecord, 'at' | 'workflow' | 'workflowId' | 'runId' | 'outcome' | 'report'>

const auditHeadSchema = defineRecord('audit-head', {
  writer: z.string(),
  number: z.number().int().positive(),
  digest: z.string(),
  at: z.iso.datetime({ offset: true }),
})
type AuditLogHead = z.infer<typeof auditHeadSchema>

type ChainProblem = { key: string; problem: string }

/** Number of recent records in which a retry searches for its own earlier record. */
const DEDUPLICATION_WINDOW = 8
const MAX_CONFLICTS = 50

/**
 * Appends a record and returns its sequence number. A retry returns the number of the identical recent record instead of adding a
 * duplicate.
 */
export async function appendAuditRecord(context: CatalogContext, writer: string, audit: NewAuditRecord): Promise<number> {
  const prefix = auditLogPrefix(writer)
  for (let conflicts = 0; conflicts < MAX_CONFLICTS; conflicts++) {
    const numbers = await listKeyNumbers(context.store, prefix)
    // A damaged record must not block new ones. The chain continues after it, and `verifyAuditLog` reports the damage.
    const recent = await mapConcurrently(numbers.slice(-DEDUPLICATION_WINDOW), (number) => readLink(context, writer, number))
    const own = recent.find(({ record }) => record && hasSameContent(record, audit))
    if (own?.record) return own.record.number
    const number = (numbers.at(-1) ?? 0) + 1
    const record = { format: 'holdfast/v1', type: 'audit', writer, number, previous: recent.at(-1)?.digest, ...audit } as const
    const { bytes } = signRecord(context, auditRecordSchema, record)
    if ((await context.store.put(numberedKey(prefix, number), bytes, { ifAbsent: true })) === 'created') return number
  }
  throw errors.storeConflict(`Cannot write the record of this run: other runs of ${writer} were faster ${MAX_CONFLICTS} times`, {
    object: prefix,
    retryable: true,
    next: 'start it again',
  })
}

/** Signs the number and digest of the last record and writes them to another store, so that a later truncation is detectable. */
export async function publishAuditHead(context: CatalogContext, writer: string, headStore: Store): Promise<AuditLogHead> {
  const prefix = auditLogPrefix(writer)
  const number = (await listKeyNumbers(context.store, prefix)).at(-1)
  if (number === undefined) throw errors.notFound(`the repository has no records written by ${writer}`, { object: prefix })
  const { record, digest } = await readRecord(context, auditRecordSchema, numberedKey(prefix, number))
  const head: AuditLogHead = { format: 'holdfast/v1', type: 'audit-head', writer, number, digest, at: record.at }
  await headStore.put(numberedKey(auditHeadsPrefix(writer), number), signRecord(context, auditHeadSchema, head).bytes, { ifAbsent: true })
  return head
}

/**
 * Checks the whole chain. Truncation is detected only if `headStore`, the store given to `publishAuditHead`, is provided.
 *
 * @returns The number of `records`, the number and digest of the last one (`head`), and the `problems`, which are empty if the chain is
 *   intact up to the newest published head.
 */
export async function verifyAuditLog(context: CatalogReadContext, writer: string, headStore?: StoreReader) {
  const numbers = await listKeyNumbers(context.store, auditLogPrefix(writer))
  const links = await mapConcurrently(numbers, (number) => readLink(context, writer, number))
  const problems: ChainProblem[] = []
  for (const [index, { key, number, record, problem }] of links.entries()) {
    const { number: before = 0, digest } = links[index - 1] ?? {}
    if (problem) problems.push({ key, problem })
    if (number !== before + 1) problems.push({ key, problem: `the records ${before + 1} to ${number - 1} are missing` })
    else if (record && record.previous !== digest) problems.push({ key, problem: `it does not continue the record ${before}` })
  }
  if (headStore) problems.push(...(await compareHeads({ store: headStore, verifier: context.verifier }, writer, links)))
  const last = links.at(-1)
  return { records: links.length, problems, head: last && { number: last.number, digest: last.digest } }
}

/** A stored audit record. If it is invalid, `problem` is set instead of `record`. */
interface ChainLink {
  key: string
  number: number
  digest: string
  record?: AuditRecord
  problem?: string
}

async function readLink({ store, verifier }: CatalogReadContext, writer: string, number: number): Promise<ChainLink> {
  const key = numberedKey(auditLogPrefix(writer), number)
  const bytes = await readObject(store, key)
  const link = { key, number, digest: blake3Hex(bytes) }
  try {
    const { record } = parseSignedRecord(verifier, auditRecordSchema, key, bytes)
    if (record.writer === writer && record.number === number) return { ...link, record }
    return { ...link, problem: `it is record ${record.number} of ${record.writer}` }
  } catch (error) {
    if (error instanceof HoldfastError) return { ...link, problem: error.message }
    throw error
  }
}

async function compareHeads(heads: CatalogReadContext, writer: string, links: ChainLink[]): Promise<ChainProblem[]> {
  const prefix = auditHeadsPrefix(writer)
  const digests = new Map(links.map(({ number, digest }) => [number, digest]))
  const problems: ChainProblem[] = []
  for (const number of await listKeyNumbers(heads.store, prefix)) {
    const { record: head } = await readRecord(heads, auditHeadSchema, numberedKey(prefix, number))
    const key = numberedKey(auditLogPrefix(writer), head.number)
    const digest = digests.get(head.number)
    if (digest === undefined) problems.push({ key, problem: `it is missing, although the head of ${head.at} lists it` })
    else if (digest !== head.digest) problems.push({ key, problem: `it is not the record that the head of ${head.at} lists` })
  }
  return problems
}

function hasSameContent(record: AuditRecord, audit: NewAuditRecord): boolean {
  const facts = ({ workflow, workflowId, runId, outcome, report }: NewAuditRecord) =>
    canonicalBytes(JSON.parse(JSON.stringify({ workflow, workflowId, runId, outcome, report })))
  return facts(record).equals(facts(audit))
}
