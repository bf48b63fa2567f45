/** Selects the base backup from which a point-in-time recovery replays its WAL. */
import { mapConcurrently } from '../util/concurrency/parallel.ts'
import type { PitrTarget } from '../contract/inputs.ts'
import {
  amendError,
  FALLBACK_ERROR_CODES,
  HoldfastError,
  errors,
  hasErrorCode,
  ignoreErrorCodes,
} from '../core/errors.ts'
import { findOtherHistory } from '../core/points/event-history.ts'
import { canStartReplay } from '../core/points/missing-parents.ts'
import { indexPoints } from '../core/points/point-index.ts'
import type { Manifest, PointSummary } from '../core/records/schemas.ts'
import { listPointWarnings, newestFirst } from '../core/points/selection-rules.ts'
import { describeVerificationFailure } from '../core/points/verification-failures.ts'
import { type Warning, toWarnings } from '../core/warnings.ts'
import { listLostIntervals, requireOneHistory, warnOfLostWrites } from '../history/lost-writes.ts'
import { parsePointKey } from '../repository/catalog/layout.ts'
import { checkNewerPoints } from '../repository/catalog/newer-records.ts'
import { type CatalogProblem, needsUpgrade } from '../repository/catalog/signed-records.ts'
import { type RepositoryListing, rankRepository, searchRepositories } from './search-repositories.ts'
import type { PointLister, WalReader } from './source-repositories.ts'

/**
 * Error codes after which the search for a base backup continues in the next repository that has copies of the backups.
 */
const FALLBACK_CODES: readonly string[] = [...FALLBACK_ERROR_CODES, 'TARGET_OUT_OF_RANGE']

/** Errors with which a driver reports that it cannot read the WAL. */
const WAL_UNAVAILABLE_CODES: readonly string[] = [
  'STORE_UNREACHABLE',
  'STORE_DENIED',
  'SOURCE_UNREACHABLE',
  'NOT_FOUND',
]

/**
 * Thrown if the WAL for a point-in-time recovery cannot be read from any repository. This error ends the search for a
 * base backup, because a base backup from another repository would need the same WAL.
 */
class WalUnavailableError extends HoldfastError {}

/**
 * Implements `chooseRecoveryPoint` for a query with a target. Throws TARGET_OUT_OF_RANGE if no recovery point leads to
 * it.
 */
export async function chooseBaseBackup(lister: PointLister, target: PitrTarget, among?: readonly string[]) {
  const unread: string[] = []
  const found = await searchRepositories(lister, {
    rank: (name) =>
      rankRepository(lister, name, { replaysWal: true }).catch((error: unknown) => {
        unread.push(name)
        throw error
      }),
    select: (listing) => selectInRepository(lister, target, listing, among),
    canFallBack: (error) => !(error instanceof WalUnavailableError) && FALLBACK_CODES.includes(error.code),
    isExpected: ({ code }) => code === 'TARGET_OUT_OF_RANGE',
  })

  const addWarning = (warning: string) => ({
    ...found,
    fallbackWarning: [found.fallbackWarning ?? [], warning].flat().join('. '),
  })

  // Unlike a copy, each pgBackRest repository can have WAL that the others lack.
  if (unread.length > 0 && !lister.inspectWal)
    return addWarning(
      `Cannot read ${unread.join(' or ')}, which may have later WAL or a newer timeline. This recovery follows timeline ${found.timeline}`,
    )
  return target.endOfLog && found.fallbackWarning !== undefined && lister.inspectWal
    ? addWarning('The WAL of a replica ends with its last replication, and may lack later commits')
    : found
}

async function selectInRepository(
  lister: PointLister,
  target: PitrTarget,
  { repository, points, problems, onlyId }: RepositoryListing,
  among: readonly string[] | undefined,
) {
  const { source } = lister
  const candidates = points
    .filter(canStartReplay)
    .filter(({ id }) => id === (onlyId ?? id) && (among?.includes(id) ?? true))
  if (candidates.length === 0) checkNewerPoints(problems, undefined)
  if (candidates.length === 0 && among)
    throw errors.targetOutOfRange(`${repository} has no base backup of ${source} from before that moment`)
  const [catalog, wal] = await Promise.all([lister.catalog(repository), lister.openWal(repository)])
  if (!wal) throw errors.notFound(`${repository} has no base backup of ${source}`, { object: source })
  const manifests = await mapConcurrently(
    candidates,
    async ({ id }) => (await catalog.readManifest(source, id)).manifest,
  )

  const planAmong = async (bases: Manifest[]) => {
    const { label, pointId, timeline } = await runPlanner(wal, { source, target }, repository, bases)
    const manifest = bases.find(({ id, reference }) => id === pointId || reference?.label === label)
    const point = points.find(({ id }) => id === manifest?.id)
    if (point) return { point, timeline }
    throw errors.targetOutOfRange(`Cannot recover to this target: the required backup ${label} has no recovery point`, {
      object: label,
    })
  }

  const bases =
    target.sequence === undefined
      ? manifests
      : await selectEventBases(lister, points, manifests, target.sequence, planAmong)

  // An earlier backup restores the same data as a backup that failed its verification, if its WAL leads to the same
  // timeline.
  const nearest = await planAmong(bases)
  const failure = describeVerificationFailure(nearest.point, points)
  const intact = manifests.filter(
    (manifest, index) =>
      bases.includes(manifest) && !describeVerificationFailure(candidates[index] as PointSummary, points),
  )
  const earlier = failure && intact.length > 0 ? await planAmong(intact).catch(() => undefined) : undefined
  const isEquivalent =
    earlier?.timeline === nearest.timeline && earlier.point.position?.systemId === nearest.point.position?.systemId
  // The WAL of an earlier backup can end at a gap, so its end is not the same target.
  const { point, timeline } = isEquivalent && !target.endOfLog ? earlier : nearest
  const warnings = [
    ...toWarnings(
      'point-choice',
      point === nearest.point ? undefined : `${nearest.point.id} is newer, but was not used: ${failure}`,
    ),
    ...listPointWarnings(point, points),
    ...(target.time && !target.timeline && !among
      ? await checkLostWrites(wal, { points, manifests, timeline }, target.time)
      : []),
    ...warnIfUntrusted(problems, repository),
    ...checkNewerPoints(problems, point.id),
  ]
  return { id: point.id, timeline, warnings }
}

