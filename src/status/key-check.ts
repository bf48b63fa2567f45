/** Finds the result of the last key check that Temporal still retains. */
import type { Client } from '@temporalio/client'
import { SEARCH_ATTRIBUTES } from '../contract/search-attributes.ts'

export interface KeyCheckStatus {
  workflowId: string
  at: string
  ok: boolean
}

/**
 * Returns the last key check that covered all sources. A check of a single source is ignored, because it cannot clear failures of other
 * sources.
 */
export async function findLastKeyCheck(client: Client): Promise<KeyCheckStatus | undefined> {
  let last: KeyCheckStatus | undefined
  const query = "WorkflowType = 'checkKeys' AND ExecutionStatus != 'Running'"
  for await (const { workflowId, closeTime, status, typedSearchAttributes } of client.workflow.list({ query })) {
    const at = closeTime?.toISOString() ?? ''
    if (typedSearchAttributes.get(SEARCH_ATTRIBUTES.source) !== undefined || (last && last.at > at)) continue
    last = { workflowId, at, ok: status.name === 'COMPLETED' }
  }
  return last
}
