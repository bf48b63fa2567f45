/**
 * The state of the `expectedRecords` workflow, which remembers outside a repository which records that repository must
 * have.
 */
import { formatShortList } from '../core/format.ts'
import type { Warning } from '../core/warnings.ts'

/**
 * The workflow type. Its workflow IDs are `expectedRecords/<repository ID>/<scope>`, where the scope is a source or one
 * of the two below.
 */
export const EXPECTED_RECORDS = 'expectedRecords'
/** The scope of the audit log. No source can have this name. */
export const AUDIT_SCOPE = '_audit'
/** The scope of the recovery sets, with keys such as `<id>.json`. No source can have this name. */
export const SETS_SCOPE = 'sets'
/**
 * The limit of keys in one scope, which keeps the state below Temporal's payload limit of 2 MB. The oldest keys are
 * dropped.
 */
export const MAX_EXPECTED_RECORDS = 20_000

/**
 * For a source, maps keys such as `<id>/manifest.json` to `1`. For the audit log, maps each writer to
 * `<number> <digest>` of its newest record, with a number of twelve digits.
 */
export type ExpectedRecords = Record<string, string>

/**
 * Applies a change in place. An empty value removes a key. Otherwise the greater value wins, so a late signal cannot
 * shorten a chain.
 */
export function applyChange(records: ExpectedRecords, change: ExpectedRecords = {}): void {
  for (const [key, value] of Object.entries(change))
    if (!value) delete records[key]
    else if (padHeadNumber(value) > padHeadNumber(records[key] ?? '')) records[key] = padHeadNumber(value)
}

/**
 * Pads the number in the head of an audit chain, so that heads compare as text. Signals and earlier states have it
 * without padding.
 */
const padHeadNumber = (value: string): string => value.replace(/^\d+(?= )/, (number) => number.padStart(12, '0'))

/** Records of one repository that are gone or invalid without a signed deletion. */
export interface MissingRecords {
  repository: string
  /** A source, `sets` for recovery sets, or `_audit` for the audit log. */
  scope: string
  /** Sorted keys, such as `<id>/manifest.json`, or `<writer>/<number>.json` in the audit log. */
  keys: string[]
  /** True if the repository has an older version of one of its missing records, as `repository undelete` needs. */
  canUndelete?: boolean
  /** True if the repository has lost only its oldest records. See {@link LIFECYCLE_HINT}. */
  isOldestFirst?: boolean
}

/** The likely cause of a loss with `isOldestFirst`, as sentences without a final period. */
export const LIFECYCLE_HINT =
  'Only the oldest records are missing, so a lifecycle rule or a cleanup job may be deleting objects by age. Exclude the repository from it, or the loss will continue'

/** Returns the keys of missing records with their scope, such as `orders/<id>/manifest.json`. */
export const listMissingKeys = (missing: readonly MissingRecords[]): string[] =>
  missing.flatMap(({ scope, keys }) => keys.map((key) => `${scope}/${key}`))

/** Returns the command that makes the hidden objects of a repository current again. */
export const formatUndeleteCommand = (repository: string): string => `holdfast repository undelete ${repository}`

/**
 * Returns the warning for a restore of `latest` that chose `id`, although records of the same or a later recovery point
 * are missing.
 */
export const describeMissingRecords = (
  repository: string,
  id: string,
  keys: string[],
  canUndelete: boolean,
): Warning => ({
  id: 'repository-unreadable',
  message: `${id} may not be the right recovery point, because later records are invalid or missing from ${repository}: ${formatShortList(keys)}${canUndelete ? `. To recover them: ${formatUndeleteCommand(repository)}` : ''}`,
})
