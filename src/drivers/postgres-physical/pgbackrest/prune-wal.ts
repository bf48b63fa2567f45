/**
 * Prunes WAL that is older than the point-in-time recovery window, except the WAL that remaining backups need to become
 * consistent.
 */
import type { ArchiveExpiry } from '../../../contract/results.ts'
import { parseDurationMs } from '../../../core/format.ts'
import type { Manifest } from '../../../core/records/schemas.ts'
import { type ArchivedBackup, listWindowBaseLabels, planWalExpiry } from '../../../core/wal/wal-retention.ts'
import type { WalRetentionRequest } from '../../../driver-kit/capabilities.ts'
import type { StanzaBackup } from './client.ts'
import { listDatabaseSystems, type Stanza } from './stanza.ts'
import { hasBundledWal } from '../bundled-wal.ts'

const NOTHING_PRUNED = { segments: 0, bytes: 0 }
const BACKUP_RUNNING = 'a backup is running: the next retention run continues'

export async function expireArchive(
  stanza: Stanza,
  { window, points, pruned = [], dryRun }: WalRetentionRequest,
  now = Date.now(),
): Promise<ArchiveExpiry> {
  const [{ backups, busy }, archive] = await Promise.all([stanza.info(), stanza.archive()])
  if (busy) return { ...NOTHING_PRUNED, skipReason: BACKUP_RUNNING }
  const prunedLabels = new Set(pruned.flatMap(({ reference }) => reference?.label ?? []))
  const remaining = backups.filter(({ label }) => !prunedLabels.has(label))
  const plan = planWalExpiry(archive, remaining.map(toArchivedBackup(points)), now - parseDurationMs(window))
  if ('skipReason' in plan) return { ...NOTHING_PRUNED, ...plan }
  const pointWithoutWal = points.find(
    ({ manifest }) => plan.backupsOnly.includes(getLabel(manifest)) && !hasBundledWal(manifest),
  )
  if (pointWithoutWal) {
    const skipReason = `${pointWithoutWal.manifest.id} needs the archive, because it does not contain the WAL up to its restore point`
    return { ...NOTHING_PRUNED, skipReason }
  }
  const expired = new Set(plan.segments)
  const bytes = archive.segments.reduce(
    (sum, segment) => sum + (expired.has(segment.wal) ? (segment.bytes ?? 0) : 0),
    0,
  )
  if (!dryRun && expired.size > 0) {
    // pgBackRest counts retention from its newest backup. If a backup was added since the plan, it would delete WAL
    // that the plan keeps.
    const now = await stanza.info()
    if (now.busy || now.backups.map(({ label }) => label).join() !== backups.map(({ label }) => label).join())
      return { ...NOTHING_PRUNED, skipReason: BACKUP_RUNNING }
    await stanza.expireWal(plan.keepFulls)
  }
  return { segments: expired.size, bytes }
}

const getLabel = ({ reference }: Manifest) => reference?.label ?? ''

/**
 * Returns the labels of the base backups that the point-in-time recovery window needs, even if retention rules would
 * prune their recovery points.
 */
export async function findBases(
  stanza: Stanza,
  { window, points }: Pick<WalRetentionRequest, 'window' | 'points'>,
  now = Date.now(),
): Promise<string[]> {
  const systems = await listDatabaseSystems(stanza)
  return systems.flatMap(({ archive, backups }) =>
    listWindowBaseLabels(archive, backups.map(toArchivedBackup(points)), now - parseDurationMs(window)),
  )
}

/**
 * Returns a function that converts a pgBackRest backup to the input for WAL pruning. If the backup is a usable recovery
 * point in `points`, the result has `base: true`, and `stoppedAt` is the completion time that Holdfast recorded.
 *
 * Backup retention uses the same completion time, so WAL pruning and backup retention agree on the age of each backup.
 */
function toArchivedBackup(points: WalRetentionRequest['points']): (backup: StanzaBackup) => ArchivedBackup {
  const bases = new Map(
    points.filter(({ usable }) => usable).map(({ manifest }) => [getLabel(manifest), manifest.completedAt]),
  )
  return (backup) => {
    const completedAt = bases.get(backup.label)
    return { ...backup, base: completedAt !== undefined, stoppedAt: completedAt ?? backup.stoppedAt }
  }
}
