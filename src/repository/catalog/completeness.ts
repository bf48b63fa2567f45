/**
 * Finds records that are gone without a signed deletion. A witness outside the repository learns of each record after
 * it was written, and a deletion is signed before it begins. A check that reads the witness first and the repository
 * second is therefore free of races.
 *
 * Keys in this module are relative to their scope: `<id>/manifest.json` for a source, and
 * `<writer>/<folder>/<number>.json` for the audit log.
 */
import { z } from 'zod'
import { AUDIT_SCOPE, type ExpectedRecords, SETS_SCOPE } from '../../contract/expected-records.ts'
import { errors } from '../../core/errors.ts'
import { formatShortList } from '../../core/format.ts'
import { defineRecord } from '../../core/records/schemas.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import type { Store } from '../stores/store.ts'
import { isHomeOfChain } from './audit-log.ts'
import {
  AUDIT_ROOT,
  auditLogPrefix,
  auditRecordKey,
  DELETIONS_ROOT,
  isWitnessed,
  listAuditNumbers,
  listOwnObjects,
  parseAuditKey,
  parsePointKey,
  SETS_PREFIX,
  sourcePrefix,
} from './layout.ts'
import { listCatalog, type CatalogListing } from './list.ts'
import type { CachingContext } from './memory-cache.ts'
import { findValidRecord, needsUpgrade, signRecord } from './signed-records.ts'
import { blake3Hex } from './signing.ts'

const deletionSchema = defineRecord('deletion', {
  repositoryId: z.string(),
  scope: z.string(),
  keys: z.array(z.string()),
})

/**
 * The number of records at the end of a chain that one listing request covers. `audit verify` checks the older ones.
 */
const AUDIT_WINDOW = 1000

/** Up to this number of recovery points, their deletions are listed one by one. The deletions of a source only grow. */
const MAX_LISTED_OWNERS = 100

/** Returns the recovery point ID or the audit writer of a relative key. */
const getOwner = (key: string): string => key.split('/')[0] ?? ''

/** Wraps a store so that the witness learns of every record that is written or deleted, whichever operation does it. */
export function witnessWrites({ store, witness, repositoryId }: Omit<CachingContext, 'verifier'>): Store {
  if (!witness) return store
  const reportPointRecord = async (key: string, value: string) => {
    const point = parsePointKey(key)
    if (point && isWitnessed(point))
      await witness.change(point.source, { [key.slice(sourcePrefix(point.source).length)]: value })
  }
  return {
    ...store,
    async put(key, body, options) {
      const outcome = await store.put(key, body, options)
      if (outcome === 'exists') return outcome
      const { writer, number } = parseAuditKey(key) ?? {}
      // Copies of a chain can have gaps while they catch up.
      if (writer && isHomeOfChain(repositoryId, writer))
        await witness.change(AUDIT_SCOPE, { [writer]: `${number} ${blake3Hex(body)}` })
      if (key.startsWith(SETS_PREFIX)) await witness.change(SETS_SCOPE, { [key.slice(SETS_PREFIX.length)]: '1' })
      await reportPointRecord(key, '1')
      return outcome
    },
    async delete(key, options) {
      const outcome = await store.delete(key, options)
      if (outcome !== 'locked' && !options?.isBatched) await reportPointRecord(key, '')
      return outcome
    },
  }
}

/**
 * Signs the deletion of records in this repository. Idempotent. Does nothing if the repository has no configured ID.
 *
 * @throws KEY_MISSING if this machine has no signing key.
 */
export async function signDeletion(context: CachingContext, scope: string, allKeys: readonly string[]): Promise<void> {
  const { repositoryId, store } = context
  if (!repositoryId) return
  await mapConcurrently([...Map.groupBy(allKeys, getOwner)], async ([owner, keys]) => {
    const { bytes, digest } = signRecord(context, deletionSchema, {
      format: 'holdfast/v1',
      type: 'deletion',
      repositoryId,
      scope,
      keys,
    })
    // The name depends on the signature, so an attacker without the signing key cannot occupy it in advance.
    await store.put(`${DELETIONS_ROOT}${scope}/${owner}/${digest.slice(0, 32)}.json`, bytes, { ifAbsent: true })
  })
}

/**
 * Returns the keys that no valid deletion record of this repository names. Sends no request if `keys` is empty.
 *
 * @throws UPGRADE_REQUIRED if a deletion record that could name one of them needs a newer version.
 */
export async function omitDeleted(context: CachingContext, scope: string, keys: readonly string[]): Promise<string[]> {
  if (keys.length === 0) return []
  const prefix = `${DELETIONS_ROOT}${scope}/`
  const owners = new Set(keys.map(getOwner))
  const prefixes = owners.size > MAX_LISTED_OWNERS ? [prefix] : [...owners].map((owner) => `${prefix}${owner}/`)
  const listings = await mapConcurrently(prefixes, (below) => listOwnObjects(context.store, below))
  const candidates = listings.flat().filter(({ key }) => owners.has(getOwner(key.slice(prefix.length))))
  const signed = await mapConcurrently(candidates, async ({ key }) => {
    const record = await findValidRecord(context, deletionSchema, key)
    return record && record.repositoryId === context.repositoryId && record.scope === scope ? record.keys : []
  })
  const deleted = new Set(signed.flat())
  return keys.filter((key) => !deleted.has(key))
}

