/**
 * Writes and verifies the audit log, in which each writer has its own numbered chain of signed records.
 *
 * Each record contains the digest of its predecessor, which reveals edits and gaps. To detect truncation, the number and digest of the last
 * record (the head) are published in another store.
 */
import { hostname } from 'node:os'
import { z } from 'zod'
import { errors, HoldfastError, ignoreErrorCodes } from '../../core/errors.ts'
import { type AuditRecord, auditRecordSchema, defineRecord } from '../../core/records.ts'
import { listObjects, readObject, type StoreReader, type Store } from '../stores/store.ts'
import { canonicalBytes, blake3Hex } from './signing.ts'
import { mapConcurrently } from '../../process/concurrency.ts'
import { AUDIT_ROOT, auditLogPrefix, auditHeadsPrefix, numberedKey, listKeyNumbers } from './layout.ts'
import type { AuditLink, CachingContext } from './memory-cache.ts'
import { type CatalogContext, parseSignedRecord, readRecord, signRecord, type CatalogReadContext } from './signed-records.ts'

/** The fields of an audit record that the caller supplies. Appending adds the sequence number, previous digest and signature. */
export type NewAuditRecord = Pick<AuditRecord, 'at' | 'workflow' | 'subject' | 'workflowId' | 'runId' | 'outcome' | 'report'>

const auditHeadSchema = defineRecord('audit-head', {
  writer: z.string(),
  number: z.number().int().positive(),
  digest: z.string(),
  at: z.iso.datetime({ offset: true }),
})
type AuditLogHead = z.infer<typeof auditHeadSchema>

/** Returns the name under which this machine writes its chain of audit records. */
export const getLocalAuditWriter = (): string =>
  hostname()
    .toLowerCase()
    .replace(/[^a-z0-9-]/g, '-')

type ChainProblem = { key: string; problem: string }

/** The number of recent audit records that are searched for a duplicate before an append, so that a retry adds no second record. */
const DEDUPLICATION_WINDOW = 8
const MAX_CONFLICTS = 50

/**
 * Appends a record to the audit log and returns its sequence number. Idempotent: if an identical recent record exists, its number is
 * returned instead.
 *
 * With a cache, an append is one request. If the cached end of the chain is outdated, the write conflicts and the newer records are read.
 */
export async function appendAuditRecord(context: CachingContext, writer: string, audit: NewAuditRecord): Promise<number> {
  const prefix = auditLogPrefix(writer)
  // A damaged record must not block new ones. The chain continues after it, and `verifyAuditLog` reports the damage.
  const readTail = async () => {
    const numbers = await listKeyNumbers(context.store, prefix)
    return mapConcurrently(numbers.slice(-DEDUPLICATION_WINDOW), (number) => readLink(context, writer, number))
  }
  let tail = context.cache?.auditTails.get(writer) ?? (await readTail())
  for (let conflicts = 0; conflicts < MAX_CONFLICTS; conflicts++) {
    const duplicate = tail.find(({ record }) => record && hasSameContent(record, audit))
    if (duplicate) return duplicate.number
    const number = (tail.at(-1)?.number ?? 0) + 1
    const key = numberedKey(prefix, number)
    const record = { format: 'holdfast/v1', type: 'audit', writer, number, previous: tail.at(-1)?.digest, ...audit } as const
    const { bytes, digest, signed } = signRecord(context, auditRecordSchema, record)
    if ((await context.store.put(key, bytes, { ifAbsent: true })) === 'created') {
      context.cache?.auditTails.set(writer, [...tail, { key, number, digest, record: signed }].slice(-DEDUPLICATION_WINDOW))
      return number
    }
    // Reading the next record is cheaper than listing the whole chain, unless the chain is far ahead.
    tail = conflicts < DEDUPLICATION_WINDOW ? [...tail, await readLink(context, writer, number)] : await readTail()
  }
  throw errors.storeConflict(`Cannot write the audit record: ${MAX_CONFLICTS} write conflicts with other runs of ${writer}`, {
    object: prefix,
    retryable: true,
    next: 'start it again',
  })
}

/** Writes the signed number and digest of the last audit record to another store, so that a later truncation of the log is detectable. */
export async function publishAuditHead(context: CatalogContext, writer: string, headStore: Store): Promise<AuditLogHead> {
  const prefix = auditLogPrefix(writer)
  const number = (await listKeyNumbers(context.store, prefix)).at(-1)
  if (number === undefined) throw errors.notFound(`the repository has no audit records written by ${writer}`, { object: prefix })
  const { record, digest } = await readRecord(context, auditRecordSchema, numberedKey(prefix, number))
  const head: AuditLogHead = { format: 'holdfast/v1', type: 'audit-head', writer, number, digest, at: record.at }
  await headStore.put(numberedKey(auditHeadsPrefix(writer), number), signRecord(context, auditHeadSchema, head).bytes, { ifAbsent: true })
  return head
}

