import { type PitrBase, type PitrChoice, choosePitrBase, type RecoveryWindows, computePitrWindows } from '../../core/planning.ts'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { WalArchiveListing } from '../../core/wal.ts'
import type { ReplayStopTarget } from '../driver.ts'
import { pitrBaseFromBackup, listDatabaseSystems } from './bases.ts'
import type { PhysicalEngine } from './engine.ts'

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
    throw new HoldfastError('INPUT_INVALID', 'a physical source knows no sequence of events: it stops at a time, lsn, xid or name', {
      object: 'sequence',
      next: 'give the time, or a source of driver postgres-events',
    })
}