/**
 * Returns the keys of the valid records in the latest listing of a source, sorted, including records written by a newer
 * version. Sends no request.
 */
export function recallRecordKeys({ cache }: CachingContext, source: string): string[] {
  const points = [...(cache?.sources.get(source)?.points.values() ?? [])]
  const keys = points.flatMap(({ entry, keys = [], problems }) =>
    entry || problems.some(needsUpgrade)
      ? keys.filter((key) => !problems.some((problem) => problem.key === key && !needsUpgrade(problem)))
      : [],
  )
  return keys.map((key) => key.slice(sourcePrefix(source).length)).sort()
}

/**
 * Returns the expected keys of a source that match `filter` and are gone without a signed deletion. Empty outside a
 * worker. Sends no request if the latest listing has them all.
 */
export async function findMissingRecords(
  context: CachingContext,
  source: string,
  filter: (key: string) => boolean,
): Promise<string[]> {
  const expected = new Set(Object.keys((await context.witness?.read(source)) ?? {}).filter(filter))
  const listAbsent = () => [...expected.difference(new Set(recallRecordKeys(context, source)))].sort()
  if (listAbsent().length > 0) await listCatalog(context, source)
  return omitDeleted(context, source, listAbsent())
}

/**
 * Checks that Holdfast knows all records of a source. An unknown hold or delta would otherwise make it delete data for
 * good. Call this function after a listing of the source.
 *
 * @param listing - That listing. Needed only if the context has no cache.
 * @throws POINT_PROTECTED if records are missing.
 * @throws UPGRADE_REQUIRED if a record needs a newer version.
 */
export async function requireComplete(
  context: CachingContext,
  source: string,
  listing?: CatalogListing,
): Promise<void> {
  const problems =
    listing?.problems ??
    [...(context.cache?.sources.get(source)?.points.values() ?? [])].flatMap(({ problems }) => problems)
  const newer = problems.find(needsUpgrade)
  if (newer)
    throw errors.upgradeRequired(`No data of ${source} is deleted by this version. ${newer.message}`, {
      object: source,
    })

  const missing = await findMissingRecords(context, source, () => true)
  if (missing.length === 0) return
  const message = `Cannot delete any data of ${source} while records are missing: ${formatShortList(missing)}`
  throw errors.pointProtected(message, { object: source, next: 'holdfast audit verify' })
}

/**
 * Returns the keys of the expected recovery sets that are gone without a signed deletion. Sends no request if none is
 * expected.
 */
export async function findMissingSets(context: CachingContext, expected?: ExpectedRecords): Promise<string[]> {
  const keys = new Set(Object.keys(expected ?? (await context.witness?.read(SETS_SCOPE)) ?? {}))
  if (keys.size > 0)
    for await (const { key } of context.store.list(SETS_PREFIX)) keys.delete(key.slice(SETS_PREFIX.length))
  return omitDeleted(context, SETS_SCOPE, [...keys].sort())
}

/**
 * Returns the keys among the newest records of each chain that are gone without a signed deletion. One request per
 * chain.
 */
export async function findMissingAuditRecords(
  context: CachingContext,
  expectedHeads?: ExpectedRecords,
): Promise<string[]> {
  const { store, cache, witness } = context
  const heads = expectedHeads ?? (await witness?.read(AUDIT_SCOPE)) ?? {}
  const gaps = await mapConcurrently(Object.entries(heads), async ([writer, head]) => {
    const last = Number.parseInt(head, 10)
    const skipped = Math.max(0, last - AUDIT_WINDOW)
    const page = await store.listPage?.(auditLogPrefix(writer), auditRecordKey(writer, skipped))
    const isCovered = page && (page.isLast || page.objects.some(({ key }) => key >= auditRecordKey(writer, last)))
    const listed = new Set(
      isCovered
        ? page.objects.map(({ key }) => parseAuditKey(key)?.number)
        : await listAuditNumbers(store, writer, skipped),
    )
    const expected = Array.from({ length: last - skipped }, (_, at) => skipped + at + 1)
    return expected.flatMap((number) => (listed.has(number) ? [] : auditRecordKey(writer, number)))
  })
  const keys = gaps.flat().map((key) => key.slice(AUDIT_ROOT.length))
  const missing = await omitDeleted(
    context,
    AUDIT_SCOPE,
    keys.filter((key) => !cache?.acceptedAuditGaps.has(key)),
  )
  for (const key of new Set(keys).difference(new Set(missing))) cache?.acceptedAuditGaps.add(key)
  return missing
}
