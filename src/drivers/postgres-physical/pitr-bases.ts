/**
 * Converts the manifests of physical backups to the input for point-in-time recovery planning, and selects the base
 * backup for a target.
 */
import { errors, hasErrorCode } from '../../core/errors.ts'
import {
  choosePitrBase,
  computePitrWindows,
  type PitrBase,
  type PitrChoice,
  type RecoveryWindows,
} from '../../core/wal/pitr-plan.ts'
import type { Manifest, TimelineSighting } from '../../core/records/schemas.ts'
import { parseSegmentTimeline, type WalArchiveListing } from '../../core/wal/lsns.ts'
import type { ReplayStopTarget } from '../../driver-kit/job.ts'

/** A physical backup as recorded in a manifest, whether its files are in pgBackRest or in the recovery point. */
export interface PhysicalBackup {
  label: string
  walStart: string
  walStop: string
  /** Digest of the backup manifest that pgBackRest or pg_basebackup wrote. */
  manifestDigest: string
  lsnStop?: string
  stoppedAt?: string
  /** Role and database of the backup connection. Connections to a restored instance use them too. */
  role?: string
  database?: string
  segmentBytes?: number
  /**
   * Name of the archive that holds the WAL written after this backup. Set only for backups taken with pg_basebackup.
   */
  archive?: string
}

/**
 * Returns the physical backup that a manifest records.
 * @throws INTEGRITY if the manifest has none.
 */
export function getPhysicalBackup({ id, reference, consistency }: Manifest): PhysicalBackup {
  const found = (reference ?? consistency['backup']) as PhysicalBackup | undefined
  if (found) return found
  throw errors.integrity(`the manifest of ${id} has no physical backup`, { object: id })
}

/** Converts a manifest to a base backup for the point-in-time planner. */
export function pitrBaseFromManifest(manifest: Manifest): PitrBase {
  const { consistency } = manifest
  const { label, walStart, walStop, lsnStop, stoppedAt } = getPhysicalBackup(manifest)
  return {
    label,
    timeline: parseSegmentTimeline(walStop),
    systemId: consistency.systemId ?? '',
    walStart,
    walStop,
    // If the end of the backup was not recorded, use the restore point, which is slightly later.
    lsnStop: lsnStop ?? consistency.lsn ?? '0/0',
    stoppedAt: stoppedAt ?? consistency.time,
    ...getRestorePointFields(manifest),
  }
}

/**
 * Returns the restore point and the next transaction ID of a base backup. Only Holdfast's manifest records these
 * values.
 */
export function getRestorePointFields({ consistency }: Manifest): Pick<PitrBase, 'nextXid' | 'restorePoint'> {
  const { restorePoint: name, lsn, nextXid } = consistency
  return {
    nextXid: typeof nextXid === 'string' ? nextXid : undefined,
    restorePoint: name && lsn ? { name, lsn } : undefined,
  }
}

/**
 * The archived WAL and the backups of one cluster. `pg_upgrade` and initdb each start a new cluster, with a new system
 * identifier.
 */
export interface ClusterHistory {
  systemId: string | undefined
  archive: WalArchiveListing
  /** The backups that have a recovery point. */
  bases: PitrBase[]
  /**
   * All backups, if the engine also knows backups without a recovery point. They explain the gaps that pruning has
   * left.
   */
  backups?: PitrBase[]
}

/** Returns the system identifier of the newest cluster, if only earlier clusters have recovery points. */
const findClusterWithoutBackup = ([newest, ...earlier]: readonly ClusterHistory[]): string | undefined =>
  newest?.bases.length === 0 && earlier.some(({ bases }) => bases.length > 0) ? newest.systemId : undefined

/**
 * Computes the recovery windows and gaps of each cluster separately, and returns them with the newest cluster last.
 *
 * @param systems - One history per system identifier, newest first.
 */
