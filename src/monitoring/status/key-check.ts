/**
 * Finds the result of the last key check in Temporal. A key check tests whether the configured keys can decrypt the
 * backups.
 */
import type { Client } from '@temporalio/client'
import { SEARCH_ATTRIBUTES } from '../../contract/search-attributes.ts'

export interface KeyCheckStatus {
  workflowId: string
  at: string
  ok: boolean
}

/**
 * Returns the result of the last `checkKeys` workflow that covered all sources. Runs for a single source are ignored,
 * because they cannot clear the failures of other sources.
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
