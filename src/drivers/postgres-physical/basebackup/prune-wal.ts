/**
 * Selects the archived WAL that the point-in-time recovery window no longer needs.
 *
 * Older recovery points stay restorable, because each one contains its own WAL.
 */
import { parseDurationSeconds } from '../../../core/format.ts'
import type { Manifest } from '../../../core/records.ts'
import { parseSegmentName } from '../../../core/wal.ts'
import { parseWalName } from '../../../repository/wal/layout.ts'
import type { WalPruneRequest } from '../../capabilities.ts'
import { getPhysicalBackup, type PhysicalBackup } from '../pitr-plan.ts'
import type { BasebackupConfig } from '../config.ts'
import { planArchivePruning, type WalPrunePlan } from '../../../core/wal-retention.ts'

/** Returns the name of the archive that continues a backup, or undefined for a recovery point of another engine. */
export const getArchiveName = ({ consistency }: Manifest): string | undefined =>
  (consistency['backup'] as PhysicalBackup | undefined)?.archive

/**
 * Returns the base backups that cover all times from `since` (epoch milliseconds): the newest backup completed by then and all later
 * backups, oldest first.
 */
export function selectBasesSince(points: readonly Manifest[], since: number): Manifest[] {
  const sorted = points.toSorted((a, b) => Date.parse(a.completedAt) - Date.parse(b.completedAt))
  const first = sorted.findLastIndex(({ completedAt }) => Date.parse(completedAt) <= since)
  return sorted.slice(Math.max(first, 0))
}

export function planWalPruning(
  { wal, pitrWindow }: Pick<BasebackupConfig, 'wal' | 'pitrWindow'>,
  { archive, files, points, unusable = [], before }: WalPruneRequest,
  now = Date.now(),
): WalPrunePlan {
  const since = Math.min(before.getTime(), now - parseDurationSeconds(pitrWindow) * 1000)
  const own = points.filter((manifest) => getArchiveName(manifest) === archive)
  const usable = own.filter(({ id }) => !unusable.includes(id))
  const bases = [...selectBasesSince(own, since), ...selectBasesSince(usable, since)]
  const segmentBytes = bases[0] && getPhysicalBackup(bases[0]).segmentBytes
  const numberOf = (name: string) => parseSegmentName(name.slice(0, 24), segmentBytes)?.number ?? 0
  // Take the minimum over all bases. After a restore in place to an earlier time, a newer backup may start at a lower WAL position.
  const [oldest] = bases
    .map((manifest) => ({ id: manifest.id, position: numberOf(getPhysicalBackup(manifest).walStart) }))
    .sort((a, b) => a.position - b.position)
  // Timelines overlap, so a recent file may precede expired ones. It is left out here, or it would stop the pruning.
  const expired = files
    .filter(({ name, archivedAt }) => archivedAt < before && !['history', 'other'].includes(parseWalName(name).kind))
    .map((file) => ({ ...file, position: numberOf(file.name) }))
    .sort((a, b) => a.position - b.position || (a.name < b.name ? -1 : 1))
  return planArchivePruning(expired, { before, oldest, isCurrent: archive === wal.archive })
}