/**
 * Returns the warning for a time among lost writes that the archive lacks. The planner knows only the upload times,
 * which do not show a fork in a replica or in a copy of a repository.
 *
 * @throws TARGET_AMBIGUOUS if the archive has those writes.
 */
async function checkLostWrites(
  { window }: WalReader,
  { points, manifests, timeline }: { points: PointSummary[]; manifests: Manifest[]; timeline: number },
  time: string,
): Promise<Warning[]> {
  const bases = manifests.map((manifest) => ({ label: manifest.reference?.label, readManifest: async () => manifest }))
  const found = timeline > 1 && (await window?.(async () => bases, { includeReplicas: true }).catch(() => undefined))
  const intervals = listLostIntervals(points, found ? found.windows : [])
  requireOneHistory(intervals, time)
  return warnOfLostWrites(intervals, time)
}

/**
 * Returns the backups among which a rewind to an event chooses: those of the current history, and safety backups only if
 * no other has the event.
 *
 * @throws TARGET_OUT_OF_RANGE if none has the event. The advice names a backup of another history that has the number.
 */
async function selectEventBases(
  lister: PointLister,
  points: PointSummary[],
  manifests: Manifest[],
  sequence: number,
  plan: (bases: Manifest[]) => Promise<{ point: PointSummary }>,
): Promise<Manifest[]> {
  const marked = await lister.markAcrossRepositories(points)
  const findReason = (id: string) => findOtherHistory(indexPoints(marked).get(id) as PointSummary, marked, sequence)
  const { current = [], other = [] } = Object.groupBy(manifests, ({ id }) => (findReason(id) ? 'other' : 'current'))
  const tryPlan = (bases: Manifest[]) => plan(bases).catch(ignoreErrorCodes('TARGET_OUT_OF_RANGE'))

  const regular = current.filter(({ kind }) => kind !== 'pre_restore')
  if (await tryPlan(regular)) return regular
  await plan(current).catch(async (error: unknown) => {
    const id = other.length > 0 ? (await tryPlan(other))?.point.id : undefined
    if (id === undefined || !hasErrorCode(error, 'TARGET_OUT_OF_RANGE')) throw error
    const alternative = `${id} has an event ${sequence}, but ${findReason(id)}. To go back to that history, name this recovery point`
    throw amendError(error, { next: `${error.next}\n${alternative}` })
  })
  return current
}

type BaseBackupQuery = { source: string; target: PitrTarget }

/**
 * Asks the driver to choose the base backup and timeline for a recovery target. Throws before the restore starts if the
 * WAL is unavailable. That can happen if a recovery point was replicated without its WAL and the original repository is
 * lost.
 */
async function runPlanner({ plan }: WalReader, query: BaseBackupQuery, repository: string, manifests: Manifest[]) {
  try {
    return await plan(query.target, manifests)
  } catch (error) {
    const stored = manifests.filter(({ reference }) => reference === undefined)
    if (error instanceof HoldfastError && WAL_UNAVAILABLE_CODES.includes(error.code) && stored.length > 0)
      throw toWalUnavailableError(error, query, repository, stored)
    throw error
  }
}

function toWalUnavailableError(
  error: HoldfastError,
  { source, target }: BaseBackupQuery,
  repository: string,
  manifests: Manifest[],
) {
  const until = target.time === undefined ? Number.POSITIVE_INFINITY : Date.parse(target.time)
  const sorted = manifests.toSorted(newestFirst)
  const nearest = sorted.find(({ createdAt }) => Date.parse(createdAt) <= until) ?? (sorted[0] as Manifest)
  return new WalUnavailableError(error.code, `Cannot read the WAL of ${source} from any repository: ${error.message}`, {
    object: error.object,
    next: `restore the state at ${nearest.createdAt}: holdfast restore ${source} ${nearest.id} --repository ${repository}; or wait until the WAL can be read again`,
    retryable: error.retryable,
    cause: error,
  })
}

/** Returns a warning if untrusted manifests were ignored, because one of them may have been a better base backup. */
function warnIfUntrusted(problems: readonly CatalogProblem[], repository: string): Warning[] {
  const manifests = problems.filter(
    (problem) => parsePointKey(problem.key)?.kind === 'manifest' && !needsUpgrade(problem),
  )
  const [first] = manifests
  const message =
    first &&
    `${manifests.length} recovery points in ${repository} were ignored, because they cannot be trusted: ${first.message}`
  return toWarnings('repository-unreadable', message)
}
