import { SWITCH_WORKFLOWS } from './groups.ts'
import type { Observations, RunListing } from './overview.ts'

/** Workflow types whose failures are reported in the state of their source or failover group. */
const SEPARATELY_REPORTED_TYPES = ['backup', 'evaluateReadiness', ...SWITCH_WORKFLOWS]
/** A failed manual run is reported for one day. */
const MANUAL_FAILURE_TTL_MS = 86_400_000

/** Returns the newest run of each schedule, and of each kind of manual run, if it failed and no later run made up for it. */
export function failedRuns({ runs, sources, keys, at }: Pick<Observations, 'runs' | 'sources' | 'keys' | 'at'>): RunListing[] {
  const unverifiable = new Set(sources.flatMap(({ source, failed }) => (failed ? [source] : [])))
  // A parent workflow reports the failures of its children. A scheduled backup is the exception: it only ends as degraded, which would go
  // unnoticed.
  const reporting = new Set(runs.filter((run) => run.type !== 'backup' || isManualRun(run)).map(({ workflowId }) => workflowId))
  const visitedKeys = new Set<string>()
  const found: RunListing[] = []
  for (const run of runs) {
    const { type, about, workflowId, endedAt, outcome } = run
    if (endedAt === undefined || outcome === 'cancelled' || outcome === 'skipped' || SEPARATELY_REPORTED_TYPES.includes(type)) continue
    if (reporting.has(workflowId.slice(0, workflowId.lastIndexOf('/')))) continue
    if (visitedKeys.has(getRunSeriesKey(run)) || visitedKeys.has(manualRunKey(run))) continue
    visitedKeys.add(getRunSeriesKey(run))
    // Failed verifications and key checks have reasons of their own.
    const hasOwnReason = workflowId === keys?.workflowId || (type === 'verifyRestore' && about !== undefined && unverifiable.has(about))
    // A copy run turns the failure of each recovery point or log into a warning, even if it copied nothing.
    const isIncompleteCopy = type === 'copyPoints' && outcome === 'degraded' && !isManualRun(run)
    if ((outcome !== 'failed' && !isIncompleteCopy) || hasOwnReason) continue
    if (!isManualRun(run) || Date.parse(at) - Date.parse(endedAt) < MANUAL_FAILURE_TTL_MS) found.push(run)
  }
  return found
}

/** Temporal appends the scheduled time to the ID of a scheduled run. Child workflows of a backup append a fixed suffix after that time. */
const SCHEDULED_TIME_SUFFIX = /(?<=[^/])-\d{4}-\d\d-\d\dT[\d:.]+Z(?=$|(\/[^/]+)?\/(proof|retention|copies\/[^/]+)$)/
/** Returns false if a schedule started the run, or the backup of which it is a step. */
export const isManualRun = ({ workflowId }: RunListing): boolean => !SCHEDULED_TIME_SUFFIX.test(workflowId)
const manualRunKey = ({ type, about = 'all' }: RunListing): string => `${type}/${about}`
/** Returns a key that is the same for all runs of a schedule, and for all manual runs of one type and subject. */
export const getRunSeriesKey = (run: RunListing): string =>
  isManualRun(run) ? manualRunKey(run) : run.workflowId.replace(SCHEDULED_TIME_SUFFIX, '')
