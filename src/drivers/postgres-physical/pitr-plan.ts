/** Plans point-in-time recovery: describes base backups, computes the recoverable windows and selects the base backup for a target. */
import { errors } from '../../core/errors.ts'
import { choosePitrBase, computePitrWindows, type PitrBase, type PitrChoice, type RecoveryWindows } from '../../core/pitr-plan.ts'
import type { EngineBackupReference, Manifest } from '../../core/records.ts'
import { parseSegmentTimeline, type WalArchiveListing } from '../../core/wal.ts'
import type { ReplayStopTarget } from '../job.ts'
import type { EngineBackup, PhysicalEngine } from './engine.ts'

/** A physical backup as recorded in a manifest, whether its files are in pgBackRest or in the recovery point. */
export interface PhysicalBackup {
  label: string
  walStart: string
  walStop: string
  /** Digest of the backup program's own file list. */
  manifestDigest: string
  lsnStop?: unknown
  stoppedAt?: unknown
  /** Role and database of the backup connection. Connections to a restored instance use them too. */
  role?: unknown
  database?: unknown
}

/**
 * Returns the physical backup that a manifest records.
 * @throws INTEGRITY if the manifest has none.
 */
export function getPhysicalBackup({ id, reference, consistency }: Manifest): PhysicalBackup {
  const found = reference ?? (consistency['backup'] as PhysicalBackup | undefined)
  if (found) return found
  throw errors.integrity(`the manifest of ${id} has no physical backup`, { object: id })
}

/**
 * Returns the manifest's reference to a backup in the pgBackRest repository.
 * @throws INTEGRITY if the manifest has none.
 */
export function getBackupReference({ id, reference }: Manifest): EngineBackupReference {
  if (reference) return reference
  throw errors.integrity(`the manifest of ${id} names no physical backup`, { object: id })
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
    lsnStop: asString(lsnStop) ?? consistency.lsn ?? '0/0',
    stoppedAt: asString(stoppedAt) ?? consistency.time,
    ...getRestorePointFields(manifest),
  }
}

export function pitrBaseFromBackup(backup: EngineBackup, manifest?: Manifest): PitrBase {
  const { label, timeline, systemId, walStart, walStop, lsnStop, stoppedAt } = backup
  return { label, timeline, systemId, walStart, walStop, lsnStop, stoppedAt, ...(manifest ? getRestorePointFields(manifest) : {}) }
}

export interface DatabaseSystemBackups {
  archive: WalArchiveListing
  backups: EngineBackup[]
}

/**
 * Groups backups and WAL archives by database system, newest first. Each major upgrade of PostgreSQL creates a new system with its own
 * archive.
 */
export async function listDatabaseSystems(engine: PhysicalEngine): Promise<[DatabaseSystemBackups, ...DatabaseSystemBackups[]]> {
  const { backups, systemId } = await engine.info()
  const system = async (id: string | undefined): Promise<DatabaseSystemBackups> => ({
    archive: await engine.archive(id),
    backups: backups.filter((backup) => backup.systemId === id),
  })
  const others = new Set(backups.map((backup) => backup.systemId).reverse())
  others.delete(systemId ?? '')
  return Promise.all([system(systemId), ...[...others].map(system)])
}

function getRestorePointFields({ consistency }: Manifest): Pick<PitrBase, 'nextXid' | 'restorePoint'> {
  const nextXid = asString(consistency.nextXid)
  const { restorePoint: name, lsn } = consistency
  return { ...(nextXid ? { nextXid } : {}), ...(name && lsn ? { restorePoint: { name, lsn } } : {}) }
}

const asString = (value: unknown): string | undefined => (typeof value === 'string' ? value : undefined)

/**
 * Returns the recoverable windows and the gaps between them. A window spans one continuous range of WAL on a timeline, starting at its
 * first backup.
 */
export async function listRecoverableWindows(engine: PhysicalEngine): Promise<RecoveryWindows> {
  const all = (await listDatabaseSystems(engine)).reverse().map(({ archive, backups }) =>
    computePitrWindows(
      archive,
      backups.map((backup) => pitrBaseFromBackup(backup)),
    ),
  )
  return { windows: all.flatMap(({ windows }) => windows), gaps: all.flatMap(({ gaps }) => gaps) }
}

/**
 * Selects the base backup and timeline for a target. `manifests` supply the restore points and transaction IDs that pgBackRest does not
 * record.
 */
export async function planRecovery(
  engine: PhysicalEngine,
  target: ReplayStopTarget,
  manifests: readonly Manifest[] = [],
): Promise<PitrChoice & { pointId?: string }> {
  // Validate the target first, because the repository may be slow or unreachable.
  rejectSequenceTarget(target)
  const systems = await listDatabaseSystems(engine)
  const manifestOf = ({ label }: { label: string }) => manifests.find(({ reference }) => reference?.label === label)
  const choice = selectBaseAcrossSystems(
    systems.map(({ archive, backups }) => {
      // If manifests are given, only backups that have one are candidates. Holdfast makes no guarantees about other backups.
      const known = backups.filter((backup) => manifests.length === 0 || manifestOf(backup))
      return { archive, bases: known.map((backup) => pitrBaseFromBackup(backup, manifestOf(backup))) }
    }),
    target,
  )
  const pointId = systems.flatMap(({ backups }) => backups).find(({ label }) => label === choice.label)?.pointId
  return { ...choice, ...(pointId === undefined ? {} : { pointId }) }
}

/**
 * Selects the base backup and timeline for a target from the first database system that can reach it.
 *
 * @param systems - Newest first. Each major upgrade of PostgreSQL creates a new system.
 * @throws INPUT_INVALID for a `sequence` target, or the planner's error for the newest system if no system can reach the target.
 */
export function selectBaseAcrossSystems(
  systems: readonly { archive: WalArchiveListing; bases: PitrBase[] }[],
  target: ReplayStopTarget,
): PitrChoice {
  rejectSequenceTarget(target)
  const refusals: unknown[] = []
  // `latest` always means the newest system. Other targets may precede the upgrade that created it.
  for (const { archive, bases } of target.latest ? systems.slice(0, 1) : systems) {
    try {
      return choosePitrBase(bases, target, archive)
    } catch (error) {
      refusals.push(error)
    }
  }
  throw refusals[0]
}

function rejectSequenceTarget(target: ReplayStopTarget): void {
  if (target.sequence !== undefined)
    throw errors.inputInvalid('a physical source knows no sequence of events: it stops at a time, lsn, xid or name', {
      object: 'sequence',
      next: 'give the time, or a postgres-logical source with the section events',
    })
}