export function computeWindowsAcrossSystems(systems: readonly ClusterHistory[]): RecoveryWindows {
  const all = systems.toReversed().map(({ systemId, archive, bases, backups = bases }) => {
    const { windows, gaps } = computePitrWindows(archive, backups, bases)
    return { windows: windows.map((window) => ({ ...window, systemId })), gaps }
  })
  return {
    windows: all.flatMap(({ windows }) => windows),
    gaps: all.flatMap(({ gaps }) => gaps),
    clusterWithoutBackup: findClusterWithoutBackup(systems),
    newestTimeline: systems[0]?.systemId ? findNewestTimeline(systems[0].archive, systems[0].systemId) : undefined,
  }
}

/**
 * Selects the base backup and timeline for a recovery target, in the newest cluster that can reach the target.
 *
 * @param systems - One history per system identifier, newest first.
 * @throws TARGET_OUT_OF_RANGE if the target is the end of the WAL, and only earlier clusters have backups.
 * @throws The error from `choosePitrBase` for the newest cluster with backups, if no cluster can reach the target.
 */
export function selectBaseAcrossSystems(systems: readonly ClusterHistory[], target: ReplayStopTarget): PitrChoice {
  const withoutBackup = findClusterWithoutBackup(systems)
  if (target.endOfLog && withoutBackup !== undefined)
    throw errors.targetOutOfRange(
      `Cannot recover to the latest state: the newest WAL is from the cluster ${withoutBackup}, which has no backup. A new cluster begins with pg_upgrade or initdb`,
      {
        object: withoutBackup,
        next: 'to restore the earlier cluster, choose a recovery point, or a time from holdfast status --window',
      },
    )

  // Every cluster accepts the name of an unknown restore point, so the cluster that is known to have it must be the
  // only candidate.
  const hasRestorePoint = ({ bases }: ClusterHistory) =>
    bases.some(({ restorePoint }) => restorePoint && restorePoint.name === target.name)
  const withBackups = systems.filter(({ bases }) => bases.length > 0)
  const candidates = [systems.filter(hasRestorePoint), withBackups].find(({ length }) => length > 0) ?? systems

  const failures: unknown[] = []
  for (const { archive, bases } of target.endOfLog ? systems.slice(0, 1) : candidates) {
    try {
      return choosePitrBase(bases, target, archive)
    } catch (error) {
      // This cluster reaches the target. The same LSN or transaction ID in an earlier cluster is unrelated.
      if (hasErrorCode(error, 'TARGET_AMBIGUOUS')) throw error
      failures.push(error)
    }
  }
  throw failures[0]
}

/**
 * Throws INPUT_INVALID if the recovery target is an event number, which WAL replay cannot stop at. Call this function
 * before reading the repository, which may be slow or unreachable.
 */
export function rejectSequenceTarget(target: ReplayStopTarget): void {
  if (target.sequence !== undefined)
    throw errors.inputInvalid(
      'Cannot recover a physical source to a sequence number: replay stops at a time, lsn, xid or name',
      {
        object: 'sequence',
        next: 'specify a time, or use a postgres-logical source with an "events" section',
      },
    )
}

/** Returns the highest timeline with archived WAL. Returns undefined if it has no history file, like timeline 1. */
export function findNewestTimeline(
  { histories, segments }: WalArchiveListing,
  systemId: string,
): TimelineSighting | undefined {
  const timeline = segments.reduce((highest, { wal }) => Math.max(highest, parseSegmentTimeline(wal)), 0)
  const forks = histories[timeline]
  const start = forks?.at(-1)
  if (!start) return undefined
  const times = segments.flatMap(({ wal, storedAt }) =>
    parseSegmentTimeline(wal) === timeline ? Date.parse(storedAt) : [],
  )
  const at = new Date(times.reduce((a, b) => Math.max(a, b))).toISOString()
  return { systemId, timeline, lsn: start.lsn, forks, at, isArchived: true }
}
