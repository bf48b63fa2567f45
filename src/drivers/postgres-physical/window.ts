/** What can be recovered now, from the engine's backups and its archive. */
import { type PitrBase, type PitrChoice, choosePitrBase, type Windows, windowsOf } from '../../core/planning.ts'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { Archive } from '../../core/wal.ts'
import type { RestoreTarget } from '../driver.ts'
import { baseOfBackup, systemsOf } from './bases.ts'
import type { PhysicalEngine } from './engine.ts'

/** From the first backup of each unbroken run of WAL to its end, per timeline; and the gaps between the runs. */
export async function recoverableWindow(engine: PhysicalEngine): Promise<Windows> {
  const all = (await systemsOf(engine)).reverse().map(({ archive, backups }) =>
    windowsOf(
      archive,
      backups.map((backup) => baseOfBackup(backup)),
    ),
  )
  return { windows: all.flatMap(({ windows }) => windows), gaps: all.flatMap(({ gaps }) => gaps) }
}

/** The backup and timeline that lead to the target; `manifests` add what the engine does not know of its backups. */
export async function planRecovery(
  engine: PhysicalEngine,
  target: RestoreTarget,
  manifests: readonly Manifest[] = [],
): Promise<PitrChoice & { pointId?: string }> {
  // Before the repository is read: it may be slow, or unreachable.
  refuseSequence(target)
  const systems = await systemsOf(engine)
  const manifestOf = ({ label }: { label: string }) => manifests.find(({ reference }) => reference?.label === label)
  const choice = planIn(
    systems.map(({ archive, backups }) => {
      // Where points are given, only they are bases: a backup without a manifest is not Holdfast's to promise.
      const known = backups.filter((backup) => manifests.length === 0 || manifestOf(backup))
      return { archive, bases: known.map((backup) => baseOfBackup(backup, manifestOf(backup))) }
    }),
    target,
  )
  const pointId = systems.flatMap(({ backups }) => backups).find(({ label }) => label === choice.label)?.pointId
  return { ...choice, ...(pointId === undefined ? {} : { pointId }) }
}

/** The newest system first: an upgrade of PostgreSQL makes another one, with an archive of its own. */
export function planIn(systems: readonly { archive: Archive; bases: PitrBase[] }[], target: RestoreTarget): PitrChoice {
  refuseSequence(target)
  const refusals: unknown[] = []
  // The latest state is that of the newest system. A moment may lie before the upgrade that made it.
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
