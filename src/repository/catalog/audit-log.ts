/**
 * The audit log: one numbered chain of signed records per writer.
 *
 * Each record contains the digest of its predecessor, which reveals edits and gaps. Truncation is detected by comparing the chain with a
 * head published in another store.
 */
import { z } from 'zod'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { type AuditRecord, auditRecordSchema, signatureSchema } from '../../core/records.ts'
import { readObject, type StoreReader, type Store } from '../stores/store.ts'
import { canonicalBytes, blake3Hex } from './signing.ts'
import { mapConcurrently } from '../../process/concurrency.ts'
import { auditLogPrefix, auditHeadsPrefix, numberedKey, parseKeyNumber } from './layout.ts'
import { type CatalogContext, parseSignedRecord, readRecord, signRecord } from './signed-records.ts'

/** The fields that the caller supplies. The sequence number, previous digest and signature are added on append. */
export type NewAuditRecord = Pick<AuditRecord, 'at' | 'workflow' | 'workflowId' | 'runId' | 'outcome' | 'report'>

export const auditHeadSchema = z.looseObject({
  format: z.literal('holdfast/v1'),
  type: z.literal('audit-head'),
  writer: z.string(),
  number: z.number().int().positive(),
  digest: z.string(),
  at: z.iso.datetime({ offset: true }),
  signature: signatureSchema.optional(),
})
export type AuditLogHead = z.infer<typeof auditHeadSchema>

export interface AuditLogReport {
  records: number
  head?: { number: number; digest: string }
  /** Empty if the chain is intact up to the newest published head. */
  problems: { key: string; problem: string }[]
}

type CatalogReadContext = Pick<CatalogContext, 'store' | 'verifier'>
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
    const numbers = await listSequenceNumbers(context.store, prefix)
    // A damaged record must not block new ones. The chain continues after it, and `verifyAuditLog` reports the damage.
    const recent = await mapConcurrently(numbers.slice(-DEDUPLICATION_WINDOW), (number) => readLink(context, prefix, writer, number))
    const own = recent.find(({ record }) => record && hasSameContent(record, audit))
    if (own?.record) return own.record.number
    const number = (numbers.at(-1) ?? 0) + 1
    const previous = recent.at(-1)?.digest
    const { bytes } = signRecord(context, auditRecordSchema, {
      format: 'holdfast/v1',
      type: 'audit',
      writer,
      number,
      ...(previous ? { previous } : {}),
      ...audit,
    })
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
  const number = (await listSequenceNumbers(context.store, prefix)).at(-1)
  if (number === undefined) throw errors.notFound(`the repository has no records written by ${writer}`, { object: prefix })
  const { record, digest } = await readRecord(context, auditRecordSchema, numberedKey(prefix, number))
  const head: AuditLogHead = { format: 'holdfast/v1', type: 'audit-head', writer, number, digest, at: record.at }
  await headStore.put(numberedKey(auditHeadsPrefix(writer), number), signRecord(context, auditHeadSchema, head).bytes, { ifAbsent: true })
  return head
}

/** Checks the whole chain. Truncation is detected only if `headsIn`, the store given to `publishAuditHead`, is provided. */
export async function verifyAuditLog(context: CatalogReadContext, writer: string, headsIn?: StoreReader): Promise<AuditLogReport> {
  const prefix = auditLogPrefix(writer)
  const numbers = await listSequenceNumbers(context.store, prefix)
  const problems: AuditLogReport['problems'] = []
  const records = await mapConcurrently(numbers, (number) => readLink(context, prefix, writer, number))
  for (const [index, number] of numbers.entries()) {
    const key = numberedKey(prefix, number)
    const before = index === 0 ? 0 : (numbers[index - 1] as number)
    const { record, problem } = records[index] as ChainLink
    if (problem) problems.push({ key, problem })
    if (number !== before + 1) problems.push({ key, problem: `the records ${before + 1} to ${number - 1} are missing` })
    else if (record && record.previous !== records[index - 1]?.digest)
      problems.push({ key, problem: `it does not continue the record ${before}` })
  }
  if (headsIn)
    problems.push(
      ...(await compareHeads(context, writer, headsIn, new Map(numbers.map((number, index) => [number, records[index]?.digest])))),
    )
  const last = records.at(-1)
  return { records: numbers.length, problems, ...(last ? { head: { number: numbers.at(-1) as number, digest: last.digest } } : {}) }
}

/** A stored audit record. If it is invalid, `problem` is set instead of `record`. */
interface ChainLink {
  digest: string
  record?: AuditRecord
  problem?: string
}

async function readLink(context: CatalogReadContext, prefix: string, writer: string, number: number): Promise<ChainLink> {
  const key = numberedKey(prefix, number)
  const bytes = await readObject(context.store, key)
  const digest = blake3Hex(bytes)
  try {
    const { record } = parseSignedRecord(context.verifier, auditRecordSchema, key, bytes)
    if (record.writer === writer && record.number === number) return { digest, record }
    return { digest, problem: `it is record ${record.number} of ${record.writer}` }
  } catch (error) {
    if (error instanceof HoldfastError) return { digest, problem: messageOf(error) }
    throw error
  }
}

async function compareHeads(
  context: CatalogReadContext,
  writer: string,
  headsIn: StoreReader,
  digests: Map<number, string | undefined>,
): Promise<AuditLogReport['problems']> {
  const prefix = auditHeadsPrefix(writer)
  const problems: AuditLogReport['problems'] = []
  for (const number of await listSequenceNumbers(headsIn, prefix)) {
    const key = numberedKey(prefix, number)
    const { record } = await readRecord({ store: headsIn, verifier: context.verifier }, auditHeadSchema, key)
    const audit = numberedKey(auditLogPrefix(writer), record.number)
    if (!digests.has(record.number)) problems.push({ key: audit, problem: `it is missing, although the head of ${record.at} lists it` })
    else if (digests.get(record.number) !== record.digest)
      problems.push({ key: audit, problem: `it is not the record that the head of ${record.at} lists` })
  }
  return problems
}

function hasSameContent(record: AuditRecord, audit: NewAuditRecord): boolean {
  const facts = ({ workflow, workflowId, runId, outcome, report }: NewAuditRecord) =>
    canonicalBytes(JSON.parse(JSON.stringify({ workflow, workflowId, runId, outcome, report })))
  return facts(record).equals(facts(audit))
}

async function listSequenceNumbers(store: StoreReader, prefix: string): Promise<number[]> {
  const numbers: number[] = []
  for await (const { key } of store.list(prefix)) {
    const number = parseKeyNumber(prefix, key)
    if (number !== undefined) numbers.push(number)
  }
  return numbers
}
