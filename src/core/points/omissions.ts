/** Records and formats omissions: data of a source that a backup does not contain, with the reason. */
import { printable } from '../format.ts'
import type { Manifest, Omission } from '../records/schemas.ts'
import type { Warning } from '../warnings.ts'

/**
 * Limits on how many reasons and names of omitted items are recorded, which keep manifests and workflow histories
 * small. Counts remain exact.
 */
const MAX_REASONS = 20
const MAX_NAMES = 20

/** The reason why items were left out of a backup, and how to include them. */
export type OmissionReason = Pick<Omission, 'id' | 'cause' | 'reason' | 'next'>

/** Collects the items of a source that one backup leaves out, grouped by reason. */
export interface OmissionCollector {
  /**
   * Records that the backup does not contain the named items. Calls with the same reason are merged.
   *
   * @param count - The number of items, if the caller has not kept every name. With 0, nothing is recorded.
   */
  add(reason: OmissionReason, names: readonly string[], count?: number): void
  /**
   * Returns the recorded omissions for the result of the backup. Omissions that mark the run as degraded come first.
   */
  list(): Omission[]
}

/** Creates a collector for the items that a backup leaves out. Use a new collector for each attempt. */
export function createOmissions(): OmissionCollector {
  const groups = new Map<string, Omission>()
  return {
    add(given, names, count = names.length) {
      if (count === 0) return
      const fits = groups.size < MAX_REASONS || groups.has(toGroupKey(given))
      const { id, cause, reason, next }: OmissionReason = fits
        ? given
        : { id: 'other', cause: given.cause, reason: 'other reasons' }
      const key = toGroupKey({ cause, reason })
      const group = groups.get(key) ?? { id, cause, reason: printable(reason), next, count: 0, names: [] }
      groups.set(key, group)
      group.count += count
      group.names.push(...names.slice(0, MAX_NAMES - group.names.length).map(printable))
    },
    list: () => [...groups.values()].sort((a, b) => Number(isDegrading(b)) - Number(isDegrading(a))),
  }
}

const toGroupKey = ({ cause, reason }: Pick<Omission, 'cause' | 'reason'>): string => `${cause} ${reason}`

/**
 * Returns the omission reason for items that the configuration excludes from a backup. `setting` is the name of the
 * setting in holdfast.yaml.
 */
export const excludedBy = (setting: string): OmissionReason => ({
  id: 'excluded',
  cause: 'configured',
  reason: `excluded by the setting ${setting}`,
})

/** The omission reason for items that were deleted while the backup ran. */
export const VANISHED: OmissionReason = { id: 'vanished', cause: 'vanished', reason: 'deleted during the backup' }

/**
 * Returns true if the user would expect the omitted items to be in the backup. Such an omission marks the run as
 * degraded (exit code 3).
 */
export const isDegrading = ({ cause }: Pick<Omission, 'cause'>): boolean =>
  cause !== 'configured' && cause !== 'unsupported'

/** Formats the names of the items that a backup left out, like `a.key, b.key and 3 more`. */
export function omittedNames({ names, count }: Omission): string {
  if (names.length === 0) return count === 1 ? '1 item' : `${count} items`
  return `${names.join(', ')}${count > names.length ? ` and ${count - names.length} more` : ''}`
}

function describeOmission(omission: Omission): string {
  const { reason, next } = omission
  return `left out (${reason}): ${omittedNames(omission)}${next ? `. ${next}` : ''}`
}

/** Returns one line per omission, like `left out (deleted during the backup): a.log`. */
export const omissionLines = (omissions: readonly Omission[] = []): string[] =>
  omissions.map((omission) => `${isDegrading(omission) ? 'warning: ' : ''}${describeOmission(omission)}`)

/**
 * Returns a warning for each group of items that a backup left out unexpectedly. Use it for results that have no field
 * for omissions.
 */
export const omissionWarnings = (omissions: readonly Omission[] = []): Warning[] =>
  omissions.filter(isDegrading).map((omission) => ({ id: 'left-out', message: describeOmission(omission) }))

/** Returns the unlogged tables that are empty in a dump because it was recovered from WAL, if there are any. */
export const findEmptiedTables = ({ kind, omissions }: Manifest): Omission | undefined =>
  kind === 'recovered' ? omissions?.find(({ id }) => id === 'unlogged-rows') : undefined
