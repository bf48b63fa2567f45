/** Failover groups: what becomes of a failover, for operators and for customers. Pure. */
import type { Config } from '../config/schema.ts'
import { quoteShellArg } from '../core/shell.ts'
import { runName } from '../runs/name.ts'
import { type GroupOverview, SWITCH_WORKFLOWS } from '../state/groups.ts'
import type { Overview, RunListing } from '../state/overview.ts'
import type { Incident } from './incident.ts'
import type { RunSummaries } from './runs.ts'

/** Returns the incidents for the latest failover or failback of each group, for operators and for customers. */
export function groupIncidents(overview: Overview, { failoverGroups }: Config, reasons: RunSummaries): Incident[] {
  return overview.groups.flatMap((seen) => {
    const { ownedBy: owner, service = 'Our service' } = failoverGroups[seen.group] ?? {}
    const last = overview.runs.find(({ type, about }) => about === seen.group && SWITCH_WORKFLOWS.includes(type))
    const incidents = last
      ? [...operatorSwitchIncidents(last, seen, overview, reasons), ...customerSwitchIncidents(last, seen, service)]
      : []
    return incidents.map((one) => (one.customers || owner === undefined ? one : { ...one, text: { ...one.text, owner } }))
  })
}

/** Phases in which clients may be unable to write. */
const INTERRUPTING_PHASES: Record<string, readonly string[]> = {
  failover: ['fence', 'drain', 'promote', 'traffic', 'first good write'],
  // A failback fences and rebuilds the old primary site while the current primary keeps serving.
  failback: ['drain', 'promote', 'traffic', 'first good write'],
}
const CHECK_PHASES = ['starting', 'readiness']
const PREPARATION_PHASES = [...CHECK_PHASES, 'approval']

const isInterrupting = ({ type, phase = '' }: RunListing): boolean => INTERRUPTING_PHASES[type]?.includes(phase) ?? false
/** True if the run stopped in an interrupting phase and no readiness check has completed since. */
const isStuck = (run: RunListing, { checked }: GroupOverview): boolean =>
  run.endedAt !== undefined && !hasSucceeded(run) && isInterrupting(run) && !(checked && checked.at > run.endedAt)
const hasSucceeded = ({ outcome }: RunListing): boolean => outcome === 'success' || outcome === 'degraded'

function operatorSwitchIncidents(run: RunListing, seen: GroupOverview, { waiting }: Overview, reasons: RunSummaries): Incident[] {
  const { workflowId, endedAt } = run
  const name = runName(run)
  const id = quoteShellArg(workflowId)
  const base = { id: `switch/${seen.group}`, kind: 'switch', title: name } as const
  const reason = reasons.get(workflowId)
  const details = `holdfast status --run ${id}`
  if (isStuck(run, seen)) {
    const what = `${name} stopped half-way${reason === undefined ? '.' : `: ${reason}`}`
    const meaning = 'It may be that no site takes writes now.'
    return [{ ...base, state: 'failed', text: { what, meaning, commands: [details, `holdfast readiness ${seen.group}`] } }]
  }
  if (endedAt !== undefined) {
    const what = `${name} ${hasSucceeded(run) ? 'is done' : 'did not succeed'}${reason === undefined ? '.' : `: ${reason}`}`
    return [{ ...base, state: 'ended', over: endedAt, ...(!hasSucceeded(run) && { quiet: true }), text: { what, commands: [details] } }]
  }
  const waitingRun = waiting.find((one) => one.run.workflowId === workflowId)
  if (waitingRun) {
    const what = `${name} waits for a person: ${waitingRun.text.join('; ') || 'see its details'}`
    return [
      { ...base, state: 'waiting', text: { what, meaning: 'It goes on only once somebody has decided.', commands: waitingRun.commands } },
    ]
  }
  // Too early to report: the run may still be refused, or wait for approval.
  if (run.phase === undefined || CHECK_PHASES.includes(run.phase)) return []
  const text = {
    what: `${name} has begun.`,
    meaning: 'The database may take no writes for a short time.',
    commands: [`holdfast follow ${id}`],
  }
  return [{ ...base, state: 'running', text }]
}

/** Customers are notified only of interruptions, not of plans, approvals or standby sites. */
function customerSwitchIncidents(run: RunListing, seen: GroupOverview, service: string): Incident[] {
  const base = { id: `customers/${seen.group}`, kind: 'switch', customers: true, title: `${service}: short interruption` } as const
  if (isStuck(run, seen) || (run.endedAt === undefined && isInterrupting(run))) {
    const what = `${service} is being moved to another site. Requests may fail until that is done. You do not have to do anything.`
    return [{ ...base, state: 'interrupted', text: { what } }]
  }
  const isOver =
    hasSucceeded(run) ||
    (run.endedAt === undefined && run.phase !== undefined && !PREPARATION_PHASES.includes(run.phase) && run.type === 'failover')
  if (!isOver) return []
  const what = `${service} runs normally. It was moved to another site, and requests may have failed for a short time.`
  return [{ ...base, state: 'ended', over: run.startedAt, text: { what } }]
}
