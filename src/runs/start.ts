/** Starts, updates and cancels runs for the CLI, the API, the web UI and MCP. */
import { createHash } from 'node:crypto'
import { type Client, WorkflowExecutionAlreadyStartedError, type WorkflowHandle, WorkflowNotFoundError } from '@temporalio/client'
import { z } from 'zod'
import { WORKFLOWS, type WorkflowType } from '../contract/inputs.ts'
import { CONTROL_QUEUE } from '../contract/vocabulary.ts'
import { HoldfastError } from '../core/errors.ts'
import { quoteShellArg } from '../core/shell.ts'
import { requireSearchAttributes } from './attributes.ts'

/** Workflow ID prefixes for types that allow one run per failover group. The ID is fixed, so Temporal rejects a concurrent second run. */
const SINGLETON_ID_PREFIXES: Partial<Record<WorkflowType, string>> = {
  failover: 'failover',
  failback: 'failback',
  rebuildStandby: 'rebuild-standby',
}

export interface StartRunOptions {
  /** A repeated request with the same key returns the run that the first request started. */
  idempotencyKey?: string | undefined
}

/**
 * Validates the input and starts a workflow on the control task queue.
 *
 * @throws INPUT_INVALID if the input is invalid, or the idempotency key belongs to a different request.
 * @throws NOT_READY if the namespace lacks the search attributes.
 * @throws BUSY if a run with the same workflow ID is in progress.
 */
export async function startRun(
  client: Client,
  type: WorkflowType,
  input: Record<string, unknown>,
  { idempotencyKey }: StartRunOptions = {},
): Promise<WorkflowHandle> {
  const definedInput = omitUndefined(input)
  validateWorkflowInput(type, definedInput)
  await requireSearchAttributes(client)
  const idempotency =
    idempotencyKey === undefined ? undefined : { key: shortHash(idempotencyKey), request: shortHash(JSON.stringify([type, definedInput])) }
  const workflowId = buildWorkflowId(type, definedInput, idempotency?.key)
  const existing = idempotency && (await findIdempotentRun(client, workflowId, idempotency))
  if (existing) return existing
  try {
    return await client.workflow.start(type, {
      taskQueue: CONTROL_QUEUE,
      workflowId,
      args: [definedInput],
      ...(idempotency && {
        memo: { ...idempotency },
        ...(!SINGLETON_ID_PREFIXES[type] && { workflowIdReusePolicy: 'REJECT_DUPLICATE' as const }),
      }),
    })
  } catch (error) {
    if (!(error instanceof WorkflowExecutionAlreadyStartedError)) throw error
    // A concurrent request with the same idempotency key may have started the run.
    const same = idempotency && (await findIdempotentRun(client, workflowId, idempotency))
    if (same) return same
    throw new HoldfastError('BUSY', `Cannot start ${workflowId}: it already runs`, {
      object: workflowId,
      next: `holdfast follow ${quoteShellArg(workflowId)}`,
      cause: error,
    })
  }
}

/**
 * Validates workflow input locally, with the same schema that the workflow uses.
 *
 * @throws INPUT_INVALID if the input does not match.
 */
export function validateWorkflowInput(type: WorkflowType, input: unknown): void {
  const { schema, example } = WORKFLOWS[type]
  const { success, error } = schema.safeParse(input)
  if (success) return
  throw new HoldfastError('INPUT_INVALID', z.prettifyError(error), {
    object: type,
    next: `correct the input of ${type}, for example ${JSON.stringify(example)}`,
  })
}

const omitUndefined = (input: Record<string, unknown>) =>
  Object.fromEntries(Object.entries(input).filter(([, value]) => value !== undefined))

function buildWorkflowId(type: WorkflowType, { source, group, set, projection }: Record<string, unknown>, key?: string): string {
  const about = String(source ?? group ?? set ?? projection ?? 'all')
  const singletonPrefix = SINGLETON_ID_PREFIXES[type]
  return singletonPrefix ? `${singletonPrefix}/${about}` : `${type}/${about}/${key ?? new Date().toISOString()}`
}

const shortHash = (text: string): string => createHash('sha256').update(text).digest('hex').slice(0, 32)

/**
 * Returns the run that an earlier request with this idempotency key started, if any.
 *
 * @throws INPUT_INVALID if the key was used for a different request.
 */
async function findIdempotentRun(client: Client, workflowId: string, { key, request }: { key: string; request: string }) {
  const handle = client.workflow.getHandle(workflowId)
  try {
    const { memo } = await handle.describe()
    if (memo?.['key'] !== key) return undefined
    if (memo['request'] === request) return handle
  } catch (error) {
    if (error instanceof WorkflowNotFoundError) return undefined
    throw error
  }
  throw new HoldfastError('INPUT_INVALID', 'this Idempotency-Key was already used for a different request', {
    object: 'Idempotency-Key',
    next: 'use a new key for each request; use the same key only to repeat a request unchanged',
  })
}
