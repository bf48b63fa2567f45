/**
 * Decides whether a staging database is complete enough to be put into service, and lists its missing parts.
 * Performs no I/O.
 */
import { errors } from '../../core/errors.ts'
import type { Manifest, VerificationCheck } from '../../core/records/schemas.ts'
import { formatAcceptHint } from '../../core/shell.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { describeEntry, type TocEntry } from '../backup/dump-toc.ts'
import { listOmittedExtensions } from '../load/extension-steps.ts'
import { SKIP_HINT } from '../load/load-job.ts'
import type { LoadPlan } from '../load/load-plan.ts'
import {
  formatProblem,
  isLoss,
  type LoadProblem,
  type Loss,
  type PointName,
  toProblemWarning,
} from '../load/load-problems.ts'
import { isDenied, isUndefined } from '../load/server-errors.ts'
import type { TargetJob } from './restore-target.ts'
import { unquoteIdentifier, unquoteKeywords } from '../../core/sql-lexer.ts'
import { formatFailedCheck } from '../../driver-kit/checks.ts'

export const formatNewInstanceHint = ({ source, id }: Manifest): string =>
  `restore to a new instance, and copy back what you need: holdfast restore ${source} ${id}`

/** The losses that the plan of a load expects. */
type ExpectedLosses = Pick<LoadPlan, 'optional' | 'refusals'>

interface Completeness {
  /**
   * - `complete`: the database lacks only what the plan allows.
   * - `skippable`: it lacks other objects too, which the option `skipUnrestorable` accepts.
   * - `different`: its rows or its row security differ from the backup. Only the option `acceptDifferences` accepts
   *   other rows.
   */
  verdict: 'complete' | 'skippable' | 'different'
  /** The losses that the plan allows. */
  allowed: Loss[]
  /** The failed checks of the tables and sequences that the plan allows to be missing. */
  excused: VerificationCheck[]
  /** All other failed checks. */
  failed: VerificationCheck[]
}

/** Decides whether a restore is complete, from the problems of its load and its comparison with the backup. */
export function assessCompleteness(
  plan: ExpectedLosses,
  problems: readonly LoadProblem[],
  checks: readonly VerificationCheck[],
): Completeness {
  // The server does not say which missing object a dependent needs, so any optional entry can be the cause.
  const losses = problems.filter(isLoss)
  const allowed = losses.filter((loss) =>
    loss.kind === 'missing-dependents' ? plan.optional.size > 0 : findOptionalEntry(plan, loss),
  )

  // A check has the SQL name of its object, and an entry has the plain name.
  const optionalNames = new Set([...plan.optional].map(({ schema, name }) => `${schema}.${name}`))
  const { excused = [], failed = [] } = Object.groupBy(
    checks.filter(({ ok }) => !ok),
    ({ isMissing, object = '' }) => (isMissing && optionalNames.has(unquoteIdentifier(object)) ? 'excused' : 'failed'),
  )
  if (failed.length === 0 && allowed.length === losses.length) return { verdict: 'complete', allowed, excused, failed }

  // A rejected object can explain a missing or empty table, but never rows that differ.
  const isSkippable = ({ id, isMissing, isEmpty }: VerificationCheck) =>
    id === 'definitions' || id === 'extension' || (losses.length > 0 && (isMissing || isEmpty || id === 'columns'))
  return { verdict: failed.every(isSkippable) ? 'skippable' : 'different', allowed, excused, failed }
}

/**
 * Returns the plan's entry for a rejected object, if it is optional. The plan and the load each parse their own
 * entries.
 */
function findOptionalEntry({ optional }: ExpectedLosses, loss: Loss): TocEntry | undefined {
  if (loss.kind !== 'missing-object' || !loss.entry) return undefined
  const name = describeEntry(loss.entry)
  return [...optional].find((entry) => describeEntry(entry) === name)
}

/**
 * Returns the warnings about lost objects. The plan's warning about an object that needs a superuser also covers its
 * dependents.
 */
function describeLosses(plan: ExpectedLosses, losses: readonly Loss[], point: PointName): string[] {
  const causes = losses
    .filter((loss) => loss.kind !== 'missing-dependents')
    .map((loss) => {
      const entry = findOptionalEntry(plan, loss)
      return { loss, entry, refusal: entry && isDenied(loss.error) ? plan.refusals.get(entry) : undefined }
    })
  const covered = new Set(causes.flatMap(({ refusal }) => refusal?.affected ?? []))
  const warnings = causes.flatMap(({ loss, entry, refusal }) => {
    if (refusal) return refusal.warning
    const isDependent =
      entry && (covered.has(entry) || isUndefined(loss.error) || loss.error.kind === 'undefined-operator')
    return isDependent ? [] : formatProblem(loss, point)
  })
  return [...new Set(warnings)]
}

/**
 * Returns true if `name`, an SQL name such as `public.orders`, refers to `table` or to a partitioned table that
 * contains it.
 */
function coversTable({ content }: Manifest, name: string, table: string): boolean {
  for (let own: string | undefined = table; own !== undefined; own = content?.partitionParents?.[own])
    if (unquoteKeywords(own) === unquoteKeywords(name)) return true
  return false
}

