/** Finds out how a repository may have lost its records, and whether older versions of them exist. */
import { AUDIT_SCOPE, type MissingRecords, SETS_SCOPE } from '../../contract/expected-records.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import type { Store } from '../stores/store.ts'
import { hasHiddenVersion } from '../stores/versions.ts'
import {
  auditLogPrefix,
  isCatalogKey,
  listMissingObjectKeys,
  parsePointKey,
  pointPrefix,
  SETS_PREFIX,
  sourcePrefix,
} from './layout.ts'
import type { CatalogContext } from './signed-records.ts'

/**
 * Sets `canUndelete` and `isOldestFirst` on the missing records of one repository. All entries get the same values.
 * Sends no request if nothing is missing.
 */
export async function diagnoseLoss(
  { store }: CatalogContext,
  missing: readonly MissingRecords[],
): Promise<MissingRecords[]> {
  // The keys of one source, of one audit chain, and of the recovery sets each sort by age.
  const newestLost = new Map<string, string>()
  for (const records of missing)
    for (const [at, key] of listMissingObjectKeys([records]).entries())
      newestLost.set(getSeriesPrefix(records.scope, records.keys[at] ?? ''), key)
  const series = await mapConcurrently([...newestLost], async ([prefix, lost]) => ({
    lost,
    oldest: await findOldestKey(store, prefix),
  }))

  // An emptied repository shows no pattern.
  const isOldestFirst =
    series.some(({ oldest }) => oldest !== undefined) && series.every(({ lost, oldest }) => !oldest || lost < oldest)

  // Older versions expire too, so the newest lost record of each series is the most likely to have one.
  const canUndelete = await hasHiddenVersion(store, [...newestLost.values()])
  return missing.map((records) => ({ ...records, canUndelete, isOldestFirst }))
}

function getSeriesPrefix(scope: string, key: string): string {
  if (scope === AUDIT_SCOPE) return auditLogPrefix(key.split('/')[0] ?? '')
  return scope === SETS_SCOPE ? SETS_PREFIX : sourcePrefix(scope)
}

/** Returns the key of the first record below a prefix. For a source, returns the prefix of its first recovery point. */
async function findOldestKey(store: Store, prefix: string): Promise<string | undefined> {
  for await (const { key } of store.list(prefix)) {
    const point = parsePointKey(key)
    if (point?.kind === 'manifest') return pointPrefix(point.source, point.id)
    if (!point && isCatalogKey(key) && key.endsWith('.json')) return key
  }
  return undefined
}
