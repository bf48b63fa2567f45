/**
 * Writes and reads the audit log, in which each writer has its own numbered chain of signed records. Each record
 * contains the digest of its predecessor, which reveals edits and gaps.
 */
import { hostname } from 'node:os'
import { AUDIT_SCOPE } from '../../contract/expected-records.ts'
import { REPORTED_WORKFLOWS } from '../../contract/run-trace.ts'
import { errors, HoldfastError, ignoreErrorCodes } from '../../core/errors.ts'
import { type AuditRecord, auditRecordSchema } from '../../core/records/audit-record.ts'
import { readObject, type StoreReader } from '../stores/store.ts'
import { canonicalBytes, blake3Hex } from './signing.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { AUDIT_INDEX_ROOT, auditLogPrefix, auditRecordKey, listAuditNumbers, listOwnObjects } from './layout.ts'
import type { AuditLink, CachingContext } from './memory-cache.ts'
import { parseSignedRecord, signRecord, type CatalogReadContext, needsUpgrade } from './signed-records.ts'

/**
 * The fields of an audit record that the caller supplies. Appending adds the sequence number, previous digest and
 * signature.
 */
export type NewAuditRecord = Pick<
  AuditRecord,
  'at' | 'workflow' | 'subject' | 'workflowId' | 'runId' | 'outcome' | 'report'
>

const formatChainSuffix = (repositoryId = ''): string => `_${repositoryId.slice(0, 8).toLowerCase()}`

/**
 * Returns the name of the chain that this machine appends to in the repository with this ID, which is the home of that
 * chain.
 */
export const getLocalAuditWriter = (repositoryId: string | undefined): string =>
  hostname()
    .toLowerCase()
    .replace(/[^a-z0-9-]/g, '-')
    .slice(0, 54) + formatChainSuffix(repositoryId)

/**
 * Returns true if the repository with this ID assigns the numbers of a chain. All other repositories only have copies.
 */
export const isHomeOfChain = (repositoryId: string | undefined, writer: string): boolean =>
  writer.endsWith(formatChainSuffix(repositoryId))

/** The catalog of another repository, which may have a copy of a chain. */
type ChainCopyReader = { readAuditTail(writer: string, reached?: number): Promise<AuditLink[]> }

/**
 * The number of recent audit records that are searched for a duplicate before an append, so that a retry adds no second
 * record.
 */
const DEDUPLICATION_WINDOW = 8
/**
 * How far back a retry searches for the record of an earlier attempt. Longer than the two minutes for which a run
 * retries.
 */
const RETRY_WINDOW_MS = 180_000
/** More records than a writer appends within that time. */
const MAX_RETRY_RECORDS = 5_000
const MAX_CONFLICTS = 50

/**
 * Appends a record to the audit log and returns its sequence number. Idempotent: if an identical recent record exists,
 * its number is returned instead.
 *
 * With a cache, an append is one request. If the cached end of the chain is outdated, the write conflicts and the newer
 * records are read.
 *
 * @param isRetry - True if an earlier attempt may have stored the record. Many other runs may have appended theirs
 *   since then.
 * @param copies - If one of them has newer records, the chain continues after those, so that a repository that lost
 *   data reuses no number.
 */
export async function appendAuditRecord(
  context: CachingContext,
  writer: string,
  audit: NewAuditRecord,
  isRetry = false,
  copies: readonly ChainCopyReader[] = [],
): Promise<number> {
  const append = () => appendToChain(context, writer, audit, copies)
  const stored = isRetry ? await findRecentRecord(context, writer, audit) : undefined
  const number = stored ?? (await (context.cache?.auditLock.run(append) ?? append()))
  await addToIndex(context, { ...audit, writer, number })
  return number
}

async function addToIndex(
  { store }: CachingContext,
  { workflow, writer, number, runId }: Omit<IndexedAuditKey, 'storedAt'>,
) {
  if (REPORTED_WORKFLOWS.includes(workflow))
    await store.put(`${AUDIT_INDEX_ROOT}${workflow}/${writer}/${number}.${runId}`, Buffer.from('\n'), {
      ifAbsent: true,
    })
}

/**
 * Copies a record from the store of another repository. Idempotent. Returns false, and copies nothing, if the record is
 * invalid there.
 */
export async function copyAuditRecord(
  context: CachingContext,
  from: StoreReader,
  writer: string,
  number: number,
): Promise<boolean> {
  const bytes = await readObject(from, auditRecordKey(writer, number))
  const { key, record } = parseLink(context, writer, number, bytes)
  if (!record) return false
  // The record is written last, because only a missing record causes another attempt.
  await addToIndex(context, record)
  await context.store.put(key, bytes, { ifAbsent: true })
  return true
}

