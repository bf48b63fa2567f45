/** The workflow that runs the real `failover` or `failback` on the scratch group of a rehearsal. */
import type { ScratchGroupRef } from '../activities/rehearsal/scratch-steps.ts'
import type { WorkflowInput } from '../src/contract/inputs.ts'
import { failback } from './failback.ts'
import { failover } from './failover.ts'
import { confineToScratchGroup } from './lib/activity-options.ts'

/** A workflow to rehearse, with its input. */
export type RehearsedSwitch = { failover: WorkflowInput<'failover'> } | { failback: WorkflowInput<'failback'> }

/** Internal. The separate workflow type keeps these runs out of status, metrics and notifications, which select runs by type. */
export function rehearseSwitch({ scratch, ...rehearsed }: RehearsedSwitch & { scratch: ScratchGroupRef }) {
  confineToScratchGroup(scratch)
  return 'failover' in rehearsed ? failover(rehearsed.failover) : failback(rehearsed.failback)
}
