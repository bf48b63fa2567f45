/** Starts, updates and cancels runs for the CLI, the API, the web UI and MCP. */
import { hash } from 'node:crypto'
import {
  type Client,
  WorkflowExecutionAlreadyStartedError,
  type WorkflowHandle,
  WorkflowNotFoundError,
  WorkflowUpdateFailedError,
} from '@temporalio/client'
import { type Confirmation, confirmUpdate } from '../../contract/decisions.ts'
import { getTakeoverRunId } from '../../contract/drills.ts'
import { WORKFLOWS, type WorkflowType } from '../../contract/inputs.ts'
import type { DRILL_UPDATES, UpdateResponse, UPDATES } from '../../contract/updates-and-signals.ts'
import { formatRunAdvice } from '../../contract/run-commands.ts'
import { toRestoreScope } from '../../contract/restore-scope.ts'
import { CONTROL_QUEUE } from '../../contract/queues-and-roles.ts'
import { errors } from '../../core/errors.ts'
import type { Authentication } from '../../core/person-names.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { listMissingSearchAttributes } from '../search-attributes.ts'
import { type OnUpdateSent, sendUpdate } from './send-update.ts'
import { toFailure } from './convert-failure.ts'
import { describeRun, readStart, requireHoldfastRun } from './describe.ts'
import { findInternalValue, parseFields } from '../../contract/input-fields.ts'

/**
 * Workflow ID prefixes for types that allow one run per failover group. The ID is fixed, so Temporal rejects a
 * concurrent second run.
 */
const SINGLETON_ID_PREFIXES: Partial<Record<WorkflowType, string>> = {
  failover: 'failover',
  failback: 'failback',
  rebuildStandby: 'rebuild-standby',
}

/**
 * Validates the input and starts a workflow on the control task queue. A repeated request with the same
 * `idempotencyKey` returns the run that the first request started. `startedBy` names the user, also for workflows whose
 * input has no such field. Only the server sets `authentication`.
 *
 * @throws INPUT_INVALID if the input is invalid, or the idempotency key belongs to a different request.
 * @throws NOT_READY if the namespace lacks the search attributes.
 * @throws BUSY if a run with the same workflow ID is in progress.
 */
export async function startRun(
  client: Client,
  type: WorkflowType,
  input: Record<string, unknown>,
  {
    idempotencyKey,
    startedBy,
    authentication,
  }: { idempotencyKey?: string; startedBy?: string; authentication?: Authentication } = {},
): Promise<WorkflowHandle> {
  validateWorkflowInput(type, input)
  await requireSearchAttributes(client)
  const idempotency =
    idempotencyKey === undefined
      ? undefined
      : { key: shortHash(idempotencyKey), request: shortHash(JSON.stringify([type, input])) }
  const workflowId = buildWorkflowId(type, input, idempotency?.key)
  const existing = idempotency && (await findIdempotentRun(client, workflowId, idempotency))
  if (existing) return existing
  const restore = toRestoreScope(type, input)
  try {
    const workflowIdReusePolicy = idempotency && !SINGLETON_ID_PREFIXES[type] ? 'REJECT_DUPLICATE' : undefined
    return await client.workflow.start(type, {
      taskQueue: CONTROL_QUEUE,
      workflowId,
      args: [input],
      memo: { ...idempotency, ...(startedBy && { startedBy, authentication }), ...(restore && { restore }) },
      workflowIdReusePolicy,
    })
  } catch (error) {
    if (!(error instanceof WorkflowExecutionAlreadyStartedError)) throw error
    // A concurrent request with the same idempotency key may have started the run.
    const same = idempotency && (await findIdempotentRun(client, workflowId, idempotency))
    if (same) return same
    throw errors.busy(`Cannot start ${workflowId}: it is already running`, {
      object: workflowId,
      next: await adviseOnRun(client, workflowId),
      cause: error,
    })
  }
}

