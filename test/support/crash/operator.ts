/**
 * Simulates an operator in a crash run: retries a step that awaits a decision, and aborts the run if the retry fails
 * and aborting is allowed.
 */
import type { WorkflowHandle } from '@temporalio/client'
import { abort, retryStep, type RunView, viewQuery } from '../../../src/contract/updates-and-signals.ts'
import { SEARCH_ATTRIBUTES } from '../../../src/contract/search-attributes.ts'

const EVERY_MS = 500

/**
 * Answers the workflow's requests for an operator decision until the run ends. Appends each distinct request to
 * `operatorWaits`.
 */
export async function simulateOperator(handle: WorkflowHandle, operatorWaits: string[]): Promise<void> {
  while (true) {
    const { status, typedSearchAttributes } = await handle.describe()
    if (status.name !== 'RUNNING') return
    // Read the search attribute instead of querying, because a frozen worker does not answer queries.
    if (typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome) === 'awaiting-operator')
      await decide(handle, operatorWaits).catch(() => {})
    await new Promise((done) => setTimeout(done, EVERY_MS))
  }
}

async function decide(handle: WorkflowHandle, operatorWaits: string[]): Promise<void> {
  const { awaiting, isIrreversible } = (await handle.query(viewQuery)) as RunView
  if (!awaiting) return
  const line = `${awaiting.subject}: ${awaiting.reason}`
  const shouldRetry = !operatorWaits.includes(line) && awaiting.actions.includes('retryStep')
  if (!operatorWaits.includes(line)) operatorWaits.push(line)
  const by = { actor: 'operator', reason: 'a worker crashed' }
  if (shouldRetry || isIrreversible)
    await handle.executeUpdate(retryStep, { args: [{ ...by, step: awaiting.subject }] })
  else await handle.executeUpdate(abort, { args: [by] })
}
