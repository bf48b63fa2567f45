/** Builds recovery point summaries for retention tests, by age in days relative to a fixed time. */
import { formatPointId } from '../../src/core/points/ids.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import type { RetentionRules } from '../../src/core/retention/retention-policy.ts'

export const NOW = new Date('2026-03-31T12:00:00Z')
const DAY = 86_400_000
export const NONE: RetentionRules = { keepLast: 1, daily: 0, weekly: 0, monthly: 0, yearly: 0 }
type Verification = NonNullable<PointSummary['verification']>

export function point(daysAgo: number, more: Partial<PointSummary> = {}): PointSummary {
  const at = new Date(NOW.getTime() - daysAgo * DAY)
  const kind = more.kind ?? 'scheduled'
  return {
    source: 'orders',
    id: formatPointId(at, kind),
    kind,
    driver: 'postgres-logical',
    createdAt: at.toISOString(),
    completedAt: at.toISOString(),
    sizeBytes: 1,
    storedBytes: 1,
    fileCount: 1,
    tags: [],
    parents: [],
    held: false,
    verified: false,
    ...more,
  }
}
export const verified = {
  verified: true,
  verification: { depth: 'full', at: NOW.toISOString(), ok: true } as Verification,
}
export const failed = {
  verified: false,
  verification: { depth: 'full', at: NOW.toISOString(), ok: false } as Verification,
}
