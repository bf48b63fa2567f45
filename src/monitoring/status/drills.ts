/**
 * Decides whether each configured drill still counts. Reads the audit log, because drills are rarer than Temporal's
 * retention period.
 */
import { getDrillSubject, hashDrillPlan } from '../../config/drill-plan.ts'
import type { Config, DrillConfig } from '../../config/schema.ts'
import type { DrillIdentity, DrillScope, DrillVerdict } from '../../contract/drills.ts'
import { formatTimeSpan, parseDurationSeconds } from '../../core/format.ts'
import { longestInterval, parseCalendar } from '../../core/time/schedule-calendar.ts'
import { listRecoveryRecords, readAuditRecords } from './audit-records.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'
import { createKeyedCache } from '../../util/concurrency/cache.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'

/** A finished run of a drill. `at` is the time of its end, and `runId` identifies its report. */
interface DrillRun {
  at: string
  runId: string
  verdict: DrillVerdict
  planHash: string
}

/**
 * The standing of a drill. Cancelled and interrupted runs neither pass nor fail it.
 *
 * - `passed`: it passed with the current plan, within its interval.
 * - `failed`: its last completed run failed.
 * - `planChanged`: it passed, but the tested configuration has changed since.
 * - `overdue`: it has not passed within the interval of its schedule.
 * - `notRun`: it has never passed or failed, and is not overdue yet.
 * - `unknown`: a repository cannot be read, and the others have no record of the drill.
 */
export type DrillState = 'passed' | 'failed' | 'planChanged' | 'overdue' | 'notRun' | 'unknown'

export interface DrillStatus {
  drill: string
  scope: DrillScope
  subject: string
  state: DrillState
  /** The newest run that passed or failed. */
  last?: DrillRun
  lastPassed?: DrillRun
  /** The time after which the drill is overdue. Absent without a schedule, and until the drill was first due or run. */
  overdueAt?: string
}

/**
 * The time by which a drill may be late, for its approval and its own duration. The notice period and the stay are
 * added where they apply.
 */
const GRACE_SECONDS = 86_400

/**
 * Computes the standing of a drill. Performs no I/O.
 *
 * @param runs - The runs of the drill, newest first, back to its last passed run.
 * @param firstStartedAt - The earliest known time at which its schedule started a run, which may still be waiting.
 * @param now - The current time in epoch milliseconds.
 */
function assessDrill(
  config: Config,
  [drill, settings]: [string, DrillConfig],
  { runs, firstStartedAt, now }: { runs: readonly DrillRun[]; firstStartedAt?: string; now: number },
): DrillStatus {
  const last = runs.find(({ verdict }) => verdict === 'passed' || verdict === 'failed')
  const lastPassed = runs.find(({ verdict }) => verdict === 'passed')
  const [firstAt] = [runs.at(-1)?.at, firstStartedAt].filter((at) => at !== undefined).sort()
  const overdueAt = findOverdueTime(settings, lastPassed?.at, firstAt)
  const status = { drill, scope: settings.scope, subject: getDrillSubject(settings), last, lastPassed, overdueAt }
  if (last?.verdict === 'failed') return { ...status, state: 'failed' }
  if (overdueAt !== undefined && now > Date.parse(overdueAt)) return { ...status, state: 'overdue' }
  if (!lastPassed) return { ...status, state: 'notRun' }
  return { ...status, state: lastPassed.planHash === hashDrillPlan(config, settings) ? 'passed' : 'planChanged' }
}

function findOverdueTime(
  settings: DrillConfig,
  passedAt: string | undefined,
  firstAt: string | undefined,
): string | undefined {
  const since = passedAt ?? firstAt
  if (!settings.schedule || since === undefined) return undefined
  const allowed = passedAt
    ? longestInterval(parseCalendar(settings.schedule.calendar))
    : parseDurationSeconds(settings.notice ?? '0s')
  const stay = settings.scope === 'failover' ? parseDurationSeconds(settings.stay) : 0
  return new Date(Date.parse(since) + (allowed + stay + GRACE_SECONDS) * 1000).toISOString()
}

/** Describes the standing of a drill in a few words, such as `passed 3 days ago`. `now` is in epoch milliseconds. */
export function describeDrillState({ state, last, lastPassed }: DrillStatus, now: number): string {
  if (state === 'unknown') return 'unknown'
  const outcome = last ? `${last.verdict} ${formatTimeSpan(last.at, now)} ago` : 'never completed'
  if (state === 'overdue') return `overdue: ${outcome}`
  if (state === 'planChanged') return `${outcome}, but the plan has changed since`
  return state === 'failed' && lastPassed
    ? `${outcome}, last passed ${formatTimeSpan(lastPassed.at, now)} ago`
    : outcome
}

/**
 * How long the listing of the drills' records is cached if no drill ends. It matters only if Temporal cannot be read.
 */
const LISTING_CACHE_MS = 600_000

/** The facts from Temporal that the standing of a drill depends on. */
interface DrillObservations {
  runs: readonly RunListing[]
  /** The earliest start that each drill's schedule remembers, by the name of the drill. */
  firstStarts: ReadonlyMap<string, string>
}

/** Returns a function that reads the standing of all configured drills. Without drills, it sends no request. */
export function createDrillInspector(services: CatalogProvider, config: Config) {
  const drills = Object.entries(config.drills)
  const cached = createKeyedCache<Map<string, DrillRun[]>>()
  return async (
    now: number,
    { runs, firstStarts }: DrillObservations = { runs: [], firstStarts: new Map() },
  ): Promise<DrillStatus[]> => {
    if (drills.length === 0) return []
    const lastEnd = runs
      .flatMap(({ type, endedAt }) => (type === 'drill' && endedAt) || [])
      .sort()
      .at(-1)
    const version = `${Math.floor(now / LISTING_CACHE_MS)}/${lastEnd}`
    const found = await cached('drills', version, () => readDrillRuns(services, config)).catch(() => undefined)
    return drills.map(([name, settings]) => {
      const status = assessDrill(config, [name, settings], {
        runs: found?.get(name) ?? [],
        firstStartedAt: firstStarts.get(name),
        now,
      })
      return found?.has(name) ? status : { ...status, state: 'unknown', overdueAt: undefined }
    })
  }
}

/**
 * Reads the runs of each configured drill, newest first, back to its last passed run. If a repository is unreachable,
 * omits the drills without runs.
 */
async function readDrillRuns(services: CatalogProvider, config: Config): Promise<Map<string, DrillRun[]>> {
  const { keys, unreachable } = await listRecoveryRecords(services, config, 'drill')
  // An error is not cached.
  if (Object.keys(config.repositories).every((name) => name in unreachable))
    throw new Error(Object.values(unreachable)[0])
  const runs = new Map(Object.keys(config.drills).map((name) => [name, [] as DrillRun[]]))
  const unpassed = new Set(runs.keys())
  for await (const { record } of readAuditRecords(services, keys)) {
    if (record?.workflow !== 'drill') continue
    const { drill = '', verdict, planHash } = record.report as DrillIdentity
    runs.get(drill)?.push({ at: record.at, runId: record.runId, verdict, planHash })
    if (verdict === 'passed' && unpassed.delete(drill) && unpassed.size === 0) break
  }
  // The listing is ordered by modification time, which copying a repository changes.
  for (const found of runs.values()) found.sort((a, b) => Date.parse(b.at) - Date.parse(a.at))
  return Object.keys(unreachable).length > 0 ? new Map([...runs].filter(([, found]) => found.length > 0)) : runs
}