/** Returns the commands that move a run forward in its present state, as the advice of an error. */
export async function adviseOnRun(client: Client, workflowId: string): Promise<string> {
  return formatRunAdvice(workflowId, (await describeRun(client, workflowId).catch(() => undefined))?.view)
}

/**
 * Validates workflow input locally, with the same schema that the workflow uses.
 *
 * @throws INPUT_INVALID if the input does not match, or has an internal value.
 */
export function validateWorkflowInput(type: WorkflowType, input: unknown): void {
  const { schema, example } = WORKFLOWS[type]
  const { data = {}, problem = findInternalValue(data) } = parseFields(schema, input)
  if (!problem) return
  throw errors.inputInvalid(problem, {
    object: type,
    next: `correct the input of ${type}, for example ${JSON.stringify(example)}`,
  })
}

function buildWorkflowId(type: WorkflowType, input: Record<string, unknown>, key?: string): string {
  const { source, group, set, projection, drill, dueAt } = input
  if (drill && dueAt) return getTakeoverRunId(String(drill), new Date(String(dueAt)).toISOString())
  const subject = String(source ?? group ?? set ?? projection ?? drill ?? input['subject'] ?? 'all')
  const singletonPrefix = SINGLETON_ID_PREFIXES[type]
  return singletonPrefix ? `${singletonPrefix}/${subject}` : `${type}/${subject}/${key ?? new Date().toISOString()}`
}

const shortHash = (text: string): string => hash('sha256', text).slice(0, 32)

/**
 * Returns the run that an earlier request with this idempotency key started, if any.
 *
 * @throws INPUT_INVALID if the key was used for a different request.
 */
async function findIdempotentRun(
  client: Client,
  workflowId: string,
  { key, request }: { key: string; request: string },
) {
  const handle = client.workflow.getHandle(workflowId)
  try {
    const { memo } = await handle.describe()
    if (memo?.['key'] !== key) return undefined
    if (memo['request'] === request) return handle
  } catch (error) {
    if (error instanceof WorkflowNotFoundError) return undefined
    throw error
  }
  throw errors.inputInvalid('this Idempotency-Key was already used for a different request', {
    object: 'Idempotency-Key',
    next: 'use a new key for each request; use the same key only to repeat a request unchanged',
  })
}

/**
 * Checks that the namespace has Holdfast's search attributes, because a run that sets an unregistered attribute stalls
 * without an error. The check is skipped if the request to list the attributes fails.
 *
 * @throws NOT_READY if attributes are missing.
 */
async function requireSearchAttributes(client: Client): Promise<void> {
  const missing = await listMissingSearchAttributes(client).catch(() => [])
  if (missing.length === 0) return
  const { namespace } = client.options
  throw errors.notReady(`the Temporal namespace "${namespace}" lacks the search attributes ${missing.join(', ')}`, {
    object: namespace,
    next: 'holdfast apply',
  })
}

/**
 * Sends an update, such as `approve`, to a run and returns the response. Throws the workflow's error if the update is
 * rejected. See {@link sendUpdate} for its expiry.
 */
export async function updateRun(
  client: Client,
  run: string,
  update: keyof typeof UPDATES | keyof typeof DRILL_UPDATES,
  input: object,
  onSent?: OnUpdateSent,
): Promise<UpdateResponse> {
  const handle = client.workflow.getHandle(run)
  requireHoldfastRun((await handle.describe()).type, run)
  return sendUpdate<UpdateResponse>(handle, update, input, onSent).catch((cause: unknown) => {
    if (!(cause instanceof WorkflowUpdateFailedError && cause.cause?.message.startsWith('No registered handler')))
      throw cause
    const next = `holdfast run show ${quoteShellArg(run)}`
    throw errors.inputInvalid(
      `${run} does not accept the action ${update}: only a failover, failback or standby rebuild does`,
      {
        object: run,
        next,
      },
    )
  })
}

/**
 * Confirms a request that waits for its confirmation.
 *
 * @param options - `authorize` receives the type and the input of the run, and throws if the user may not confirm it.
 * @throws NOT_FOUND if the run has ended, for example because the request has expired.
 * @throws INPUT_INVALID if the run has not shown this preview.
 */
