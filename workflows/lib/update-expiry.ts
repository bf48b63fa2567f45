/** Refuses the updates that have expired. See src/contract/update-expiry.ts. */
import { workflowInfo } from '@temporalio/workflow'
import { z } from 'zod'
import { isExpiringUpdate, updateExpirySchema } from '../../src/contract/update-expiry.ts'
import { quoteShellArg } from '../../src/core/shell.ts'
import { workflowFailure } from './failure.ts'

/**
 * Call this function at the end of an update's validator. An update without `expiry`, as from the Temporal UI, passes.
 *
 * @throws UPDATE_EXPIRED, with the time of the Temporal server as `details.serverTime`.
 */
export function requireUnexpired(name: string, expiry: unknown): void {
  if (expiry === undefined || !isExpiringUpdate(name)) return
  const { data, error } = updateExpirySchema.safeParse(expiry)
  if (error) throw workflowFailure('INPUT_INVALID', `${name}: ${z.prettifyError(error)}`)
  if (Date.now() < Date.parse(data.expiresAt)) return
  throw workflowFailure('UPDATE_EXPIRED', `The action ${name} expired before a worker received it, and has no effect`, {
    next: `check that a control worker runs, and repeat it: holdfast run show ${quoteShellArg(workflowInfo().workflowId)}`,
    details: { serverTime: new Date().toISOString() },
  })
}
