/**
 * Converts the manifests of physical backups to the input for point-in-time recovery planning, and selects the base backup for a target.
 */
import { errors } from '../../core/errors.ts'
import { choosePitrBase, type PitrBase, type PitrChoice } from '../../core/pitr-plan.ts'
import type { Manifest } from '../../core/records.ts'
import { parseSegmentTimeline, type WalArchiveListing } from '../../core/wal-lsns.ts'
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
  /** Name of the archive that holds the WAL written after this backup. Set only for backups taken with pg_basebackup. */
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

/** Returns the restore point and the next transaction ID of a base backup. Only Holdfast's manifest records these values. */
export function getRestorePointFields({ consistency }: Manifest): Pick<PitrBase, 'nextXid' | 'restorePoint'> {
  const { restorePoint: name, lsn, nextXid } = consistency
  return { nextXid: typeof nextXid === 'string' ? nextXid : undefined, restorePoint: name && lsn ? { name, lsn } : undefined }
}

/**
 * Selects the base backup and timeline for a recovery target. A major upgrade of PostgreSQL starts a separate history of backups and WAL,
 * under a new system identifier. Uses the newest history that can reach the target.
 *
 * @param systems - One history per system identifier, newest first.
 * @throws The error from `choosePitrBase` for the newest history, if no history can reach the target.
 */
export function selectBaseAcrossSystems(
  systems: readonly { archive: WalArchiveListing; bases: PitrBase[] }[],
  target: ReplayStopTarget,
): PitrChoice {
  const failures: unknown[] = []
  // `latest` always uses the newest system identifier. Other targets may be earlier than a major upgrade.
  for (const { archive, bases } of target.endOfLog ? systems.slice(0, 1) : systems) {
    try {
      return choosePitrBase(bases, target, archive)
    } catch (error) {
      failures.push(error)
    }
  }
  throw failures[0]
}

/**
 * Throws INPUT_INVALID if the recovery target is an event number, which WAL replay cannot stop at. Call this function before reading the
 * repository, which may be slow or unreachable.
 */
export function rejectSequenceTarget(target: ReplayStopTarget): void {
  if (target.sequence !== undefined)
    throw errors.inputInvalid('Cannot recover a physical source to a sequence number: replay stops at a time, lsn, xid or name', {
      object: 'sequence',
      next: 'specify a time, or use a postgres-logical source with an "events" section',
    })
}
