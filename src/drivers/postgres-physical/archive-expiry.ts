/** Prunes WAL that is older than the point-in-time recovery window, except the WAL that remaining backups need to become consistent. */
import type { ArchiveExpiry } from '../../contract/results.ts'
import { seconds } from '../../core/duration.ts'
import type { Manifest } from '../../core/records.ts'
import { type ArchivedBackup, basesOfWindow, planWalExpiry } from '../../core/wal-expiry.ts'
import type { ArchiveKeeping } from '../driver.ts'
import { baseOfBackup, systemsOf } from './bases.ts'
import type { EngineBackup, PhysicalEngine } from './engine.ts'
import { hasOwnWal } from './own-wal.ts'

const NOTHING = { segments: 0, bytes: 0 }
const MEANWHILE = 'a backup is running: the next retention run continues'

export async function expireArchive(
  engine: PhysicalEngine,
  { window, points, leaving = [], dryRun }: ArchiveKeeping,
  now = Date.now(),
): Promise<ArchiveExpiry> {
  const [{ backups, busy }, archive] = await Promise.all([engine.info(), engine.archive()])
  if (busy) return { ...NOTHING, left: MEANWHILE }
  const gone = new Set(leaving.flatMap(({ reference }) => reference?.label ?? []))
  const staying = backups.filter(({ label }) => !gone.has(label))
  const plan = planWalExpiry(archive, staying.map(asArchived(points)), now - seconds(window) * 1000)
  if ('left' in plan) return { ...NOTHING, ...plan }
  const without = points.find(({ manifest }) => plan.alone.includes(labelOf(manifest)) && !hasOwnWal(manifest))
  if (without)
    return {
      segments: 0,
      bytes: 0,
      left: `${without.manifest.id} needs the archive, because an old version of Holdfast stored it without its own WAL`,
    }
  const expired = new Set(plan.segments)
  const bytes = archive.segments.reduce((sum, segment) => sum + (expired.has(segment.wal) ? (segment.bytes ?? 0) : 0), 0)
  if (!dryRun && expired.size > 0) {
    // pgBackRest counts retention from its newest backup. If a backup was added since the plan, it would delete WAL that the plan keeps.
    const now = await engine.info()
    if (now.busy || now.backups.map(({ label }) => label).join() !== backups.map(({ label }) => label).join())
      return { ...NOTHING, left: MEANWHILE }
    await engine.expireWal(plan.keepFulls)
  }
  return { segments: expired.size, bytes }
}

const labelOf = ({ reference }: Manifest) => reference?.label ?? ''

/** Returns the labels of the backups that the recovery window needs, regardless of the retention rules for their recovery points. */
export async function findBases(
  engine: PhysicalEngine,
  { window, points }: Pick<ArchiveKeeping, 'window' | 'points'>,
  now = Date.now(),
): Promise<string[]> {
  const systems = await systemsOf(engine)
  return systems.flatMap(({ archive, backups }) => basesOfWindow(archive, backups.map(asArchived(points)), now - seconds(window) * 1000))
}

/**
 * Returns a converter to the planner's backup type. It dates a backup by the completion time of its recovery point, because retention uses
 * that time to find the start of the window.
 */
function asArchived(points: ArchiveKeeping['points']): (backup: EngineBackup) => ArchivedBackup {
  const bases = new Map(points.filter(({ sound }) => sound).map(({ manifest }) => [labelOf(manifest), manifest.completedAt]))
  return (backup) => {
    const completedAt = bases.get(backup.label)
    const { type, needs, stoppedAt } = backup
    return { ...baseOfBackup(backup), type, needs, base: completedAt !== undefined, stoppedAt: completedAt ?? stoppedAt }
  }
}
