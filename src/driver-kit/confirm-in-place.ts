/**
 * Checks the confirmation of a restore in place. The operator must repeat the fingerprint of the live target before the
 * target is replaced.
 */
import { formatRestoreCommand } from '../contract/restore-request.ts'
import { formatTimeSpan } from '../core/format.ts'
import { errors, type HoldfastError } from '../core/errors.ts'
import type { Manifest } from '../core/records/schemas.ts'
import type { LiveTarget, RestoreDiff } from './driver.ts'

/** Formats what the operator should check before confirming, with the effects of the restore in parentheses. */
export const formatCondition = ({ condition, routineEffects = [], effects = [] }: LiveTarget): string =>
  routineEffects.length + effects.length > 0
    ? `${condition} (${[...routineEffects, ...effects].join('; ')})`
    : condition

/**
 * Builds the CONFIRM_MISMATCH error for a restore in place whose confirmation is missing or wrong. The error suggests a
 * minimal command line with the correct `--confirm` value. The restore workflow replaces it with the command that shows
 * a preview.
 */
function confirmMismatch({ source, id, createdAt }: Manifest, confirm: string, target: LiveTarget): HoldfastError {
  const { fingerprint, name } = target
  const reason = confirm
    ? `The confirmation ${confirm} is wrong`
    : 'Nothing was changed yet. This restore in place needs a confirmation'
  const age = `The recovery point ${id} is ${formatTimeSpan(createdAt)} old`
  return errors.confirmMismatch(`${reason}: ${name} has the fingerprint ${fingerprint}. ${age}`, {
    object: fingerprint,
    next: `if ${formatCondition(target)}: ${formatRestoreCommand({ source, recoveryPoint: id, inPlace: true, confirm: fingerprint })}`,
    details: { fingerprint },
  })
}

/**
 * Checks the operator's confirmation.
 *
 * @throws CONFIRM_MISMATCH if `confirm` is not the expected fingerprint.
 */
export function requireConfirmed(manifest: Manifest, confirm: string, target: LiveTarget): void {
  if (confirm !== target.fingerprint) throw confirmMismatch(manifest, confirm, target)
}

const MAX_LISTED_CHANGES = 20

/** Adds one compared item to the totals of a restore preview. The first 20 changed items are also listed by name. */
export function recordChange(
  diff: RestoreDiff,
  change: 'added' | 'changed' | 'removed' | 'same',
  name: string,
  reason?: string,
): void {
  diff[change] += 1
  if (change !== 'same' && diff.changes.length < MAX_LISTED_CHANGES) diff.changes.push({ change, name, reason })
}

const SIGNS = { added: '+', changed: '~', removed: '-' } as const

/** Formats the changes that a restore in place would make, one line each, prefixed with `+`, `~` or `-`. */
export const formatChangeLines = ({ changes }: RestoreDiff): string[] =>
  changes.map(({ change, name, reason }) => `${SIGNS[change]} ${name}${reason === undefined ? '' : `  (${reason})`}`)

/**
 * Refuses to overwrite live data that the source's current settings exclude. Neither the confirmation nor the safety
 * backup covers it.
 *
 * @param overwritten - The names of the existing streams or collections that the restore would replace.
 * @param selected - The names that a backup includes.
 * @throws SOURCE_UNFIT
 */
export function requireInSafetyBackup(
  overwritten: readonly string[],
  selected: readonly string[],
  setting: string,
): void {
  const excluded = overwritten.filter((name) => !selected.includes(name))
  if (excluded.length === 0) return
  throw errors.sourceUnfit(
    `Cannot replace ${excluded.join(', ')}: excluded by the setting ${setting}, so the safety backup lacks the data`,
    {
      object: excluded[0],
      next: `change ${setting} of the source to include the data, or choose only the other parts with --part`,
    },
  )
}
