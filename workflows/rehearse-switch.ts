/** The workflow that runs the real `failover`, `failback` or readiness check on the scratch group of a rehearsal. */
import type { ScratchGroupRef } from '../activities/rehearsal/scratch-steps.ts'
import { evaluateReadiness } from './evaluate-readiness.ts'
import { failback } from './failback.ts'
import { failover } from './failover.ts'
import { requireParent } from './lib/define-workflow.ts'
import { setRunContext } from './lib/run-context.ts'

const REHEARSED = { evaluateReadiness, failover, failback }

/** The workflow types that can run on a scratch group. */
export type RehearsedWorkflow = keyof typeof REHEARSED

/**
 * Internal. The separate workflow type keeps these runs out of status, metrics and notifications, which select runs by
 * type.
 */
export function rehearseSwitch({
  scratch,
  type,
  input,
}: {
  scratch: ScratchGroupRef
  type: RehearsedWorkflow
  input: never
}): Promise<object> {
  requireParent()
  setRunContext('scratch', scratch)
  return REHEARSED[type](input)
}
