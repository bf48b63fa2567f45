/** Reads and sets the context of the current run. It is in the memo, so the Temporal UI shows it. */
import { upsertMemo, workflowInfo } from '@temporalio/workflow'
import type { ScratchGroupRef } from '../../activities/rehearsal/scratch-steps.ts'
import type { SiteOutage } from '../../src/contract/drills.ts'
import { findActivityGuard } from '../../src/contract/activity-effects.ts'
import { type RunContext, splitRunContext } from '../../src/contract/run-context.ts'
import type { RunTargets } from '../../src/contract/run-targets.ts'

/**
 * `scratch` is the scratch group whose host runs all activities of a rehearsal's switch, without the production
 * configuration.
 */
type ContextMemo = RunContext & { scratch?: ScratchGroupRef }

const readMemo = (): ContextMemo => workflowInfo().memo ?? {}

/** Sets one field for all later activities of this run. */
export function setRunContext<Field extends keyof ContextMemo>(field: Field, value: ContextMemo[Field]): void {
  if (readMemo()[field] !== value) upsertMemo({ [field]: value })
}

/** Returns the outage that this run simulates, if any. */
export const getOutage = (): SiteOutage | undefined => readMemo().outage

/** Returns the ID of the schedule that started this run, if any. */
export const getScheduleId = () => workflowInfo().searchAttributes['TemporalScheduledById']?.[0] as string | undefined

/**
 * Returns true if a schedule started this run. Children do not inherit that, so a parent passes it to its backups as
 * `wait`.
 */
export const isScheduledRun = (): boolean => getScheduleId() !== undefined

/** Returns true if this run acts on the scratch group of a rehearsal. */
export const isRehearsal = (): boolean => workflowInfo().workflowType === 'rehearseSwitch'

/**
 * Returns the scratch group to which this run is confined. A client can set any memo, but cannot start the switch of a
 * rehearsal.
 */
export const getScratchGroup = (): ScratchGroupRef | undefined => (isRehearsal() ? readMemo().scratch : undefined)

/** The fields that the run has learned from its activities. Each execution has its own copy of the module's state. */
const learned: Pick<RunContext, 'targets' | 'acceptsUnappliedConfig'> = {}

/** Returns the targets that this run or its parent has inspected, if any. */
export const getTargets = (): RunContext['targets'] => learned.targets ?? readMemo().targets

/** Records the targets that a preview has returned. The first settings of each target stay. */
export function addTargets(targets: RunContext['targets']): void {
  if (targets) learned.targets = { ...targets, ...getTargets() }
}

/** Replaces the targets of this run, after a person has accepted their change. */
export function setTargets(targets: RunTargets): void {
  learned.targets = targets
}

/** Returns an input with which a guarded activity is compared with `targets`, instead of the targets of this run. */
export const withTargets = <Input>(input: Input, targets: RunTargets): Input => ({ ...input, runContext: { targets } })

/** Lets a worker with an unapplied configuration take the backup of this run. */
export function acceptUnappliedConfig(): void {
  learned.acceptsUnappliedConfig = true
}

/** Adds the context of this run to the input of the activity `name`. */
export function addRunContext(name: string, input: unknown): unknown {
  const { outage, asOf } = readMemo()
  const { targets = getTargets() } = splitRunContext(input)
  const runContext = { outage, asOf, ...(findActivityGuard(name) && { ...learned, targets }) }
  return Object.values(runContext).some(Boolean) ? { ...(input as object), runContext } : input
}
