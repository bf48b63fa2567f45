/** Reads what `buildHistory` needs from the repositories. */
import { getSourceConfig, listSourceRepositories } from '../config/lookup.ts'
import type { Config } from '../config/schema.ts'
import { withRepositoryTimeout } from '../config/select-readable-replica.ts'
import { listWalSourceCandidates, proposeWalSource } from '../config/wal-source.ts'
import { messageOf } from '../core/errors.ts'
import { markArchivedForks } from '../core/points/forked-history.ts'
import { findNewestPoint, findNewestVerified } from '../core/points/selection-rules.ts'
import type { PointSummary } from '../core/records/schemas.ts'
import { getTraits } from '../drivers/registry.ts'
import { buildHistory, type HistoryInput, type RecoveryHistory } from './recovery-history.ts'
import { listPointsWithForks } from './archived-timelines.ts'
import { readRestoreSeconds } from './list-points.ts'
import { findLiveMismatches } from './live-clusters.ts'
import { type CollectorOptions, combineInspections, createWalInspector } from './recovery-windows.ts'

/** Returns what a server source has found out about the drop of a source's database. */
export function findDrop({ discovered }: Config, source: string): HistoryInput['dropped'] {
  const { droppedAt, lastSeenAt } = discovered?.get(source) ?? {}
  return droppedAt === undefined ? undefined : { at: droppedAt, lastSeenAt }
}

interface HistoryQuery {
  /** Includes only the recovery points in this repository. */
  repository?: string
  /** Set on a database host, which reads its pgBackRest repositories itself. */
  host?: string
  /** Lets several calls share the listing of an archive. */
  inspectWal?: ReturnType<typeof createWalInspector>
}

/**
 * Reads the current history of a source. WAL that cannot be read is reported in `problem`.
 *
 * @throws The error of the source's own repository, if none of its repositories can be read.
 */
export async function readHistory(
  collector: CollectorOptions,
  source: string,
  { repository, host, inspectWal = createWalInspector(collector) }: HistoryQuery = {},
): Promise<RecoveryHistory> {
  const { config, services } = collector
  const { walSource } = getTraits(getSourceConfig(config, source))
  const readPoints = async (name: string) => {
    const isLimited = repository && listSourceRepositories(getSourceConfig(config, name)).includes(repository)
    const listing = isLimited ? (await services.catalog(repository)).scan(name) : listPointsWithForks(collector, name)
    const { points } = await listing
    const verified = findNewestVerified(points)
    const pointSeconds = verified && (await readRestoreSeconds(services, config, verified).catch(() => undefined))
    return { source: name, points, pointSeconds }
  }

  // The other workers, and the receiver, know only the present state of a repository.
  const isLocal = host !== undefined && getTraits(getSourceConfig(config, walSource ?? source)).engineRepositories
  const isOffline = Boolean(config.asOf || isLocal)
  const request = { skipsArchiver: true, withPosition: true, includeReplicas: true, isOffline }
  let serverProblem: string | undefined
  const readTakeover = async () => {
    const name = repository ?? getSourceConfig(config, source).repository
    return withRepositoryTimeout((await services.catalog(name)).findTakeover(), name)
  }
  const [own, server, inspections, takeover, mismatch] = await Promise.all([
    readPoints(source),
    walSource === undefined
      ? undefined
      : readPoints(walSource).catch((error: unknown) => {
          serverProblem = messageOf(error)
          return { source: walSource, points: [] }
        }),
    inspectWal(walSource ?? source, request),
    walSource === undefined ? undefined : readTakeover().catch(() => undefined),
    findLiveMismatches(config, [source]).then((mismatches) => mismatches.get(source)),
  ])
  const { wal, problem } = combineInspections(inspections)
  const found = serverProblem === undefined ? { wal, problem: wal ? undefined : problem } : { problem: serverProblem }
  return buildHistory({
    ...own,
    ...found,
    points: server && wal ? markArchivedForks(own.points, own.points, [wal]) : own.points,
    server,
    mismatch,
    dropped: findDrop(config, source),
    takeoverAt: takeover?.createdAt,
  })
}

/**
 * Returns the source that probably has the WAL of a source without `walSource`: it has the same address, or backups of
 * the same cluster. Returns undefined if there is none. Never throws.
 */
export async function findUnlinkedWalSource(collector: CollectorOptions, source: string): Promise<string | undefined> {
  const candidates = listWalSourceCandidates(collector.config, source)
  const proposed = await proposeWalSource(collector.config, source)
  if (proposed !== undefined || candidates.length === 0) return proposed

  const list = async (name: string): Promise<PointSummary[]> =>
    (await listPointsWithForks(collector, name).catch(() => undefined))?.points ?? []
  const systemId = findNewestPoint(await list(source))?.position?.systemId
  for (const candidate of systemId === undefined ? [] : candidates)
    if ((await list(candidate)).some(({ position }) => position?.systemId === systemId)) return candidate
  return undefined
}
