/** Runs child workflows with typed inputs and results. */
import { executeChild, workflowInfo } from '@temporalio/workflow'
import type { WorkflowInput, WorkflowType } from '../../src/contract/inputs.ts'
import type { WorkflowResult } from '../../src/contract/results.ts'

/** Runs a child workflow with the id `<parent id>/<name>` and returns its result. Throws if the child fails. */
export function runChild<T extends WorkflowType>(type: T, name: string, input: WorkflowInput<T>): Promise<WorkflowResult<T>> {
  return executeChild<(input: WorkflowInput<T>) => Promise<WorkflowResult<T>>>(type, {
    workflowId: `${workflowInfo().workflowId}/${name}`,
    args: [input],
  })
}
