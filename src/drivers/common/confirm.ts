/** Nothing is replaced before somebody has named it by its fingerprint. */
import { omissionLines } from '../../core/omissions.ts'
import { restoreInPlace } from '../../core/commands.ts'
import { HoldfastError } from '../../core/errors.ts'
import { span } from '../../core/readable.ts'
import type { Manifest } from '../../core/records.ts'

export interface Asked {
  fingerprint: string
  /** What has the fingerprint: `the live server x has`. */
  target: string
  /** What a person confirms with it: `this is the server to restore over`. */
  meaning: string
}

/** The refusal, with the command that confirms; the run prints it anew with what else was chosen. */
export function confirmMismatch(
  { source, id, createdAt }: Manifest,
  confirm: string,
  { fingerprint, target, meaning }: Asked,
): HoldfastError {
  const why = confirm ? `The confirmation ${confirm} is wrong` : 'Nothing was changed yet. This restore in place needs a confirmation'
  const age = `The recovery point ${id} is ${span((Date.now() - Date.parse(createdAt)) / 1000)} old`
  return new HoldfastError('CONFIRM_MISMATCH', `${why}: ${target} the fingerprint ${fingerprint}. ${age}`, {
    object: fingerprint,
    next: `if ${meaning}: ${restoreInPlace({ source, recoveryPoint: id, confirm: fingerprint })}`,
    details: { fingerprint, confirms: { recoveryPoint: id, meaning } },
  })
}

/** Throws CONFIRM_MISMATCH. */
export function requireConfirmed(manifest: Manifest, confirm: string, asked: Asked): void {
  if (confirm !== asked.fingerprint) throw confirmMismatch(manifest, confirm, asked)
}

/** Appends the omissions of the recovery point to a request for confirmation, one per line. Returns any other error unchanged. */
export function withOmissions(error: unknown, { omissions = [] }: Pick<Manifest, 'omissions'>): unknown {
  if (!(error instanceof HoldfastError) || error.code !== 'CONFIRM_MISMATCH' || omissions.length === 0) return error
  const lines = omissionLines(omissions.map(({ next: _, ...omission }) => omission))
  const message = [error.message, 'The backup left out the following, so the restore cannot bring it back:', ...lines].join('\n')
  const { object, next, details } = error
  return new HoldfastError(error.code, message, { ...(object !== undefined && { object }), next, details })
}
