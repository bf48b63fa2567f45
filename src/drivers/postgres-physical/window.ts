import { type PitrBase, type PitrChoice, choosePitrBase, type Windows, windowsOf } from '../../core/planning.ts'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { Archive } from '../../core/wal.ts'
import type { RestoreTarget } from '../driver.ts'
import { baseOfBackup, systemsOf } from './bases.ts'
import type { PhysicalEngine } from './engine.ts'

/**
 * Returns the recoverable windows and the gaps between them. A window spans one continuous range of WAL on a timeline, starting at its
 * first backup.
 */
export async function recoverableWindow(engine: PhysicalEngine): Promise<Windows> {
  const all = (await systemsOf(engine)).reverse().map(({ archive, backups }) =>
    windowsOf(
      archive,
      backups.map((backup) => baseOfBackup(backup)),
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
  target: RestoreTarget,
  manifests: readonly Manifest[] = [],
): Promise<PitrChoice & { pointId?: string }> {
  // Validate the target first, because the repository may be slow or unreachable.
  refuseSequence(target)
  const systems = await systemsOf(engine)
  const manifestOf = ({ label }: { label: string }) => manifests.find(({ reference }) => reference?.label === label)
  const choice = planIn(
    systems.map(({ archive, backups }) => {
      // If manifests are given, only backups that have one are candidates. Holdfast makes no guarantees about other backups.
      const known = backups.filter((backup) => manifests.length === 0 || manifestOf(backup))
      return { archive, bases: known.map((backup) => baseOfBackup(backup, manifestOf(backup))) }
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
export function planIn(systems: readonly { archive: Archive; bases: PitrBase[] }[], target: RestoreTarget): PitrChoice {
  refuseSequence(target)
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

function refuseSequence(target: RestoreTarget): void {
  if (target.sequence !== undefined)
    throw new HoldfastError('INPUT_INVALID', 'a physical source knows no sequence of events: it stops at a time, lsn, xid or name', {
      object: 'sequence',
      next: 'give the time, or a source of driver postgres-events',
    })
}
