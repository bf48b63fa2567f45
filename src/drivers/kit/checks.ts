/** Builds the checks of a preflight and of a verification. */
import { errors, messageOf } from '../../core/errors.ts'
import type { Manifest, VerificationCheck } from '../../core/records.ts'
import type { SourcePreflightCheck } from '../job.ts'

const preflightCheck =
  (severity: Pick<SourcePreflightCheck, 'required' | 'report'>) =>
  (name: string, ok: boolean, detail: string, next?: string): SourcePreflightCheck => ({ name, ok, detail, next, ...severity })

/** Creates a preflight check whose failure refuses the backup. `detail` is the observed state, and `next` says how to fix a failure. */
export const requiredCheck = preflightCheck({ required: true })
/** Creates a preflight check whose failure degrades the backup with a warning. */
export const warningCheck = preflightCheck({ required: false })
/** Creates a preflight check whose failure is advice on the setup, and does not degrade the backup. */
export const adviceCheck = preflightCheck({ required: false, report: 'note' })

/** Creates a verification check that passes if both values are equal as text. */
export function equalCheck(name: string, expected: string | number, actual: string | number): VerificationCheck {
  return { name, ok: String(expected) === String(actual), expected: String(expected), actual: String(actual) }
}

/** Like `equalCheck`, but reads the actual value. An error fails the check with its message, unless the job was cancelled. */
export async function runCheck(
  { signal }: { signal: AbortSignal },
  name: string,
  expected: string | number,
  read: () => Promise<string | number> | string | number,
): Promise<VerificationCheck> {
  try {
    return equalCheck(name, expected, await read())
  } catch (error) {
    if (signal.aborted) throw error
    return { name, ok: false, expected: String(expected), actual: messageOf(error) }
  }
}

/**
 * Checks the verification of staged data.
 *
 * @param next - Replaces the default advice.
 * @throws VERIFY_FAILED with the first five failures if any check failed.
 */
export function requireChecksPassed({ source, id }: Manifest, checks: readonly VerificationCheck[], next?: string): void {
  const failures = checks.filter(({ ok }) => !ok).map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)
  if (failures.length === 0) return
  const message = `the restored data differs from the manifest: ${failures.slice(0, 5).join('; ')}`
  throw errors.verifyFailed(message, { object: `${source}/${id}`, next })
}
