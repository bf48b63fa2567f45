/** Reads from the workflow history which Temporal clients have started and confirmed a run without giving a name. */
import type { Client } from '@temporalio/client'
import type { RunRef } from '../../src/contract/updates-and-signals.ts'
import { messageOf } from '../../src/core/errors.ts'
import { formatClientName } from '../../src/core/person-names.ts'
import { logger } from '../../src/util/logging/logger.ts'

/** The requests of a run that named no person. Workflow code cannot read the identity of a client. */
export interface UnnamedRequests {
  /** The run that a client started: the audited run, or one of its parents. */
  start?: RunRef
  /** The run whose `actions` have an `updateId` in the place of a name. */
  updates?: RunRef
}

const READ_TIMEOUT_MS = 10_000

/**
 * Returns the report of an audit record, with the identities of the clients as its requester and actors. A client
 * chooses its own identity, so the names are `declared`. If the history cannot be read, the report says only that a
 * client made the request, because the record matters more than the name.
 */
export async function nameTemporalClients(
  client: Client,
  { report, unnamed }: { report: unknown; unnamed?: UnnamedRequests },
): Promise<unknown> {
  if (!unnamed) return report
  const named = { ...(report as { actions?: { updateId?: string }[] }) }

  if (unnamed.start) {
    const [first] = await readEvents(client, unnamed.start, true)
    const requestedBy = formatClientName(first?.workflowExecutionStartedEventAttributes?.identity)
    Object.assign(named, { requestedBy, authentication: 'declared' })
  }

  if (unnamed.updates) {
    const events = await readEvents(client, unnamed.updates, false)
    const senders = events.flatMap(
      (event) => event.workflowExecutionUpdateAcceptedEventAttributes?.acceptedRequest?.meta ?? [],
    )
    named.actions = named.actions?.map((action) => {
      const sender = senders.find(({ updateId }) => updateId === action.updateId)
      return sender ? { ...action, actor: formatClientName(sender.identity), authentication: 'declared' } : action
    })
  }
  return named
}

async function readEvents(client: Client, execution: RunRef, isFirstOnly: boolean) {
  const { namespace } = client.options
  const read = async () =>
    isFirstOnly
      ? (await client.workflowService.getWorkflowExecutionHistory({ namespace, execution, maximumPageSize: 1 })).history
      : client.workflow.getHandle(execution.workflowId, execution.runId).fetchHistory()
  const history = await client.withDeadline(Date.now() + READ_TIMEOUT_MS, read).catch((error: unknown) => {
    logger('audit').warn({ error: messageOf(error) }, 'cannot read the identity of a Temporal client')
  })
  return history?.events ?? []
}
