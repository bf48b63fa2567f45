/** Failover groups: what becomes of a failover, for operators and for customers. Pure. */
import type { Config } from '../config/schema.ts'
import { shellWord } from '../core/shell.ts'
import { runName } from '../runs/name.ts'
import { type GroupOverview, SWITCHES } from '../state/groups.ts'
import type { Overview, RunSeen } from '../state/overview.ts'
import type { Incident } from './incident.ts'
import type { Reasons } from './runs.ts'

/** Returns the incidents for the latest failover or failback of each group, for operators and for customers. */
export function groupIncidents(overview: Overview, { failoverGroups }: Config, reasons: Reasons): Incident[] {
  return overview.groups.flatMap((seen) => {
    const { ownedBy: owner, service = 'Our service' } = failoverGroups[seen.group] ?? {}
    const last = overview.runs.find(({ type, about }) => about === seen.group && SWITCHES.includes(type))
    const incidents = last ? [...ofSwitch(last, seen, overview, reasons), ...forCustomers(last, seen, service)] : []
    return incidents.map((one) => (one.customers || owner === undefined ? one : { ...one, text: { ...one.text, owner } }))
  })
}

/** Phases in which clients may be unable to write. */
const INTERRUPTING: Record<string, readonly string[]> = {
  failover: ['fence', 'drain', 'promote', 'traffic', 'first good write'],
  // A failback fences and rebuilds the old primary site while the current primary keeps serving.
  failback: ['drain', 'promote', 'traffic', 'first good write'],
}
const CHECKING = ['starting', 'readiness']
const BEFORE = [...CHECKING, 'approval']

const interrupts = ({ type, phase = '' }: RunSeen): boolean => INTERRUPTING[type]?.includes(phase) ?? false
/** True if the run stopped in an interrupting phase and no readiness check has completed since. */
const isStuck = (run: RunSeen, { checked }: GroupOverview): boolean =>
  run.endedAt !== undefined && !isDone(run) && interrupts(run) && !(checked && checked.at > run.endedAt)
const isDone = ({ outcome }: RunSeen): boolean => outcome === 'success' || outcome === 'degraded'

function ofSwitch(run: RunSeen, seen: GroupOverview, { waiting }: Overview, reasons: Reasons): Incident[] {
  const { workflowId, endedAt } = run
  const name = runName(run)
  const id = shellWord(workflowId)
  const base = { id: `switch/${seen.group}`, kind: 'switch', title: name } as const
  const reason = reasons.get(workflowId)
  const details = `holdfast status --run ${id}`
  if (isStuck(run, seen)) {
    const what = `${name} stopped half-way${reason === undefined ? '.' : `: ${reason}`}`
    const meaning = 'It may be that no site takes writes now.'
    return [{ ...base, state: 'failed', text: { what, meaning, commands: [details, `holdfast readiness ${seen.group}`] } }]
  }
  if (endedAt !== undefined) {
    const what = `${name} ${isDone(run) ? 'is done' : 'did not succeed'}${reason === undefined ? '.' : `: ${reason}`}`
    return [{ ...base, state: 'ended', over: endedAt, ...(!isDone(run) && { quiet: true }), text: { what, commands: [details] } }]
  }
  const asked = waiting.find((one) => one.run.workflowId === workflowId)
  if (asked) {
    const what = `${name} waits for a person: ${asked.text.join('; ') || 'see its details'}`
    return [{ ...base, state: 'waiting', text: { what, meaning: 'It goes on only once somebody has decided.', commands: asked.commands } }]
  }
  // Too early to report: the run may still be refused, or wait for approval.
  if (run.phase === undefined || CHECKING.includes(run.phase)) return []
  const text = {
    what: `${name} has begun.`,
    meaning: 'The database may take no writes for a short time.',
    commands: [`holdfast follow ${id}`],
  }
  return [{ ...base, state: 'running', text }]
}

/** Customers are notified only of interruptions, not of plans, approvals or standby sites. */
function forCustomers(run: RunSeen, seen: GroupOverview, service: string): Incident[] {
  const base = { id: `customers/${seen.group}`, kind: 'switch', customers: true, title: `${service}: short interruption` } as const
  if (isStuck(run, seen) || (run.endedAt === undefined && interrupts(run))) {
    const what = `${service} is being moved to another site. Requests may fail until that is done. You do not have to do anything.`
    return [{ ...base, state: 'interrupted', text: { what } }]
  }
  const isOver =
    isDone(run) || (run.endedAt === undefined && run.phase !== undefined && !BEFORE.includes(run.phase) && run.type === 'failover')
  if (!isOver) return []
  const what = `${service} runs normally. It was moved to another site, and requests may have failed for a short time.`
  return [{ ...base, state: 'ended', over: run.startedAt, text: { what } }]
}
