/**
 * Selects the archived WAL that the point-in-time recovery window no longer needs.
 *
 * Older recovery points stay restorable, because each one contains its own WAL.
 */
import { parseDurationSeconds } from '../../../core/format.ts'
import type { Manifest } from '../../../core/records.ts'
import { parseSegmentName } from '../../../core/wal.ts'
import { parseWalName } from '../../../repository/wal/layout.ts'
import type { LogRetentionRequest, LogRetentionPlan } from '../../capabilities.ts'
import { getPhysicalBackup, type PhysicalBackup } from '../pitr-plan.ts'
import type { BasebackupConfig } from '../config.ts'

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
  { archive, held, points, unusable = [], before }: LogRetentionRequest,
  now = Date.now(),
): LogRetentionPlan {
  const since = Math.min(before.getTime(), now - parseDurationSeconds(pitrWindow) * 1000)
  const own = points.filter((manifest) => getArchiveName(manifest) === archive)
  const usable = own.filter(({ id }) => !unusable.includes(id))
  const bases = [...selectBasesSince(own, since), ...selectBasesSince(usable, since)]
  if (bases.length === 0 && archive === wal.archive) return { go: [], left: 'no recovery point uses it yet' }
  const segmentBytes = bases[0] && getPhysicalBackup(bases[0]).segmentBytes
  const numberOf = (name: string) => parseSegmentName(name.slice(0, 24), segmentBytes)?.number ?? 0
  // Take the minimum over all bases. After a restore in place to an earlier time, a newer backup may start at a lower WAL position.
  const [from, by] = bases
    .map((manifest) => [numberOf(getPhysicalBackup(manifest).walStart), manifest.id] as const)
    .reduce((one, other) => (other[0] < one[0] ? other : one), [Number.POSITIVE_INFINITY, ''] as const)
  const old = held
    .filter(({ name, archivedAt }) => archivedAt < before && !['history', 'other'].includes(parseWalName(name).kind))
    .toSorted((a, b) => numberOf(a.name) - numberOf(b.name) || (a.name < b.name ? -1 : 1))
  const prunable = old.filter(({ name }) => numberOf(name) < from).map(({ name }) => name)
  const needed = old.length - prunable.length
  return { go: prunable, ...(needed > 0 && by !== '' && { needed: { segments: needed, by } }) }
}
