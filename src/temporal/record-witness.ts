/** Stores the expected records of a repository in Temporal, which a thief of the storage key cannot change. */
import type { Client } from '@temporalio/client'
import { applyChange, EXPECTED_RECORDS, type ExpectedRecords } from '../contract/expected-records.ts'
import { CONTROL_QUEUE } from '../contract/queues-and-roles.ts'
import { errors, messageOf } from '../core/errors.ts'
import { logger } from '../util/logging/logger.ts'
import type { RecordWitness } from '../repository/catalog/signed-records.ts'
import { ignoreMissingWorkflow } from './group-watch.ts'

const DEADLINE_MS = 30_000
/** Keeps a signal at about 200 kB, and the 50 signals of one run far below Temporal's limit for a history. */
const MAX_KEYS_PER_SIGNAL = 2500
/** The state of each workflow, which is read again only if its history has changed. */
const states = new Map<string, { version: string; records: ExpectedRecords }>()

/** Returns the witness of the repository with this ID. */
export function createRecordWitness(client: Client, repositoryId: string): RecordWitness {
  const toWorkflowId = (scope: string) => `${EXPECTED_RECORDS}/${repositoryId}/${scope}`
  const call = async <T>(request: () => Promise<T>) => client.withDeadline(Date.now() + DEADLINE_MS, request)
  return {
    read: (scope) =>
      call(() => readState(client, toWorkflowId(scope))).catch((cause: unknown) => {
        throw errors.temporalUnreachable(`Cannot read ${toWorkflowId(scope)} from Temporal: ${messageOf(cause)}`, {
          cause,
        })
      }),
    async change(scope, change) {
      const entries = Object.entries(change)
      try {
        for (let start = 0; start < entries.length; start += MAX_KEYS_PER_SIGNAL) {
          const signalArgs = [Object.fromEntries(entries.slice(start, start + MAX_KEYS_PER_SIGNAL))]
          const options = {
            workflowId: toWorkflowId(scope),
            taskQueue: CONTROL_QUEUE,
            args: [{}],
            signal: 'change',
            signalArgs,
          }
          await call(() => client.workflow.signalWithStart(EXPECTED_RECORDS, options))
        }
      } catch (error) {
        logger('records').warn(
          { scope, error: messageOf(error) },
          'cannot update the expected records; the next status check does it',
        )
      }
    },
  }
}

async function readState({ workflow, options }: Client, workflowId: string): Promise<ExpectedRecords> {
  // A command reads each state only once, and a server can have hundreds of sources. It therefore asks for the version
  // only to reuse a state.
  const handle = workflow.getHandle(workflowId)
  const known = states.get(workflowId)
  const run = known && (await handle.describe().catch(ignoreMissingWorkflow))
  if (run && `${run.runId} ${run.historyLength}` === known.version) return known.records

  // Only `describe` tells a missing workflow from a missing namespace.
  const history = await handle
    .fetchHistory()
    .catch(async () => (await handle.describe().catch(ignoreMissingWorkflow)) && handle.fetchHistory())
  const events = history?.events ?? []
  const all: ExpectedRecords = {}
  for (const event of events) {
    const { input } =
      event.workflowExecutionStartedEventAttributes ?? event.workflowExecutionSignaledEventAttributes ?? {}
    for (const payload of input?.payloads ?? [])
      applyChange(all, options.loadedDataConverter.payloadConverter.fromPayload(payload))
  }

  // A replication writes the manifest last. Until then, and after its deletion, the other records of a recovery point
  // are not expected.
  const records = Object.fromEntries(
    Object.entries(all).filter(([key]) => key.replace(/\/.*/, '/manifest.json') in all),
  )
  const runId = events[0]?.workflowExecutionStartedEventAttributes?.originalExecutionRunId
  if (runId) states.set(workflowId, { version: `${runId} ${events.length}`, records })
  return records
}
