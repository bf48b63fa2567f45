/** Derives the readiness of failover groups and describes runs that wait for an operator. Performs no I/O. */
import type { FailoverPlan } from '../../contract/failover.ts'
import type { CompletedFence, GroupObservation } from '../../contract/group-watch.ts'
import { listRunCommands } from '../../contract/run-commands.ts'
import type { RunView } from '../../contract/updates-and-signals.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { describeSites, listSitesInState } from '../../failover/watch/observe.ts'
import { formatConfirmCommand, summarizeDecision } from '../../results/format-decision.ts'
import { isRecentObservation } from '../../temporal/group-watch.ts'
import type { RunListing } from '../../temporal/runs/describe.ts'

/** A finished failover or failback. The sites `from` and `to` and the approvals are set only if the run succeeded. */
export interface LastSwitch extends RunListing {
  from?: string
  to?: string
  /** The names of the approvers. */
  approvals?: string[]
}

/** The observed state of a failover group. */
export interface GroupOverview {
  group: string
  /** The last readiness check. Absent if none ran, or if Temporal no longer retains the run. */
  checked?: {
    at: string
    ready: boolean
    primary: string
    standby: string
    lag: string
    /** The replication lag of the standby in bytes of WAL. Absent if the lag is unknown. */
    lagBytes?: number
    lagSeconds?: number
    /** The largest lag that a failover accepts. Only one of the two limits is set. */
    maxLagBytes?: number
    maxLagSeconds?: number
    failing: { name: string; detail: string }[]
  }
  /** The latest probes of the sites. The alarms of a stale observation still count. */
  observed?: GroupObservation
  /** True if `observed` is missing or stale, although Temporal answered. */
  isUnobserved?: true
  lastSwitch?: LastSwitch
  /** The fence that an old primary's host has made, until a run makes that site the standby. */
  fence?: CompletedFence
  /** The latest readiness check, set only if its workflow run failed. In that case, `checked` holds an older result. */
  failedCheck?: RunListing
  /** The suggested CLI command: a planned failover if the group is ready, and otherwise a readiness check. */
  command: string
}

/** The workflow types that switch the primary site. */
export const SWITCH_WORKFLOWS: readonly string[] = ['failover', 'failback']
const REBUILD_WORKFLOWS = ['failback', 'rebuildStandby']
export const isCompletedReadinessCheck = ({ type, outcome }: RunListing): boolean =>
  type === 'evaluateReadiness' && (outcome === 'success' || outcome === 'degraded')

export const isEndedSwitch = ({ type, endedAt }: RunListing): boolean =>
  SWITCH_WORKFLOWS.includes(type) && endedAt !== undefined

/**
 * Builds the overview of a failover group.
 *
 * @param runs - Workflow runs, newest first.
 * @param results - `plan` is the result of the newest readiness check. `report` is the result of the newest failover or
 *   failback. `fence` is the newest fence that a host has reported.
 */
export function buildGroupOverview(
  group: string,
  runs: readonly RunListing[],
  {
    plan,
    report,
    fence,
  }: { plan?: FailoverPlan & { ready: boolean }; report?: Partial<LastSwitch>; fence?: CompletedFence } = {},
): GroupOverview {
  const groupRuns = runs.filter(({ subject }) => subject === group)
  const at = groupRuns.find(isCompletedReadinessCheck)?.endedAt
  const lastSwitch = groupRuns.find(isEndedSwitch)
  const lastCheck = groupRuns.find(
    (run) => isCompletedReadinessCheck(run) || (run.type === 'evaluateReadiness' && run.outcome === 'failed'),
  )
  const failedCheck = lastCheck?.outcome === 'failed' ? lastCheck : undefined
  const rebuilt = groupRuns.find(
    ({ type, outcome }) => REBUILD_WORKFLOWS.includes(type) && ['success', 'degraded'].includes(outcome),
  )
  return {
    group,
    checked: plan && at ? { at, ...summarizeCheck(plan) } : undefined,
    lastSwitch: lastSwitch && { ...lastSwitch, ...report },
    failedCheck,
    fence: (fence?.fencedAt ?? '') > (rebuilt?.endedAt ?? '') ? fence : undefined,
    command:
      plan?.ready && !failedCheck
        ? `holdfast failover ${group} --planned --to ${plan.to} --reason <text>`
        : `holdfast standby check ${group}`,
  }
}