/**
 * Reads the newest records of a chain, oldest first. `reached` is a number that the chain has reached, which shortens
 * the listing.
 */
export async function readAuditTail(context: CatalogReadContext, writer: string, reached = 0): Promise<AuditLink[]> {
  const numbers = await listAuditNumbers(context.store, writer, reached - DEDUPLICATION_WINDOW)
  return mapConcurrently(numbers.slice(-DEDUPLICATION_WINDOW), (number) => readLink(context, writer, number))
}

const isInRetryWindow = ({ record }: AuditLink, { at }: NewAuditRecord): boolean =>
  record !== undefined && Date.parse(at) - Date.parse(record.at) < RETRY_WINDOW_MS

/** Returns the number of an identical record within the retry window, if any. */
async function findRecentRecord(
  context: CachingContext,
  writer: string,
  audit: NewAuditRecord,
): Promise<number | undefined> {
  const numbers = await listAuditNumbers(
    context.store,
    writer,
    (await readWitnessedHead(context, writer)).number - MAX_RETRY_RECORDS,
  )
  while (numbers.length > 0) {
    const links = await mapConcurrently(numbers.splice(-DEDUPLICATION_WINDOW), (number) =>
      readLink(context, writer, number),
    )
    const duplicate = links.find(({ record }) => record && hasSameContent(record, audit))
    if (duplicate) return duplicate.number
    if (!links.some((link) => isInRetryWindow(link, audit))) break
  }
  return undefined
}

/** Returns the newest record of a chain that the witness knows of. Its number is 0 if there is none. */
async function readWitnessedHead({ witness }: CachingContext, writer: string): Promise<AuditLink> {
  const [last = '0', digest = ''] = (await witness?.read(AUDIT_SCOPE))?.[writer]?.split(' ') ?? []
  return { key: auditRecordKey(writer, Number(last)), number: Number(last), digest }
}

async function appendToChain(
  context: CachingContext,
  writer: string,
  audit: NewAuditRecord,
  copies: readonly ChainCopyReader[],
) {
  // A damaged record must not block new ones. The chain continues after it, and `verifyAuditLog` reports the damage.
  const readTail = async () => {
    const head = await readWitnessedHead(context, writer)
    const readCopy = (copy: ChainCopyReader) => copy.readAuditTail(writer, head.number).catch(() => [])
    const [own, ...others] = await Promise.all([readAuditTail(context, writer, head.number), ...copies.map(readCopy)])
    const found = others.reduce(
      (newest, other) => ((other.at(-1)?.record?.number ?? 0) > (newest.at(-1)?.number ?? 0) ? other : newest),
      own,
    )
    // Reusing the numbers of hidden records would erase the evidence, and prevent their recovery.
    return head.number > (found.at(-1)?.number ?? 0) ? [...found, head] : found
  }
  let tail = context.cache?.auditTails.get(writer) ?? (await readTail())
  for (let conflicts = 0; conflicts < MAX_CONFLICTS; conflicts++) {
    const duplicate = tail.find(({ record }) => record && hasSameContent(record, audit))
    if (duplicate) return duplicate.number
    const number = (tail.at(-1)?.number ?? 0) + 1
    const key = auditRecordKey(writer, number)
    const record = {
      format: 'holdfast/v1',
      type: 'audit',
      writer,
      number,
      previous: tail.at(-1)?.digest,
      ...audit,
    } as const
    const { bytes, digest, signed } = signRecord(context, auditRecordSchema, record)
    if ((await context.store.put(key, bytes, { ifAbsent: true })) === 'created') {
      const kept = tail.filter((link) => link.number > number - DEDUPLICATION_WINDOW || isInRetryWindow(link, audit))
      context.cache?.auditTails.set(writer, [...kept, { key, number, digest, record: signed }])
      return number
    }
    // Reading the next record is cheaper than listing the whole chain, unless the chain is far ahead.
    tail = conflicts < DEDUPLICATION_WINDOW ? [...tail, await readLink(context, writer, number)] : await readTail()
  }
  throw errors.storeConflict(
    `Cannot write the audit record: ${MAX_CONFLICTS} write conflicts with other runs of ${writer}`,
    {
      object: auditLogPrefix(writer),
      retryable: true,
      next: 'start it again',
    },
  )
}

/** The position of a record in the audit log. */
export interface AuditKey {
  writer: string
  number: number
  /**
   * The time at which the record was stored, in epoch milliseconds. Within a chain, it never decreases as the number
   * grows.
   */
  storedAt: number
}

