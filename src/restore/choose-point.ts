/**
 * Chooses the recovery point of a restore and the repository to read it from. Workflows, drills, the page and offline
 * restores all use it.
 */
import { once } from 'node:events'
import { describeMissingRecords } from '../contract/expected-records.ts'
import type { PitrTarget } from '../contract/inputs.ts'
import { HoldfastError } from '../core/errors.ts'
import { warnOfOtherHistory } from '../core/points/event-history.ts'
import { isAbandonedPoint } from '../core/points/forked-history.ts'
import { indexPoints } from '../core/points/point-index.ts'
import type { PointSummary } from '../core/records/schemas.ts'
import {
  type PointSelection,
  chooseNamedPoint,
  choosePoint,
  choosePointAt,
  describeUnverifiedChoice,
  isPointAlias,
  requireDefaultPoint,
} from '../core/points/selection-rules.ts'
import { chooseForRestore } from '../core/retention/shrink.ts'
import { findArchiveClass } from '../core/retention/storage-classes.ts'
import { createDamageTest } from '../core/warm-standby.ts'
import { type Warning, toWarnings } from '../core/warnings.ts'
import { readLiveTable } from '../postgres/restore/live-tables.ts'
import { parsePointKey, sourcePrefix } from '../repository/catalog/layout.ts'
import { checkNewerPoints } from '../repository/catalog/newer-records.ts'
import { type CatalogProblem, needsUpgrade } from '../repository/catalog/signed-records.ts'
import { proposeTablePoint } from '../repository/catalog/table-history.ts'
import { hasHiddenVersion } from '../repository/stores/versions.ts'
import { chooseBaseBackup } from './choose-base-backup.ts'
import {
  type RepositoryListing,
  findFaultyOriginals,
  rankRepository,
  searchRepositories,
  type PointOrigin,
} from './search-repositories.ts'
import { type PointLister, type SourceRepositories, createPointLister } from './source-repositories.ts'
import { isDamaged } from '../core/points/verification-failures.ts'

/** The criteria by which a restore selects its recovery point. */
export interface PointCriteria {
  /** An ID, `random`, or by default `latest`. */
  recoveryPoint?: string
  /** The target of a point-in-time recovery. It selects the base backup, and the other criteria are ignored. */
  target?: PitrTarget
  /** The event to which an event store is rewound. It selects the recovery point, unless that is named. */
  sequence?: number
  /** With `target`: the IDs of the base backups that may be used. By default, all. */
  among?: readonly string[]
  /** Selects among the recovery points at or before this time (ISO 8601). */
  notAfter?: string
  /**
   * The tables of a table restore. `latest` is then the last recovery point from before they shrank or vanished, if
   * they did.
   */
  tables?: string[]
  /** True if the restore replays the WAL after the recovery point. */
  replaysWal?: boolean
  /** If true, `latest` and `random` skip recovery points in an archive storage class, unless no other exists. */
  readable?: boolean
}

/** The chosen recovery point, the warnings about it, and its repository. */
export interface ResolvedPoint extends PointSelection, PointOrigin {
  /** Says why it was chosen, if that is not obvious. */
  note?: string
  /** The timeline that a point-in-time recovery follows. */
  timeline?: number
}

/** Returns all warnings of a choice, including the warning that a replica is used. */
export const listChoiceWarnings = ({ fallbackWarning, warnings }: ResolvedPoint): Warning[] => [
  ...toWarnings('replica-used', fallbackWarning),
  ...warnings,
]

/**
 * If the user names the recovery point, the other repositories can only add warnings, so the restore does not wait long
 * for them.
 */
const NAMED_EVIDENCE_SECONDS = 5

/**
 * Chooses the recovery point of a restore. By default, that is the newest recovery point that has not failed, is not a
 * safety backup, and belongs to the current history of the source. A named recovery point is used in any state, with
 * warnings. Changes nothing.
 *
 * @throws NOT_FOUND if no repository has such a recovery point.
 * @throws TARGET_OUT_OF_RANGE if no recovery point leads to the requested time or target.
 * @throws SIGNATURE_INVALID, INTEGRITY or UPGRADE_REQUIRED if the named recovery point cannot be trusted or read.
 */