export async function confirmRun(
  client: Client,
  run: string,
  confirmation: Confirmation,
  {
    authorize,
    onSent,
  }: { authorize?(type: WorkflowType, input?: Record<string, unknown>): void; onSent?: OnUpdateSent } = {},
) {
  const handle = client.workflow.getHandle(run)
  const description = await handle.describe()
  const { status, type } = description
  requireHoldfastRun(type, run)
  authorize?.(type as WorkflowType, (await readStart(client, description)).input)
  if (status.name !== 'RUNNING')
    throw errors.notFound(`Cannot confirm ${run}: it has expired or ended`, {
      object: run,
      next: `holdfast run show ${quoteShellArg(run)}`,
    })
  await sendUpdate(handle, confirmUpdate.name, confirmation, onSent).catch((cause: unknown) => {
    if (
      !(cause instanceof WorkflowUpdateFailedError) ||
      ['CONFIRM_EXPIRED', 'UPDATE_EXPIRED'].includes(toFailure(cause).code)
    )
      throw cause
    throw errors.inputInvalid(`Cannot confirm ${run}: it has not asked to confirm a preview ${confirmation.preview}`, {
      object: run,
      next: `holdfast run show ${quoteShellArg(run)}`,
      cause,
    })
  })
}

/**
 * Stops a run. With a `request`, a failover, failback, standby rebuild or drill gets the update `abort`, which the run
 * may refuse. Other runs are cancelled, and their history records the actor and the reason.
 *
 * @throws NOT_FOUND if the run has ended or is not a Holdfast run.
 * @throws INPUT_INVALID for a failover, failback, standby rebuild or drill without a `request`.
 * @throws PAST_NO_RETURN if the run reports that it has begun to replace or delete data.
 */
export async function cancelRun(
  client: Client,
  run: string,
  request?: { actor: string; reason: string },
  onSent?: OnUpdateSent,
): Promise<void> {
  const handle = client.workflow.getHandle(run)
  const { status, type } = await handle.describe()
  requireHoldfastRun(type, run)
  if (status.name !== 'RUNNING')
    throw errors.notFound(`Cannot change ${run}: it has already ended (${status.name})`, {
      object: run,
      next: `holdfast run show ${quoteShellArg(run)}`,
    })
  if (request && needsAbort(type)) return void (await updateRun(client, run, 'abort', request, onSent))
  const { view } = await describeRun(client, run)
  onSent?.()
  if (view?.isCancellable) return void (await handle.cancel())
  if (needsAbort(type))
    throw errors.inputInvalid(`Cannot cancel a ${type} without a reason`, {
      object: run,
      next: view?.isIrreversible
        ? formatRunAdvice(run, view)
        : `holdfast run cancel ${quoteShellArg(run)} --reason <text>`,
    })
  if (view?.isIrreversible)
    throw errors.pastNoReturn(`Cannot cancel ${run}: it has begun to change live data`, {
      object: run,
      next: 'let the run finish',
    })
  if (!request) return void (await handle.cancel())
  const { namespace } = client.options
  const { actor: identity, reason } = request
  await client.workflowService.requestCancelWorkflowExecution({
    namespace,
    workflowExecution: { workflowId: run },
    identity,
    reason,
  })
}

/** True for the workflow types that are stopped with the update `abort` instead of a cancellation. */
export const needsAbort = (type: string): boolean => type === 'drill' || Object.hasOwn(SINGLETON_ID_PREFIXES, type)

/** Returns true if a workflow is running. Without `runId`, checks the latest run with this workflow ID. */
export async function isRunOpen(client: Client, workflowId: string, runId?: string): Promise<boolean> {
  try {
    return (await client.workflow.getHandle(workflowId, runId).describe()).status.name === 'RUNNING'
  } catch (error) {
    if (error instanceof WorkflowNotFoundError) return false
    throw error
  }
}