/**
 * Checks a writer's audit log for altered and missing records.
 *
 * @param headStore - The store in which `publishAuditHead` recorded the end of the log. Without this store, truncation is not detected.
 * @returns The number of `records`, the number and digest of the last record (`head`), and the `problems` found.
 */
export async function verifyAuditLog(context: CatalogReadContext, writer: string, headStore?: StoreReader) {
  const numbers = await listKeyNumbers(context.store, auditLogPrefix(writer))
  const links = await mapConcurrently(numbers, (number) => readLink(context, writer, number))
  const problems: ChainProblem[] = []
  for (const [index, { key, number, record, problem }] of links.entries()) {
    const { number: before = 0, digest } = links[index - 1] ?? {}
    if (problem) problems.push({ key, problem })
    if (number !== before + 1) problems.push({ key, problem: `the records ${before + 1} to ${number - 1} are missing` })
    else if (record && record.previous !== digest) problems.push({ key, problem: `it is not chained to record ${before}` })
  }
  if (headStore) problems.push(...(await compareHeads({ store: headStore, verifier: context.verifier }, writer, links)))
  const last = links.at(-1)
  return { records: links.length, problems, head: last && { number: last.number, digest: last.digest } }
}

/** The position of a record in the audit log. */
export interface AuditKey {
  writer: string
  number: number
  /** The time at which the record was stored, in epoch milliseconds. Within a chain, it never decreases as the number grows. */
  storedAt: number
}

/** Lists the records of all writers without reading them. Each writer's records are listed newest first. */
export async function listAuditKeys({ store }: CatalogReadContext): Promise<AuditKey[]> {
  const keys: AuditKey[] = []
  for (const { key, modified } of (await listObjects(store, AUDIT_ROOT)).reverse()) {
    const [, writer, number] = /^([a-z0-9][a-z0-9_-]{0,62})\/(\d{12})\.json$/.exec(key.slice(AUDIT_ROOT.length)) ?? []
    if (writer === undefined) continue
    // Copying a repository can change modification times, which must not reorder a chain.
    const successor = keys.at(-1)
    const storedAt = Math.min(modified.getTime(), successor?.writer === writer ? successor.storedAt : Number.POSITIVE_INFINITY)
    keys.push({ writer, number: Number(number), storedAt })
  }
  return keys
}

/** A checked audit record. `record` is absent if the record is invalid. If both fields are set, the chain is broken before the record. */
export type AuditEntry = AuditKey & Pick<AuditLink, 'record' | 'problem'>

/** Reads an audit record, and checks its signature and its link to the previous record. */
export async function readAuditEntry(context: CatalogReadContext, key: AuditKey): Promise<AuditEntry> {
  const { writer, number } = key
  const { record, problem } = await readLink(context, writer, number)
  if (!record || number === 1) return { ...key, record, problem }
  const previous = await readObject(context.store, numberedKey(auditLogPrefix(writer), number - 1)).catch(ignoreErrorCodes('NOT_FOUND'))
  if (!previous) return { ...key, record, problem: `record ${number - 1} is missing` }
  return { ...key, record, problem: record.previous === blake3Hex(previous) ? undefined : `it is not chained to record ${number - 1}` }
}

async function readLink({ store, verifier }: CatalogReadContext, writer: string, number: number): Promise<AuditLink> {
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

async function compareHeads(heads: CatalogReadContext, writer: string, links: AuditLink[]): Promise<ChainProblem[]> {
  const prefix = auditHeadsPrefix(writer)
  const digests = new Map(links.map(({ number, digest }) => [number, digest]))
  const problems: ChainProblem[] = []
  for (const number of await listKeyNumbers(heads.store, prefix)) {
    const { record: head } = await readRecord(heads, auditHeadSchema, numberedKey(prefix, number))
    const key = numberedKey(auditLogPrefix(writer), head.number)
    const digest = digests.get(head.number)
    if (digest === undefined) problems.push({ key, problem: `it is missing, although the audit log head of ${head.at} lists it` })
    else if (digest !== head.digest) problems.push({ key, problem: `its digest differs from the audit log head of ${head.at}` })
  }
  return problems
}

function hasSameContent(record: AuditRecord, audit: NewAuditRecord): boolean {
  const serializeContent = ({ workflow, workflowId, runId, outcome, report }: NewAuditRecord) =>
    canonicalBytes(JSON.parse(JSON.stringify({ workflow, workflowId, runId, outcome, report })))
  return serializeContent(record).equals(serializeContent(audit))
}
