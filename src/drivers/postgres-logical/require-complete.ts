/** Decides whether a staging database is complete enough to take its place, and lists what it lacks. Performs no I/O. */
import { errors } from '../../core/errors.ts'
import type { Manifest, VerificationCheck } from '../../core/records.ts'
import { describeEntry } from '../../postgres/dump-toc.ts'
import { listOmittedExtensions } from './load/extension-steps.ts'
import { SKIP_HINT } from './load/load-job.ts'
import type { LoadPlan } from './load/load-plan.ts'
import { MISSING_WARNING, PERMISSION_ERROR } from './load/retry-failed.ts'
import type { TargetJob } from './restore-target.ts'

export const formatNewInstanceHint = ({ source, id }: Manifest): string =>
  `restore to a new instance, and copy back what you need: holdfast restore ${source} ${id}`

/** Returns true if a failed check says nothing about the rows. */
const isAboutDefinitions = ({ name }: VerificationCheck): boolean => name === 'definitions' || name.startsWith('extension ')

/** Returns true if a failed check can result from an object that the server has rejected, as opposed to rows that differ. */
const isAboutLostObject = ({ name, actual }: VerificationCheck): boolean =>
  actual === 'missing' || actual.startsWith('0 rows') || name === 'columns'

const formatDifference = ({ name, expected, actual }: VerificationCheck): string => `${name}: expected ${expected}, found ${actual}`

/**
 * Returns the warnings about the missing objects and failed checks that the plan or the option `skipUnrestorable` allows.
 *
 * @throws VERIFY_FAILED for any other.
 */
export function requireComplete(job: TargetJob, plan: LoadPlan, loadWarnings: readonly string[], checks: readonly VerificationCheck[]) {
  const { manifest } = job
  const omitted = listOmittedExtensions(manifest)
  const optional = [...plan.optional]
  const findEntry = (warning: string) => optional.find((entry) => warning.startsWith(`missing: ${describeEntry(entry)}: `))
  const isAllowed = (warning: string) => (warning.startsWith('also ') ? optional.length > 0 : findEntry(warning) !== undefined)
  const missing = loadWarnings.filter((warning) => MISSING_WARNING.test(warning))
  const optionalNames = new Set(optional.map(({ schema, name }) => `${schema}.${name}`))
  const { lost = [], failed = [] } = Object.groupBy(
    checks.filter(({ ok, name }) => !ok && !omitted.some(({ hasCheck }) => hasCheck(name))),
    ({ name, actual }) => (actual === 'missing' && optionalNames.has(name.replace(/^\w+ |"/g, '')) ? 'lost' : 'failed'),
  )

  // The plan's sentence about an object that needs a superuser also names its dependents.
  const findRefusal = (warning: string) => {
    const entry = findEntry(warning)
    return entry && PERMISSION_ERROR.test(warning.slice(`missing: ${describeEntry(entry)}: `.length)) ? plan.refusals.get(entry) : undefined
  }
  const named = new Set(missing.flatMap((warning) => findRefusal(warning)?.affected ?? []))
  const explain = (warning: string) => {
    const entry = findEntry(warning)
    const isExplained = entry !== undefined && (named.has(entry) || / does not exist\b/.test(warning))
    return findRefusal(warning)?.warning ?? (isExplained || warning.startsWith('also ') ? [] : warning)
  }
  const warnings = [...new Set(missing.flatMap(explain))]
  if (lost.length > 0) warnings.push(`left out with their extension: ${lost.map(({ name }) => name).join(', ')}`)
  if (failed.length === 0 && missing.every(isAllowed)) return warnings

  const canSkip = failed.every((check) => isAboutDefinitions(check) || (missing.length > 0 && isAboutLostObject(check)))
  if (canSkip && job.options.skipUnrestorable) {
    const dependents = missing.filter((warning) => warning.startsWith('also '))
    return [...warnings, ...dependents, ...failed.filter(({ name }) => name !== 'columns').map(formatDifference)]
  }
  const object = `${manifest.source}/${manifest.id}`
  const problems = [...loadWarnings.filter((warning) => !isAllowed(warning) || failed.length > 0), ...failed.map(formatDifference)]
  throw errors.verifyFailed(`Cannot restore ${object}: it is incomplete on this server: ${problems.slice(0, 5).join('; ')}`, {
    object,
    next: `fix these problems, ${canSkip ? `${SKIP_HINT}, ` : ''}or ${formatNewInstanceHint(manifest)}`,
  })
}
