/**
 * Selects the archived WAL that the point-in-time recovery window no longer needs.
 *
 * Older recovery points stay restorable, because each one contains its own WAL.
 */
import { seconds } from '../../core/duration.ts'
import type { Manifest } from '../../core/records.ts'
import { parseSegmentName } from '../../core/wal.ts'
import { parseWalName } from '../../wal/names.ts'
import type { LogKeeping, LogLeaving } from '../driver.ts'
import { backupOf } from '../postgres-physical/bases.ts'
import type { BasebackupConfig } from './config.ts'

interface OwnFacts {
  archive?: string
  segmentBytes?: number
}

export const factsOf = (manifest: Manifest): OwnFacts => (manifest.consistency['backup'] as OwnFacts | undefined) ?? {}

/**
 * Returns the base backups that cover all times from `since` (epoch milliseconds): the newest backup completed by then and all later
 * backups, oldest first.
 */
export function basesSince(points: readonly Manifest[], since: number): Manifest[] {
  const sorted = points.toSorted((a, b) => Date.parse(a.completedAt) - Date.parse(b.completedAt))
  const first = sorted.findLastIndex(({ completedAt }) => Date.parse(completedAt) <= since)
  return sorted.slice(Math.max(first, 0))
}

export function planLog(
  { wal, pitrWindow }: Pick<BasebackupConfig, 'wal' | 'pitrWindow'>,
  { archive, held, points, unsound = [], before }: LogKeeping,
  now = Date.now(),
): LogLeaving {
  const since = Math.min(before.getTime(), now - seconds(pitrWindow) * 1000)
  const own = points.filter((manifest) => factsOf(manifest).archive === archive)
  const sound = own.filter(({ id }) => !unsound.includes(id))
  const bases = [...basesSince(own, since), ...basesSince(sound, since)]
  if (bases.length === 0 && archive === wal.archive) return { go: [], left: 'no recovery point uses it yet' }
  const { segmentBytes } = factsOf(bases[0] ?? ({ consistency: {} } as Manifest))
  const numberOf = (name: string) => parseSegmentName(name.slice(0, 24), segmentBytes)?.number ?? 0
  // Take the minimum over all bases. After a restore in place to an earlier time, a newer backup may start at a lower WAL position.
  const [from, by] = bases
    .map((manifest) => [numberOf(backupOf(manifest).walStart), manifest.id] as const)
    .reduce((one, other) => (other[0] < one[0] ? other : one), [Number.POSITIVE_INFINITY, ''] as const)
  const old = held
    .filter(({ name, archivedAt }) => archivedAt < before && !['history', 'other'].includes(parseWalName(name).kind))
    .toSorted((a, b) => numberOf(a.name) - numberOf(b.name) || (a.name < b.name ? -1 : 1))
  const go = old.filter(({ name }) => numberOf(name) < from).map(({ name }) => name)
  const needed = old.length - go.length
  return { go, ...(needed > 0 && by !== '' && { needed: { segments: needed, by } }) }
}