/** Adds the latest observation, if any, to the overview of a group. An alarm replaces the suggested command. */
export function addObservation(
  group: GroupOverview,
  observed: GroupObservation | undefined,
  now: number,
): GroupOverview {
  const result = { ...group, observed, ...(!isRecentObservation(observed, now) && { isUnobserved: true as const }) }
  const command = isGroupReady(result) ? group.command : `holdfast standby check ${group.group}`
  return { ...result, command: observed?.alarms[0]?.command ?? command }
}

/** Returns true if the probes have raised an alarm, or do not show one primary and one streaming standby. */
export function hasObservedProblem({ observed, isUnobserved }: GroupOverview): boolean {
  if (!observed) return false
  const hasOne = (wanted: string) =>
    Object.values(observed.sites).filter(({ state, error }) => state === wanted && !error).length === 1
  return observed.alarms.length > 0 || (!isUnobserved && !(hasOne('primary') && hasOne('standby')))
}

/** Describes the probed state of the sites, and the fence of a site that is still stopped. */
export function describeObservedSites({ observed, fence }: GroupOverview): string {
  const sites = observed?.sites ?? {}
  if (!fence || sites[fence.site]?.state !== 'stopped') return describeSites(sites)
  return `${describeSites(sites)}; the worker of ${fence.site} fenced it at ${fence.fencedAt}, because ${fence.primary} was promoted`
}

/**
 * Returns whether the group is ready for a failover. Returns undefined if it was not checked since its last failover or
 * failback, or if its sites are not being probed.
 */
export function isGroupReady(group: GroupOverview): boolean | undefined {
  if (hasObservedProblem(group)) return false
  const { checked, failedCheck, lastSwitch } = group
  if (failedCheck) return (failedCheck.endedAt ?? '') < (lastSwitch?.endedAt ?? '') ? undefined : false
  const ready = getCurrentSites(group).isChecked ? checked?.ready : undefined
  return ready && group.isUnobserved ? undefined : ready
}

/**
 * Returns the current primary and standby sites of a failover group, for display: the names, `none`, or undefined if
 * they are unknown. `isChecked` is true if the last readiness check found the same primary, and no failover or failback
 * has ended since.
 */
export function getCurrentSites(group: GroupOverview): { primary?: string; standby?: string; isChecked: boolean } {
  const { checked, lastSwitch, observed, isUnobserved } = group
  const isChecked = checked !== undefined && checked.at >= (lastSwitch?.endedAt ?? '')
  if (!observed || isUnobserved) return { isChecked }
  const [primary, standby] = (['primary', 'standby'] as const).map(
    (state) => listSitesInState(observed.sites, state).join(' and ') || 'none',
  )
  return { primary, standby, isChecked: isChecked && checked.primary === primary }
}

function summarizeCheck({
  ready,
  from,
  to,
  lag,
  maxLagBytes,
  maxLagSeconds,
  checks,
}: FailoverPlan & { ready: boolean }) {
  const failing = checks.filter(({ ok }) => !ok).map(({ name, detail }) => ({ name, detail }))
  const lagFields = { lag: lag.text, lagBytes: lag.bytes, lagSeconds: lag.seconds, maxLagBytes, maxLagSeconds }
  return { ready, primary: from, standby: to, ...lagFields, failing }
}

/** A run that waits for an operator's decision. */
export interface WaitingRun {
  run: RunListing
  /** Lines of text that describe the pending decision to the operator. */
  text: string[]
  commands: string[]
}

/**
 * True for a destructive request that waits for its confirmation. That is a normal step of the request, and not an
 * incident.
 */
export const isAwaitingConfirmation = ({ outcome, phase }: RunListing): boolean =>
  outcome === 'waiting' && phase === 'confirmation'

export function describeWaitingRun(run: RunListing, view?: RunView): WaitingRun {
  const id = quoteShellArg(run.workflowId)
  const statusCommand = `holdfast run show ${id}`
  const request = view?.decision ? summarizeDecision(view.decision) : []
  if (view?.decision?.kind === 'confirmation')
    return { run, text: request, commands: [formatConfirmCommand(run.workflowId)] }
  const commands = view ? listRunCommands(run.workflowId, view) : []
  if (view?.awaiting)
    return {
      run,
      text: [`${view.awaiting.subject}: ${view.awaiting.reason}`, ...request],
      commands: [...commands, statusCommand],
    }
  if (!view?.plan) return { run, text: [], commands: [statusCommand] }
  const { text, approvals, requiredApprovals } = view.plan
  const approved = approvals.length > 0 ? [`Approved by ${approvals.join(', ')}; ${requiredApprovals} needed`] : []
  return { run, text: [...request, ...(view.decision?.preview.details ?? text), ...approved], commands }
}
