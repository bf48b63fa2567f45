/** Recognizes the records that a newer version of Holdfast wrote, and that this version cannot read. */
import { errors, type HoldfastError } from '../../core/errors.ts'
import { formatShortList } from '../../core/format.ts'
import { KNOWN_FEATURES, KNOWN_DRIVERS } from '../../core/records/record-features.ts'
import { VERSION } from '../../core/version.ts'
import { parsePointKey } from './layout.ts'
import type { Warning } from '../../core/warnings.ts'
import { compareKeys } from '../stores/store.ts'

/**
 * The records that stop an old primary or control plane. They must take effect in every version, so their features are
 * ignored.
 */
const ALWAYS_READ_TYPES: readonly unknown[] = ['promotion', 'takeover']

/**
 * Describes the format, the driver or the features of a record that this version does not know. Returns undefined if it
 * knows all.
 */
export function describeUnknownFeatures({
  format,
  type,
  driver,
  features,
}: Record<string, unknown>): string | undefined {
  if (format !== 'holdfast/v1') return `it has the format ${JSON.stringify(format)}`
  if (type === 'manifest' && !KNOWN_DRIVERS.some((known) => known === driver))
    return `it needs the driver ${JSON.stringify(driver)}`
  const unknown = Array.isArray(features) ? features.filter((feature) => !KNOWN_FEATURES.includes(feature)) : []
  if (unknown.length === 0 || ALWAYS_READ_TYPES.includes(type)) return undefined
  return `it needs the ${unknown.length > 1 ? 'features' : 'feature'} ${formatShortList(unknown.map((feature) => JSON.stringify(feature)))}`
}

/**
 * Creates the UPGRADE_REQUIRED error for a record with a valid signature. `reason` is a clause, such as
 * `it needs the feature "x"`.
 */
export function newerRecordError(
  key: string,
  { holdfastVersion }: Record<string, unknown>,
  reason: string,
): HoldfastError {
  const writer =
    typeof holdfastVersion === 'string' && holdfastVersion !== VERSION
      ? `version ${holdfastVersion}`
      : 'a newer version'
  return errors.upgradeRequired(`Cannot read ${key} with Holdfast ${VERSION}, because ${writer} wrote it: ${reason}`, {
    object: key,
  })
}

/**
 * Checks the choice of a recovery point against the manifests that this version cannot read.
 *
 * @param problems - The problems of the source's listing.
 * @param id - The chosen recovery point, or undefined if the listing has none.
 * @returns A warning if a later recovery point needs a newer version.
 * @throws UPGRADE_REQUIRED if all recovery points do.
 */
export function checkNewerPoints(
  problems: readonly { key: string; code: string; message: string }[],
  id: string | undefined,
): Warning[] {
  const newer = problems.filter(
    ({ key, code }) => code === 'UPGRADE_REQUIRED' && parsePointKey(key)?.kind === 'manifest',
  )
  const newest = newer
    .filter(({ key }) => (parsePointKey(key)?.id ?? '') > (id ?? ''))
    .sort((a, b) => compareKeys(b.key, a.key))[0]
  if (!newest) return []
  if (id === undefined) throw errors.upgradeRequired(newest.message, { object: newest.key })
  return [
    {
      id: 'repository-unreadable',
      message: `${id} is not the newest recovery point. To use later ones, upgrade Holdfast. ${newest.message}`,
    },
  ]
}
