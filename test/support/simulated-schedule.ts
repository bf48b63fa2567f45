/**
 * Simulates the scheduled backups of a source through the real delta, replication and retention rules. No data is
 * stored.
 */
import { parseConfig } from '../../src/config/load.ts'
import { getSourceConfig, listReplicaTargets } from '../../src/config/lookup.ts'
import { resolveRetentionRules } from '../../src/config/merge-retention-settings.ts'
import { canUseBase, type Increments, planDelta } from '../../src/core/points/delta-policy.ts'
import { formatPointId, kindOfSchedule, type PointKind } from '../../src/core/points/ids.ts'
import { computeRepositoryUsage } from '../../src/core/retention/quota.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import { selectPointsToReplicate } from '../../src/core/retention/replication-policy.ts'
import { planRetention } from '../../src/core/retention/retention-policy.ts'
import { listRunTimes, parseCalendar } from '../../src/core/time/schedule-calendar.ts'
import { newestFirst } from '../../src/core/points/selection-rules.ts'
import { addProjections } from '../../src/monitoring/status/storage-costs.ts'
import { point } from './retention.ts'

export const DAY = 86_400_000
export const FULL_BYTES = 1e9
export const START = Date.parse('2026-03-04T00:00:00Z')

export interface Workload {
  /** The size of a delta with the changes of so many days, as a fraction of the first full backup. */
  changed(days: number): number
  /** The size of a full backup after so many days, in the same unit. 1 by default. */
  size?(days: number): number
  /** `deltas` by default. With `none`, the source is too small for a chunk index. */
  increments?: Increments | 'none'
}

export const sumBytes = (points: readonly PointSummary[]) =>
  points.reduce((sum, { storedBytes }) => sum + storedBytes, 0)

/**
 * @param source - Settings of the source `orders`, as in holdfast.yaml. Its own repository is `hot`, and `dr` is
 *   available for replicas.
 */
export function simulateSchedule(source: object, workload: Workload, more: object = {}) {
  const config = parseConfig(
    JSON.stringify({
      repositories: { hot: { type: 'folder', path: '/hot' }, dr: { type: 'folder', path: '/dr' } },
      encryption: { recipients: ['age1unused'] },
      signing: { keyId: 'a', publicKeys: { a: 'QQ==' } },
      sources: { orders: { driver: 'postgres-logical', connection: 'host=db', repository: 'hot', ...source } },
      ...more,
    }),
    'holdfast.yaml',
  )
  const settings = getSourceConfig(config, 'orders')
  const [replica] = listReplicaTargets(settings)
  const { increments = 'deltas', changed, size = () => 1 } = workload
  /** Newest first. */
  const stored = { hot: [] as PointSummary[], dr: [] as PointSummary[] }
  const peaks = { hot: [] as number[], dr: [] as number[] }
  let day = START
  let seed = 1

  function planBackup(kind: PointKind, at: number): { chain?: PointSummary[]; number?: number } {
    if (increments === 'none') return {}
    if (increments !== 'native')
      return canUseBase(kind, increments) ? planDelta(stored.hot, settings.deltas, 'key', at) : {}
    const base =
      kind === 'full' ? undefined : stored.hot.find(({ parents }) => kind === 'incremental' || parents.length === 0)
    return { chain: base && [...stored.hot.filter(({ id }) => base.parents.includes(id)).reverse(), base] }
  }

  function backUp(kind: PointKind, at: number) {
    const { chain = [], number } = planBackup(kind, at)
    const parent = chain.at(-1)
    // The size of each delta varies by up to 20%.
    seed = (seed * 48_271) % 0x7fffffff
    const fraction = parent
      ? changed((at - Date.parse(parent.createdAt)) / DAY) * (0.8 + (0.4 * seed) / 0x7fffffff)
      : size((at - START) / DAY)
    const createdAt = new Date(at).toISOString()
    const isIndexed = increments !== 'none' && increments !== 'native' && (number ?? 0) % 2 === 0
    stored.hot.unshift(
      point(0, {
        ...{ id: formatPointId(new Date(at), kind), kind, createdAt, completedAt: createdAt, isScheduled: true },
        ...{ parents: chain.map(({ id }) => id), deltaNumber: number, indexKeyId: isIndexed ? 'key' : undefined },
        storedBytes: Math.round(fraction * FULL_BYTES),
      }),
    )
    if (settings.autoVerify) verify(at)
    if (replica && !replica.schedule) replicate(at)
  }

  function verify(at: number) {
    Object.assign(stored.hot[0] ?? {}, {
      verified: true,
      verification: { depth: 'full', at: new Date(at).toISOString(), ok: true },
    })
  }

  function replicate(at: number) {
    const options = { ...replica, rules: resolveRetentionRules(settings, 'dr'), maxPoints: 1000 }
    const ids = selectPointsToReplicate(stored.hot, stored.dr, options, new Date(at)).points.map(({ id }) => id)
    stored.dr = [...stored.dr, ...stored.hot.filter(({ id }) => ids.includes(id))].sort(newestFirst)
  }

  function prune(at: number) {
    for (const name of ['hot', 'dr'] as const) {
      const { keep } = planRetention(stored[name], resolveRetentionRules(settings, name), new Date(at), {
        healthy: true,
      })
      const kept = new Set(keep.map(({ id }) => id))
      stored[name] = stored[name].filter(({ id }) => kept.has(id))
      peaks[name].push(sumBytes(stored[name]))
    }
  }

  const jobs = Object.entries({ ...settings.schedules, ...(replica?.schedule && { replicate: replica.schedule }) })
  return {
    config,
    stored,

    /**
     * Runs the schedules, and returns the most bytes that each repository held after a prune. To save time, it prunes
     * at most every 6 hours.
     */
    run(days: number) {
      Object.assign(peaks, { hot: [], dr: [] })
      let prunedAt = 0
      for (const end = day + days * DAY; day < end; day += DAY) {
        const runs = jobs.flatMap(([name, { calendar }]) =>
          listRunTimes(parseCalendar(calendar), day).map((at) => ({ name, at })),
        )
        for (const { name, at } of runs.sort((a, b) => a.at - b.at)) {
          const kind = kindOfSchedule(name)
          if (name === 'verify') verify(at)
          if (name === 'replicate') replicate(at)
          if (kind) backUp(kind, at)
          if (!kind || at - prunedAt < DAY / 4) continue
          prune(at)
          prunedAt = at
        }
      }
      return { hot: Math.max(...peaks.hot), dr: Math.max(...peaks.dr) }
    },

    /** Returns the usage of each repository as the status reports it. */
    project() {
      const byRepository = new Map(Object.entries(stored))
      const repositories = [...byRepository].map(([name, points]) =>
        computeRepositoryUsage(name, config.repositories[name]?.limit ?? {}, points),
      )
      const [hot, dr] = addProjections(config, { byRepository, repositories })
      return { hot, dr }
    },
  }
}
