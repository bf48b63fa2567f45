/** The confirmation of a restore in place: the operator must repeat the fingerprint of the live target before it is replaced. */
import { formatDuration } from '../../core/format.ts'
import { errors, HoldfastError } from '../../core/errors.ts'
import { omissionLines } from '../../core/omissions.ts'
import type { Manifest } from '../../core/records.ts'
import { formatInPlaceCommand } from '../../core/shell.ts'
import type { LiveTarget, RestoreDiff } from '../driver.ts'

/**
 * Returns a CONFIRM_MISMATCH error with the command that confirms the restore. The workflow adds the other restore options to that command.
 */
export function confirmMismatch(
  { source, id, createdAt }: Manifest,
  confirm: string,
  { fingerprint, name, meaning }: LiveTarget,
): HoldfastError {
  const why = confirm ? `The confirmation ${confirm} is wrong` : 'Nothing was changed yet. This restore in place needs a confirmation'
  const age = `The recovery point ${id} is ${formatDuration((Date.now() - Date.parse(createdAt)) / 1000)} old`
  return errors.confirmMismatch(`${why}: ${name} has the fingerprint ${fingerprint}. ${age}`, {
    object: fingerprint,
    next: `if ${meaning}: ${formatInPlaceCommand({ source, recoveryPoint: id, confirm: fingerprint })}`,
    details: { fingerprint, confirms: { recoveryPoint: id, meaning } },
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

/** Appends the omissions of the recovery point to a request for confirmation, one per line. Returns any other error unchanged. */
export function withOmissions(error: unknown, { omissions = [] }: Pick<Manifest, 'omissions'>): unknown {
  if (!(error instanceof HoldfastError) || error.code !== 'CONFIRM_MISMATCH' || omissions.length === 0) return error
  const lines = omissionLines(omissions.map(({ next: _, ...omission }) => omission))
  const message = [error.message, 'The backup left out the following, so the restore cannot bring it back:', ...lines].join('\n')
  const { object, next, details } = error
  return new HoldfastError(error.code, message, { ...(object !== undefined && { object }), next, details })
}

const SIGNS = { added: '+', changed: '~', removed: '-' } as const

/** Formats the changes that a restore in place would make, one line each, prefixed with `+`, `~` or `-`. */
export const formatChangeLines = ({ changes }: RestoreDiff): string[] =>
  changes.map(({ change, name, why }) => `${SIGNS[change]} ${name}${why === undefined ? '' : `  (${why})`}`)
