/** Plans point-in-time recovery: describes base backups, computes the recoverable windows and selects the base backup for a target. */
import { HoldfastError } from '../../core/errors.ts'
import type { PitrBase } from '../../core/planning.ts'
import type { Manifest, EngineBackupReference } from '../../core/records.ts'
import { type WalArchiveListing, parseSegmentTimeline } from '../../core/wal.ts'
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
  throw new HoldfastError('INTEGRITY', `the manifest of ${id} has no physical backup`, { object: id })
}

/**
 * Returns the manifest's reference to a backup in the pgBackRest repository.
 * @throws INTEGRITY if the manifest has none.
 */
export function getBackupReference({ id, reference }: Manifest): EngineBackupReference {
  if (reference) return reference
  throw new HoldfastError('INTEGRITY', `the manifest of ${id} names no physical backup`, { object: id })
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
