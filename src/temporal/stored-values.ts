/**
 * Stores small values in a Temporal namespace, with no more than the rights of a writer. Each value is the input of a
 * workflow that never ends, and a new value replaces that workflow. Neither reading nor writing needs a worker.
 */
import type { Client } from '@temporalio/client'
import { CONTROL_QUEUE, STORED_VALUE } from '../contract/queues-and-roles.ts'
import { ignoreMissingWorkflow } from './group-watch.ts'

const GRPC_NOT_FOUND = 5

const getWorkflowId = (name: string): string => `${STORED_VALUE}/${name}`

/** Returns a value, or undefined if it was never stored. Throws if the namespace is missing. */
export async function readStoredValue<T>({ workflowService, options }: Client, name: string): Promise<T | undefined> {
  const request = { namespace: options.namespace, execution: { workflowId: getWorkflowId(name) }, maximumPageSize: 1 }
  const page = await workflowService.getWorkflowExecutionHistory(request).catch((error: Error & { code?: unknown }) => {
    if (error.code !== GRPC_NOT_FOUND || /Namespace \S+ is not found/.test(error.message)) throw error
  })
  const [payload] = page?.history?.events?.[0]?.workflowExecutionStartedEventAttributes?.input?.payloads ?? []
  return payload && options.loadedDataConverter.payloadConverter.fromPayload<T>(payload)
}

const start = ({ workflow }: Client, name: string, value: unknown, policy: 'TERMINATE_EXISTING' | 'USE_EXISTING') =>
  workflow.start(STORED_VALUE, {
    workflowId: getWorkflowId(name),
    taskQueue: CONTROL_QUEUE,
    args: [value],
    workflowIdConflictPolicy: policy,
  })

/** Replaces a value atomically. It must be JSON, and far below Temporal's limit of 2 MB. */
export async function writeStoredValue(client: Client, name: string, value: unknown): Promise<void> {
  await start(client, name, value, 'TERMINATE_EXISTING')
}

/** Starts the workflow of a value again if a user has ended it. Temporal would delete it after its retention. */
export async function renewStoredValue(client: Client, name: string): Promise<void> {
  const run = await client.workflow.getHandle(getWorkflowId(name)).describe().catch(ignoreMissingWorkflow)
  if (run && run.status.name !== 'RUNNING')
    await start(client, name, await readStoredValue(client, name), 'USE_EXISTING')
}
