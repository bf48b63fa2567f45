/** Builds the checks of a preflight and of a verification, including the comparison of inventories. */
import { errors, hasErrorCode, messageOf } from '../core/errors.ts'
import type { Inventory, Manifest, VerificationCheck } from '../core/records/schemas.ts'
import type { SourcePreflightCheck } from './job.ts'

const preflightCheck =
  (severity: Pick<SourcePreflightCheck, 'required' | 'report' | 'isAdvice'>) =>
  (name: string, ok: boolean, detail: string, next?: string): SourcePreflightCheck => ({
    name,
    ok,
    detail,
    next,
    ...severity,
  })

/**
 * Creates a preflight check that must pass for the backup to start. `detail` is the observed state, and `next` says how
 * to fix a failure.
 */
export const requiredCheck = preflightCheck({ required: true })
/**
 * Creates an optional preflight check. If it fails, the backup continues with a warning and its run is marked as
 * degraded.
 */
export const warningCheck = preflightCheck({ required: false })
/**
 * Creates an optional preflight check. If it fails, the backup only adds a note, but `holdfast doctor` reports a
 * problem.
 */
export const noteCheck = preflightCheck({ required: false, report: 'note' })
/**
 * Creates a check of a recommended setting. If it fails, the backup adds a note, and `holdfast doctor` still succeeds.
 */
export const adviceCheck = preflightCheck({ required: false, report: 'note', isAdvice: true })

/**
 * Creates a verification check that passes if both values are equal as text. `id` is the stable ID of this kind of
 * check.
 */
export function equalCheck(
  id: string,
  name: string,
  expected: string | number,
  actual: string | number,
): VerificationCheck {
  return { id, name, ok: String(expected) === String(actual), expected: String(expected), actual: String(actual) }
}

/**
 * Creates a verification check that compares the result of `read` with the expected value, as text. If `read` throws,
 * the check fails with the error message, except as {@link rethrowWorkerError} says.
 */
export async function runCheck(
  { signal }: { signal: AbortSignal },
  id: string,
  name: string,
  expected: string | number,
  read: () => Promise<string | number> | string | number,
): Promise<VerificationCheck> {
  try {
    return equalCheck(id, name, expected, await read())
  } catch (error) {
    rethrowWorkerError(error, signal)
    return { id, name, ok: false, expected: String(expected), actual: messageOf(error) }
  }
}

/**
 * Rethrows the error of a check if the job was cancelled, or if the worker lacks a program or memory. That says
 * nothing about the backup, and a failed check would make restores avoid it.
 */
export function rethrowWorkerError(error: unknown, signal: AbortSignal): void {
  if (signal.aborted || hasErrorCode(error, 'TOOL_MISSING', 'MEMORY_SHORT')) throw error
}

/**
 * Returns the message of an INTEGRITY error, to report it as a failed check. Rethrows other errors, including a
 * cancellation.
 */
export function describeCorruption(error: unknown): string {
  if (!hasErrorCode(error, 'INTEGRITY')) throw error
  return error.message
}

/** Describes a failed check in one line. A result that begins with the name of the check is a sentence already. */
export const formatFailedCheck = ({ name, expected, actual }: VerificationCheck): string =>
  String(actual).startsWith(`${name} `) ? String(actual) : `${name}: expected ${expected}, found ${actual}`

/**
 * Throws if any verification check of the staged data has failed.
 *
 * @param next - Replaces the default advice.
 * @throws VERIFY_FAILED with the first five failures if any check failed.
 */
export function requireChecksPassed(
  { source, id }: Manifest,
  checks: readonly VerificationCheck[],
  next?: string,
): void {
  const failures = checks.filter(({ ok }) => !ok).map(formatFailedCheck)
  if (failures.length === 0) return
  const message = `the restored data differs from the manifest: ${failures.slice(0, 5).join('; ')}`
  throw errors.verifyFailed(message, { object: `${source}/${id}`, next })
}

/** The named values of one inventory entry, such as `{ messages: 10 }`. */
export type Facts = Inventory[string]

/**
 * Creates a verification check that compares the expected and actual values of one inventory entry, in any order. An
 * undefined entry is reported as `missing`. The check has the ID `item`, and `name` as its object.
 *
 * @param ignored - Names of the facts to leave out, such as `digest` if the verification did not read the contents.
 */
export function compareFacts(
  name: string,
  expected?: Facts,
  actual?: Facts,
  ignored: readonly string[] = [],
): VerificationCheck {
  const select = (facts: Facts) => Object.entries(facts).filter(([fact]) => !ignored.includes(fact))
  const [recorded, observed] = [expected, actual].map(
    (facts) => facts && select(facts).sort(([a], [b]) => (a < b ? -1 : 1)),
  )
  const format = (facts: typeof recorded) =>
    facts ? facts.map((fact) => fact.join(' ')).join(', ') || 'present' : 'missing'
  const ok = recorded !== undefined && JSON.stringify(recorded) === JSON.stringify(observed)
  return { id: 'item', object: name, name, ok, expected: format(recorded), actual: format(observed) }
}

/**
 * Compares two inventories, and returns one check per entry, sorted by name. `ignored` names the fields to leave out of
 * the comparison.
 */
export function compareInventories(
  expected: Inventory,
  actual: Inventory,
  ignored: readonly string[] = [],
): VerificationCheck[] {
  const names = Object.keys({ ...expected, ...actual }).sort()
  return names.map((name) => compareFacts(name, expected[name], actual[name], ignored))
}
