/** What of the archived log no recovery point is replayed with any more: all before the entry of the oldest that goes with it. */
import { findEntryGaps } from '../../core/log.ts'
import { planLogExpiry } from '../../core/log-expiry.ts'
import type { Manifest } from '../../core/records.ts'
import type { LogRetentionRequest, LogRetentionPlan } from '../driver.ts'
import type { RaftClusterConfig } from './config.ts'
import { getInventoryValue } from './parts.ts'
import { getArchiveName, getSegmentPattern, parseSegments } from './wal.ts'

/** Selects the WAL segments to prune: the segments that precede the oldest recovery point that uses the archive. */
export function planWalPruning(
  { wal }: Pick<RaftClusterConfig, 'wal'>,
  { archive, held, points, before }: LogRetentionRequest,
): LogRetentionPlan {
  const [oldest] = points
    .filter((manifest) => getInventoryValue(manifest, 'wal', 'archive') === archive)
    .sort((a, b) => getLastEntry(a) - getLastEntry(b) || (a.id < b.id ? -1 : 1))
  // Keep the current archive even if no recovery point uses it yet. An unused archive from before a restore can be pruned entirely.
  if (!oldest && wal && getArchiveName(wal) === archive) return { go: [], left: 'no recovery point uses it yet' }
  const segments = parseSegments(getSegmentPattern(wal), held)
  const { go, needed } = planLogExpiry(segments, oldest ? getLastEntry(oldest) : Number.POSITIVE_INFINITY, before)
  const gaps = oldest ? findEntryGaps(segments, getLastEntry(oldest)) : []
  return {
    go,
    ...(oldest && needed > 0 && { needed: { segments: needed, by: oldest.id } }),
    ...(oldest && gaps.length > 0 && { missing: { gaps, after: oldest.id } }),
  }
}

/** Returns the last entry in a recovery point. Defaults to 0, so that all segments are kept. */
const getLastEntry = (manifest: Manifest): number => Number(getInventoryValue(manifest, 'snapshot', 'index') ?? 0)