/** Returns true if the manifest has a digest for the table with this SQL name, or for one of its partitions. */
export const hasTable = (manifest: Manifest, name: string): boolean =>
  Object.keys(manifest.content?.tables ?? {}).some((table) => coversTable(manifest, name, table))

/**
 * Throws INPUT_INVALID if the option `acceptDifferences` names an unknown table, so that a typo does not cost a whole
 * load.
 */
export function requireAcceptedTablesExist({ manifest, options }: Pick<TargetJob, 'manifest' | 'options'>): void {
  const unknown = options.acceptDifferences?.find((name) => !hasTable(manifest, name))
  if (unknown === undefined) return
  const { source, id } = manifest
  throw errors.inputInvalid(
    `Cannot accept a difference in ${unknown}: ${source}/${id} has no digest of a table with this name`,
    {
      object: unknown,
      next: `name the table with its schema, as holdfast point show ${source} ${id} prints it`,
    },
  )
}

/** Returns true for the failed check of a table that exists, but whose rows differ from the backup. */
const isRowDifference = ({ id, ok, isMissing }: VerificationCheck): boolean => id === 'table' && !ok && !isMissing

/**
 * Returns the options that let a refused restore continue, as one piece of advice. Returns undefined if no option would
 * be enough.
 */
function suggestOptions(
  plan: ExpectedLosses,
  problems: readonly LoadProblem[],
  failed: readonly VerificationCheck[],
  { skipUnrestorable }: TargetJob['options'],
): string | undefined {
  const needsAcceptance = (check: VerificationCheck) =>
    isRowDifference(check) && assessCompleteness(plan, problems, [check]).verdict === 'different'
  const { tables = [], others = [] } = Object.groupBy(failed, (check) => (needsAcceptance(check) ? 'tables' : 'others'))
  const { verdict } = assessCompleteness(plan, problems, others)
  if (verdict === 'different') return undefined
  const hints = [
    verdict === 'skippable' && !skipUnrestorable && SKIP_HINT,
    tables.length > 0 && formatAcceptHint(tables.map(({ object = '' }) => object)),
  ]
  return hints.filter(Boolean).join(' and ')
}

/**
 * Returns the warnings about the missing objects and failed checks that the plan or the options `skipUnrestorable` and
 * `acceptDifferences` allow, and about the failed steps of extensions.
 * NOT VALID constraints and empty views are left to the commit, which compares them with the live database.
 *
 * @throws VERIFY_FAILED for any other missing object or failed check.
 */
export function requireComplete(
  { manifest, options }: Pick<TargetJob, 'manifest' | 'options'>,
  plan: ExpectedLosses,
  problems: readonly LoadProblem[],
  checks: readonly VerificationCheck[],
): Warning[] {
  const omitted = listOmittedExtensions(manifest)
  const isAccepted = (check: VerificationCheck) =>
    isRowDifference(check) && options.acceptDifferences?.some((name) => coversTable(manifest, name, check.object ?? ''))
  const { accepted = [], relevant = [] } = Object.groupBy(
    checks.filter((check) => !omitted.some(({ hasCheck }) => hasCheck(check))),
    (check) => (isAccepted(check) ? 'accepted' : 'relevant'),
  )
  const { verdict, allowed, excused, failed } = assessCompleteness(plan, problems, relevant)

  const warnings = toWarnings('not-restored', ...describeLosses(plan, problems.filter(isLoss), manifest))
  if (excused.length > 0)
    warnings.push({
      id: 'not-restored',
      message: `left out with their extension: ${excused.map(({ name }) => name).join(', ')}`,
    })
  warnings.push(
    ...problems
      .filter(({ kind }) => kind === 'extension-step-failed')
      .map((problem) => toProblemWarning(problem, manifest)),
  )
  warnings.push(
    ...toWarnings(
      'restored-differently',
      ...accepted.map((check) => `accepted a difference in ${formatFailedCheck(check)}`),
    ),
  )
  if (verdict === 'complete') return warnings

  if (verdict === 'skippable' && options.skipUnrestorable) {
    const dependents = problems
      .filter(({ kind }) => kind === 'missing-dependents')
      .map((problem) => toProblemWarning(problem, manifest))
    const differences = failed.filter(({ id }) => id !== 'columns').map(formatFailedCheck)
    return [...warnings, ...dependents, ...toWarnings('restored-differently', ...differences)]
  }

  // An allowed loss may be the reason why a check has failed.
  const harmless = new Set<LoadProblem>(failed.length > 0 ? [] : allowed)
  const reasons = [
    ...problems.filter((problem) => !harmless.has(problem)).map((problem) => formatProblem(problem, manifest)),
    ...failed.map(formatFailedCheck),
  ]
  const object = `${manifest.source}/${manifest.id}`
  const hint = suggestOptions(plan, problems, failed, options)
  throw errors.verifyFailed(
    `Cannot restore ${object}: it is incomplete on this server: ${reasons.slice(0, 5).join('; ')}`,
    {
      object,
      details: { reasons: reasons.slice(0, 5).join('; ') },
      next: `fix these problems, ${hint ? `${hint}, ` : ''}or ${formatNewInstanceHint(manifest)}`,
    },
  )
}