export async function chooseRecoveryPoint(
  repositories: SourceRepositories,
  criteria: PointCriteria,
): Promise<ResolvedPoint> {
  const { recoveryPoint = 'latest', target, replaysWal, notAfter, sequence } = criteria
  const isNamed = !isPointAlias(recoveryPoint)
  const lister = createPointLister(repositories, isNamed ? NAMED_EVIDENCE_SECONDS : undefined)
  if (target) return chooseBaseBackup(lister, target, criteria.among)
  if (sequence !== undefined && recoveryPoint === 'latest') return chooseBaseBackup(lister, { sequence })

  const chosen = await searchRepositories(lister, {
    rank: (name) =>
      isNamed ? rankCopy(lister, name, recoveryPoint) : rankRepository(lister, name, { replaysWal, isRestore: true }),
    isExpected: ({ code, object }) => isNamed && code === 'NOT_FOUND' && object === recoveryPoint,
    async select(listing) {
      const { repository, problems, onlyId: requested = recoveryPoint } = listing
      const points = selectCandidates(
        await lister.markAcrossRepositories(listing.points),
        problems,
        requested,
        criteria,
      )
      const choice = await selectAmong(lister, repository, points, { ...criteria, recoveryPoint: requested })

      if (!choice.warnings.some(({ id }) => id === 'verification-failed'))
        choice.warnings.push(...(await checkOtherCopies(lister, repository, choice.id)))

      if (sequence !== undefined) choice.warnings.push(...warnOfOtherHistory(choice.id, points, sequence))

      // The WAL after a backup contains a copy-back.
      if (replaysWal) choice.warnings = choice.warnings.filter(({ id }) => id !== 'lacks-repair')
      if (requested === 'latest') choice.warnings.unshift(...checkNewerPoints(problems, choice.id))
      if (requested === 'latest' && notAfter === undefined)
        choice.warnings.unshift(...(await checkLaterRecords(lister, listing, choice.id)))
      return choice
    },
  })

  // The search reports the source's own repository if it fails, but not if it only ranks lower.
  const { id, repository, fallbackWarning } = chosen
  if (repository === undefined || fallbackWarning !== undefined) return chosen
  const fault = (await findFaultyOriginals(lister, (await lister.scan(repository)).points)).get(id)
  return fault
    ? { ...chosen, fallbackWarning: `${id} is ${fault} in ${lister.own}: the replica in ${repository} is used` }
    : chosen
}

/**
 * Finds a recovery point for another purpose, such as a verification. Here, `latest` is the newest one even if it has
 * failed.
 */
export function locateRecoveryPoint(repositories: SourceRepositories, criteria: PointCriteria): Promise<ResolvedPoint> {
  const { recoveryPoint = 'latest' } = criteria
  const isNamed = !isPointAlias(recoveryPoint)
  // Frequent verifications must not list the WAL through other workers.
  const lister = createPointLister({ ...repositories, inspectWal: repositories.inspectWal && (async () => []) })
  return searchRepositories(lister, {
    rank: isNamed ? undefined : (name) => rankRepository(lister, name, {}),
    isExpected: ({ code, object }) => isNamed && code === 'NOT_FOUND' && object === recoveryPoint,
    async select({ points, problems, onlyId: requested = recoveryPoint }) {
      const marked = isNamed ? points : await lister.markAcrossRepositories(points)
      return choosePoint(selectCandidates(marked, problems, requested, criteria), lister.source, requested)
    },
  })
}

/**
 * Returns a warning if a restore of another copy has failed its verification, and the chosen copy has not passed one.
 * The recovery point is not skipped, because the fault may lie in that copy alone.
 */
async function checkOtherCopies(lister: PointLister, chosen: string, id: string): Promise<Warning[]> {
  const copies = (await lister.listAll()).map((points) => indexPoints(points).get(id))
  if (copies[lister.names.indexOf(chosen)]?.verified) return []
  const failed = lister.names.find((name, index) => {
    const copy = copies[index]
    return name !== chosen && copy?.verification?.ok === false && !isDamaged(copy)
  })
  return toWarnings(
    'verification-failed',
    failed &&
      `the verification of ${id} FAILED in ${failed}, and its copy in ${chosen} is not verified. To see the checks: holdfast point show ${lister.source} ${id} --repository ${failed}`,
  )
}

/** Ranks a repository last if its copy of the recovery point is damaged. */
async function rankCopy(lister: PointLister, repository: string, id: string): Promise<string> {
  const points = (await lister.listAll())[lister.names.indexOf(repository)] ?? []
  const point = points.find((listed) => listed.id === id)
  return (point ? createDamageTest(points)(point) : repository !== lister.own) ? '' : '1'
}

