/** Inspects the WAL archives of all sources for the status. */
import { getSourceConfig, listArchiveRepositories, listSourceArchives } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import { listGroupSources } from '../../config/sites.ts'
import type { ObservedWindows, WalInspections } from '../../contract/recovery-windows.ts'
import { canStartReplay } from '../../core/points/missing-parents.ts'
import type { PointSummary } from '../../core/records/schemas.ts'
import type { PointListing } from '../../history/list-points.ts'
import { isOfCluster } from '../../history/recovery-history.ts'
import { type CollectorOptions, combineInspections, createWalInspector } from '../../history/recovery-windows.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { findLastCheckOrRunEnd } from './failed-runs.ts'
import { SWITCH_WORKFLOWS } from './failover-groups.ts'
import type { Overview } from './health.ts'

interface InspectedArchive {
  /** The windows of each repository by itself. They decide the health of the source. */
  inspections: WalInspections
  /** The windows of all copies together, as a recovery uses them. Read only if the replicas can add to them. */
  withReplicas?: ObservedWindows
}

/** `now` is in epoch milliseconds, and `unusable` names the repositories that cannot be read. */
type ObservedState = Pick<Overview, 'groups' | 'runs' | 'failures' | 'temporal'> & { now: number; unusable: string[] }

/**
 * Returns a function that inspects the WAL of every source, and returns the results by the name of the source. It never
 * throws.
 *
 * @param hostCacheMs - See {@link createWalInspector}.
 */
export function createArchiveInspector(options: CollectorOptions, hostCacheMs?: number) {
  const { config } = options
  // Each inspector keeps one result for a source.
  const inspectEach = createWalInspector(options, hostCacheMs)
  const inspectTogether = createWalInspector(options)

  async function inspect(source: string, { points }: PointListing, state: ObservedState): Promise<InspectedArchive> {
    const { now, unusable } = state
    const runs = [...state.runs, ...state.failures]
    const group = findCurrentTimeline(config, source, state)
    const changedAt = ['backup', 'verifyRestore'].map((type) => findLastCheckOrRunEnd(runs, type, source)).sort()[1]
    const request = { now, unusable, group, isOffline: state.temporal !== undefined, changedAt, canUseCache: true }
    const inspections = await inspectEach(source, request)

    const { wal } = combineInspections(inspections)
    const copies = listSourceArchives(getSourceConfig(config, source))
      .flatMap((archive) => listArchiveRepositories(config, archive))
      .filter((repository) => !unusable.includes(repository))
    const bases = points.filter((point) => point.source === source && canStartReplay(point))
    if (!wal || copies.length < 2 || isComplete(wal, bases)) return { inspections }

    const together = { ...request, includeReplicas: true, skipsArchiver: true, withPosition: true }
    return { inspections, withReplicas: combineInspections(await inspectTogether(source, together)).wal }
  }

  return async (listing: PointListing, state: ObservedState): Promise<Map<string, InspectedArchive>> =>
    new Map(
      await mapConcurrently(
        Object.keys(config.sources),
        async (source) => [source, await inspect(source, listing, state)] as const,
      ),
    )
}

/** The start of a window is rounded, and is not taken from the clock that completes a backup. */
const START_TOLERANCE_MS = 2_000

/** Returns true if the WAL has no gap, and continues each of the base backups. */
const isComplete = ({ windows, gaps }: ObservedWindows, bases: readonly PointSummary[]): boolean =>
  gaps.length === 0 &&
  bases.every((base) =>
    windows.some(
      ({ systemId, from, isBackupOnly }) =>
        !isBackupOnly &&
        isOfCluster(base, systemId) &&
        Date.parse(from.time) <= Date.parse(base.completedAt) + START_TOLERANCE_MS,
    ),
  )

/**
 * Returns the newest timeline that the probes of a source's failover group have seen, and the start of the group's last
 * switch.
 */
function findCurrentTimeline(config: Config, source: string, { groups, runs }: Pick<Overview, 'groups' | 'runs'>) {
  const found = groups.find(({ group }) => listGroupSources(config, group).includes(source))
  const timeline = Math.max(0, ...Object.values(found?.observed?.sites ?? {}).map((site) => site.timeline ?? 0))
  // A run that failed may have started long after the last promotion.
  const switches = runs.filter(({ type, subject }) => SWITCH_WORKFLOWS.includes(type) && subject === found?.group)
  const last = switches.find(
    ({ outcome, unprotected }) => unprotected || outcome === 'success' || outcome === 'degraded',
  )
  return { timeline, switchedAt: last?.startedAt }
}
