/** Whether a failover group can be switched, and what waits for a person. Pure. */
import type { PairPlan } from '../contract/failover.ts'
import type { RunView } from '../contract/messages.ts'
import { shellWord } from '../core/shell.ts'
import type { RunSeen } from './overview.ts'

/** A failover or failback that has ended; what its report says is there where it succeeded. */
export interface LastSwitch extends RunSeen {
  from?: string
  to?: string
  /** Who approved it. */
  approvals?: string[]
}

export interface GroupOverview {
  group: string
  /** Absent where the checks never ran, or their run is forgotten. */
  checked?: {
    at: string
    ready: boolean
    primary: string
    standby: string
    lag: string
    /** Absent where it is not known. */
    lagBytes?: number
    lagSeconds?: number
    /** What a failover accepts: one of both. */
    maxLagBytes?: number
    maxLagSeconds?: number
    failing: { name: string; detail: string }[]
  }
  lastSwitch?: LastSwitch
  /** The last run of the checks, if it failed: what an earlier one found is no longer known to be so. */
  failedCheck?: RunSeen
  /** The next thing to do. */
  command: string
}

export const SWITCHES: readonly string[] = ['failover', 'failback']
export const isReadiness = ({ type, outcome }: RunSeen): boolean =>
  type === 'evaluateReadiness' && (outcome === 'success' || outcome === 'degraded')

/** The newest that ended, whatever it found. */
export const lastCheckOf = (runs: readonly RunSeen[], group: string): RunSeen | undefined =>
  runs.find((run) => run.about === group && (isReadiness(run) || (run.type === 'evaluateReadiness' && run.outcome === 'failed')))

export const isEndedSwitch = ({ type, endedAt }: RunSeen): boolean => SWITCHES.includes(type) && endedAt !== undefined

/** `runs` newest first; `plan` is what the newest run of the checks ended with, `report` that of the newest switch. */
export function groupOverviewOf(
  group: string,
  runs: readonly RunSeen[],
  { plan, report }: { plan?: (PairPlan & { ready: boolean }) | undefined; report?: Partial<LastSwitch> | undefined } = {},
): GroupOverview {
  const own = runs.filter(({ about }) => about === group)
  const at = own.find(isReadiness)?.endedAt
  const lastSwitch = own.find(isEndedSwitch)
  const lastCheck = lastCheckOf(own, group)
  const failedCheck = lastCheck?.outcome === 'failed' ? lastCheck : undefined
  const failing = (plan?.findings ?? []).filter(({ ok }) => !ok).map(({ name, detail }) => ({ name, detail }))
  return {
    group,
    ...(plan && at && { checked: { at, ready: plan.ready, primary: plan.from, standby: plan.to, ...lagOf(plan), failing } }),
    ...(lastSwitch && { lastSwitch: { ...lastSwitch, ...report } }),
    ...(failedCheck && { failedCheck }),
    command: plan?.ready && !failedCheck ? `holdfast failover ${group} --planned --reason <text>` : `holdfast readiness ${group}`,
  }
}

/** Returns undefined if the group was not checked, or not since its last failover or failback. */
export function isReady(group: GroupOverview): boolean | undefined {
  const { checked, failedCheck, lastSwitch } = group
  if (failedCheck) return (failedCheck.endedAt ?? '') < (lastSwitch?.endedAt ?? '') ? undefined : false
  return sitesOf(group).isChecked ? checked?.ready : undefined
}

/** The primary and the standby by whatever was seen last: the checks, or a switch after them. */
export function sitesOf({ checked, lastSwitch }: GroupOverview): { primary?: string; standby?: string; isChecked: boolean } {
  const { from, to, endedAt = '' } = lastSwitch ?? {}
  if (checked && checked.at >= endedAt) return { primary: checked.primary, standby: checked.standby, isChecked: true }
  return { ...(to !== undefined && { primary: to }), ...(from !== undefined && { standby: from }), isChecked: false }
}

function lagOf({ lag: { text, bytes, seconds }, maxLagBytes, maxLagSeconds }: PairPlan) {
  return {
    lag: text,
    ...(maxLagBytes !== undefined && { maxLagBytes }),
    ...(maxLagSeconds !== undefined && { maxLagSeconds }),
    ...(bytes !== undefined && { lagBytes: bytes }),
    ...(seconds !== undefined && { lagSeconds: seconds }),
  }
}

/** A run that goes on only once somebody has decided. */
export interface Waiting {
  run: RunSeen
  /** What the person has to know. */
  text: string[]
  commands: string[]
}

export function waitingOf(run: RunSeen, view?: RunView): Waiting {
  const id = shellWord(run.workflowId)
  const more = `holdfast status --run ${id}`
  if (view?.awaiting) return { run, text: [`${view.awaiting.what}: ${view.awaiting.why}`], commands: [more] }
  if (!view?.plan) return { run, text: [], commands: [more] }
  const { text, hash, approvals, needed } = view.plan
  const approved = approvals.length > 0 ? [`Approved by ${approvals.join(', ')}; ${needed} needed`] : []
  const commands = [`holdfast approve ${id} --plan ${hash} --reason <text>`, `holdfast reject ${id} --reason <text>`]
  return { run, text: [...text, ...approved], commands }
}
