/** What all captures of one worker share, by repository: the bandwidth of the moment, and turns. */
import type { RepositoryLimits } from '../activities/services.ts'
import type { BandwidthConfig } from '../src/config/schema/limits.ts'
import type { RepositoryConfig } from '../src/config/schema.ts'
import { bytesOf } from '../src/core/duration.ts'
import { clockOf, covers, parseSpan } from '../src/core/windows.ts'
import { createBandwidth } from '../src/pipeline/bandwidth.ts'
import { createTurns } from '../src/pipeline/turns.ts'

/** Extra slots for safety backups beyond the concurrency limit, because applications are down while they run. */
const SAFETY_BACKUPS = 1

/** Creates a lookup of each repository's bandwidth and concurrency limits, which all activities of a worker share. */
export function createLimits(repositories: Readonly<Record<string, RepositoryConfig>>): (repository: string) => RepositoryLimits {
  const made = new Map<string, RepositoryLimits>()
  return (name) => {
    const found = made.get(name)
    if (found) return found
    const { bandwidth, concurrentBackups } = repositories[name] ?? {}
    const limits: RepositoryLimits = {
      ...(bandwidth && { bandwidth: createBandwidth(limitNow(bandwidth)) }),
      ...(concurrentBackups !== undefined && { turns: createTurns(concurrentBackups, SAFETY_BACKUPS) }),
    }
    made.set(name, limits)
    return limits
  }
}

/** Creates a function that returns the current bandwidth limit in bytes per second, or undefined if there is none. */
export function limitNow({ limit, at, timezone }: BandwidthConfig, now = () => new Date()): () => number | undefined {
  const clock = clockOf(timezone)
  const spans = at.map((one) => ({ span: parseSpan(one.window), limit: bytesOf(one.limit) }))
  const otherwise = limit === undefined ? undefined : bytesOf(limit)
  return () => {
    const { day, minute } = clock(now())
    return spans.find(({ span }) => covers(span, day, minute))?.limit ?? otherwise
  }
}