/**
 * The position of an audit record, and the repositories that have it. The repository that stored it first is listed
 * first.
 */
export type Located<Key extends AuditKey = AuditKey> = Key & { repositories: string[] }

/**
 * Merges the listings of several repositories into one key per record, newest first. `storedAt` is the time of the
 * earliest copy.
 */
export function mergeAuditKeys<Key extends AuditKey & { runId?: string }>(
  listings: (readonly [string, Key[]])[],
): Located<Key>[] {
  const all = listings.flatMap(([repository, keys]) => keys.map((key) => ({ key, repository })))
  const merged = new Map<string, Located<Key>>()
  for (const { key, repository } of all.sort((a, b) => a.key.storedAt - b.key.storedAt)) {
    const id = `${key.writer}/${key.number}/${key.runId}`
    const located = merged.get(id) ?? { ...key, repositories: [] as string[] }
    located.repositories.push(repository)
    merged.set(id, located)
  }
  return [...merged.values()].sort((a, b) => b.storedAt - a.storedAt || b.number - a.number)
}

/** An entry of the audit log's index. The index is not signed, so only the record itself is evidence. */
export type IndexedAuditKey = AuditKey & Pick<AuditRecord, 'workflow' | 'runId'>

/** Lists the records of one or all of the {@link REPORTED_WORKFLOWS} without reading them, in no particular order. */
export async function listIndexedAuditKeys({ store }: CatalogReadContext, only?: string): Promise<IndexedAuditKey[]> {
  const objects = await listOwnObjects(store, only ? `${AUDIT_INDEX_ROOT}${only}/` : AUDIT_INDEX_ROOT)
  return objects.flatMap(({ key, modified }) => {
    const [, workflow, writer, number, runId] =
      /^(\w+)\/([a-z0-9][\w-]{0,62})\/(\d+)\.(.+)$/.exec(key.slice(AUDIT_INDEX_ROOT.length)) ?? []
    return workflow && writer && runId
      ? { workflow, writer, number: Number(number), runId, storedAt: modified.getTime() }
      : []
  })
}

/**
 * A checked audit record. `record` is absent if the record is invalid. If both fields are set, the chain is broken
 * before the record.
 */
export type AuditEntry = AuditKey & Pick<AuditLink, 'record' | 'problem' | 'needsUpgrade'>

/** Reads an audit record, and checks its signature and its link to the previous record. */
export async function readAuditEntry(context: CatalogReadContext, key: AuditKey): Promise<AuditEntry> {
  const { writer, number } = key
  const link = await readLink(context, writer, number).catch(ignoreErrorCodes('NOT_FOUND'))
  if (!link) return { ...key, problem: 'it is missing' }
  const { record, problem } = link
  if (link.needsUpgrade) return { ...key, problem, needsUpgrade: true }
  if (!record || number === 1) return { ...key, record, problem }
  const previous = await readObject(context.store, auditRecordKey(writer, number - 1)).catch(
    ignoreErrorCodes('NOT_FOUND'),
  )
  if (!previous) return { ...key, record, problem: `record ${number - 1} is missing` }
  return {
    ...key,
    record,
    problem: record.previous === blake3Hex(previous) ? undefined : `it is not chained to record ${number - 1}`,
  }
}

/** Reads an audit record and checks its signature, but not its link to the previous record. */
export async function readLink(context: CatalogReadContext, writer: string, number: number): Promise<AuditLink> {
  return parseLink(context, writer, number, await readObject(context.store, auditRecordKey(writer, number)))
}

function parseLink({ verifier }: CatalogReadContext, writer: string, number: number, bytes: Buffer): AuditLink {
  const key = auditRecordKey(writer, number)
  const link = { key, number, digest: blake3Hex(bytes) }
  try {
    const { record } = parseSignedRecord(verifier, auditRecordSchema, key, bytes)
    if (record.writer === writer && record.number === number) return { ...link, record }
    return { ...link, problem: `it is record ${record.number} of ${record.writer}` }
  } catch (error) {
    if (error instanceof HoldfastError)
      return { ...link, problem: error.message, ...(needsUpgrade(error) && { needsUpgrade: true }) }
    throw error
  }
}

function hasSameContent(record: AuditRecord, audit: NewAuditRecord): boolean {
  const serializeContent = ({ workflow, workflowId, runId, outcome, report }: NewAuditRecord) =>
    canonicalBytes(JSON.parse(JSON.stringify({ workflow, workflowId, runId, outcome, report })))
  return record.runId === audit.runId && serializeContent(record).equals(serializeContent(audit))
}
