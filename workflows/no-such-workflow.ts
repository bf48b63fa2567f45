/** The fallback for unknown workflow types, whose runs would otherwise hang forever. */
import { workflowInfo } from '@temporalio/workflow'
import { WORKFLOWS } from '../src/contract/inputs.ts'
import { workflowFailure } from './lib/failure.ts'

/** Always fails with INPUT_INVALID and lists the valid workflow types. */
export async function noSuchWorkflow(): Promise<never> {
  const { workflowType } = workflowInfo()
  const types = Object.keys(WORKFLOWS).sort().join(', ')
  throw workflowFailure('INPUT_INVALID', `there is no workflow type "${workflowType}"`, {
    object: workflowType,
    next: `choose one of ${types}`,
  })
}
