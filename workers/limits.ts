/** What all captures of one worker share, by repository: the bandwidth of the moment, and turns. */
import type { RepositoryLimits } from '../activities/services.ts'
import type { BandwidthConfig } from '../src/config/schema/limits.ts'
import type { RepositoryConfig } from '../src/config/schema.ts'
import { parseSizeBytes } from '../src/core/duration.ts'
import { createLocalClock, isInWeeklyWindow, parseWeeklyWindow } from '../src/core/windows.ts'
import { createBandwidthLimiter } from '../src/pipeline/bandwidth.ts'
import { createSemaphore } from '../src/pipeline/turns.ts'

/** Extra slots for safety backups beyond the concurrency limit, because applications are down while they run. */
const SAFETY_BACKUP_SLOTS = 1

/** Creates a lookup of each repository's bandwidth and concurrency limits, which all activities of a worker share. */
export function createLimits(repositories: Readonly<Record<string, RepositoryConfig>>): (repository: string) => RepositoryLimits {
  const cache = new Map<string, RepositoryLimits>()
  return (name) => {
    const found = cache.get(name)
    if (found) return found
    const { bandwidth, concurrentBackups } = repositories[name] ?? {}
    const limits: RepositoryLimits = {
      ...(bandwidth && { bandwidth: createBandwidthLimiter(createBandwidthSchedule(bandwidth)) }),
      ...(concurrentBackups !== undefined && { turns: createSemaphore(concurrentBackups, SAFETY_BACKUP_SLOTS) }),
    }
    cache.set(name, limits)
    return limits
  }
}

/** Creates a function that returns the current bandwidth limit in bytes per second, or undefined if there is none. */
export function createBandwidthSchedule({ limit, at, timezone }: BandwidthConfig, now = () => new Date()): () => number | undefined {
  const clock = createLocalClock(timezone)
  const spans = at.map((one) => ({ span: parseWeeklyWindow(one.window), limit: parseSizeBytes(one.limit) }))
  const otherwise = limit === undefined ? undefined : parseSizeBytes(limit)
  return () => {
    const { day, minute } = clock(now())
    return spans.find(({ span }) => isInWeeklyWindow(span, day, minute))?.limit ?? otherwise
  }
}
