/** Reads and sets the context of the current run. It is in the memo, so the Temporal UI shows it. */
import { upsertMemo, workflowInfo } from '@temporalio/workflow'
import type { ScratchGroupRef } from '../../activities/rehearsal/scratch-steps.ts'
import type { SiteOutage } from '../../src/contract/drills.ts'
import type { RunContext } from '../../src/contract/run-context.ts'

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

/** Returns true if this run acts on the scratch group of a rehearsal. */
export const isRehearsal = (): boolean => workflowInfo().workflowType === 'rehearseSwitch'

/**
 * Returns the scratch group to which this run is confined. A client can set any memo, but cannot start the switch of a
 * rehearsal.
 */
export const getScratchGroup = (): ScratchGroupRef | undefined => (isRehearsal() ? readMemo().scratch : undefined)

/** Adds the context of this run to the input of an activity. */
export function addRunContext(input: unknown): unknown {
  const { outage, asOf } = readMemo()
  return outage || asOf ? { ...(input as object), runContext: { outage, asOf } } : input
}