/**
 * Returns the recovery points that a request may select. Throws if a record that the listing has skipped explains why
 * none matches.
 */
function selectCandidates(
  points: PointSummary[],
  problems: CatalogProblem[],
  requested: string,
  { readable }: PointCriteria,
) {
  if (!points.some(({ id }) => id === requested)) refuseUnusable(problems, requested)
  if (points.length === 0) checkNewerPoints(problems, undefined)
  return readable && isPointAlias(requested) ? preferReadable(points) : points
}

/** The time for which the choice waits for the live database, which may be down. */
const LIVE_TIMEOUT_MS = 6_000

/** Selects the recovery point of a restore from one repository. */
async function selectAmong(
  lister: PointLister,
  repository: string,
  points: PointSummary[],
  { recoveryPoint = 'latest', notAfter, tables }: PointCriteria,
): Promise<ResolvedPoint> {
  const { source, liveConnection } = lister
  if (notAfter !== undefined && points.length > 0) return choosePointAt(points, notAfter, recoveryPoint)
  if (recoveryPoint !== 'latest') return chooseNamedPoint(points, source, recoveryPoint)
  requireDefaultPoint(points)

  // The newest backup may already contain the mistake that a table restore is to repair.
  const readLive = async (table: string) => {
    const signal = AbortSignal.timeout(LIVE_TIMEOUT_MS)
    const read = async () => liveConnection && readLiveTable(await liveConnection(), table, signal)
    return Promise.race([read(), once(signal, 'abort').then(() => undefined)]).catch(() => undefined)
  }
  const catalog = await lister.catalog(repository)
  const proposal =
    tables && (await proposeTablePoint(points, tables, ({ id }) => catalog.findManifest(source, id), readLive))
  if (proposal?.id) return { ...choosePoint(points, source, proposal.id), note: proposal.note }

  // An old primary may have written only to another repository. Its backups are never chosen, but the warnings must
  // name them.
  const elsewhere = (await lister.listAll()).flat().filter(({ id, label }) => label && !indexPoints(points).has(id))
  const abandoned = (await lister.markAcrossRepositories(elsewhere)).filter(isAbandonedPoint)
  const choice = chooseForRestore([...points, ...abandoned], Date.now()) ?? choosePoint(points, source, recoveryPoint)
  return { ...choice, note: proposal?.note ?? describeUnverifiedChoice(choice.id, points) }
}

/** Returns a warning if records of the recovery point `id` or of a later one are invalid, hidden or missing. */
async function checkLaterRecords(
  lister: PointLister,
  { repository, problems }: RepositoryListing,
  id: string,
): Promise<Warning[]> {
  const { source } = lister
  const catalog = await lister.catalog(repository)
  const isLater = (key: string) => key > id
  const prefix = sourcePrefix(source)
  const invalid = problems.filter((problem) => problem.key.startsWith(prefix) && !needsUpgrade(problem))
  const hidden = (await lister.listHiddenKeys?.(repository)) ?? []
  const keys = new Set([
    ...(await catalog.findMissingRecords(source, isLater)),
    ...invalid.map(({ key }) => key.slice(prefix.length)).filter(isLater),
    ...(await catalog.omitDeleted(source, hidden.filter(isLater))),
  ])
  if (keys.size === 0) return []
  const objectKeys = [...keys].map((key) => prefix + key)
  return [
    describeMissingRecords(
      repository,
      id,
      [...keys],
      await hasHiddenVersion(await lister.store(repository), objectKeys),
    ),
  ]
}

/** Excludes recovery points in an archive storage class, unless that would exclude all of them. */
function preferReadable(points: PointSummary[]): PointSummary[] {
  const readable = points.filter((point) => findArchiveClass(point, points) === undefined)
  return readable.some((point) => !isAbandonedPoint(point)) ? readable : points
}

/**
 * Throws SIGNATURE_INVALID, INTEGRITY or UPGRADE_REQUIRED if `problems` includes a record of the recovery point `id`.
 * Listings skip such records, so without this check the user would get a misleading "not found" error.
 */
function refuseUnusable(problems: readonly CatalogProblem[], id: string): void {
  const problem = problems.find(({ key }) => parsePointKey(key)?.id === id)
  if (problem) throw new HoldfastError(problem.code, problem.message, { object: id })
}
