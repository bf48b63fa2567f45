/** Converts any error, including Temporal and gRPC errors, to the `Failure` that users see. */
import {
  ActivityFailure,
  ApplicationFailure,
  CancelledFailure,
  TerminatedFailure,
  TimeoutFailure,
  WorkflowFailedError,
  WorkflowNotFoundError,
} from '@temporalio/client'
import {
  ERRORS,
  type ErrorCode,
  explainFullDisk,
  HoldfastError,
  messageOf,
  readFailureParts,
} from '../../core/errors.ts'
import { missingNamespace, refusedCall } from '../../util/network/temporal-connection.ts'
import { type Failure, createFailure as failure } from './plain-failure.ts'
import { describeTimeout } from '../../core/timeouts.ts'

export type { Failure }

/** gRPC status codes. */
const GRPC_INVALID_ARGUMENT = 3
const GRPC_DEADLINE_EXCEEDED = 4
const GRPC_UNAVAILABLE = 14

/** Returns the code, message, hint and exit code for an error. Unrecognized errors get the code UNEXPECTED. */
export function toFailure(error: unknown): Failure {
  if (error instanceof WorkflowNotFoundError) {
    const next = 'list the runs in progress: holdfast status'
    return failure('NOT_FOUND', `There is no run ${error.workflowId}, or it has ended`, {
      object: error.workflowId,
      next,
    })
  }
  const cause = missingNamespace(error) ?? refusedCall(findRootCause(error)) ?? findRootCause(error)
  const rootCause = cause instanceof ApplicationFailure ? cause : explainFullDisk(cause)
  if (rootCause instanceof HoldfastError) return failure(rootCause.code, rootCause.message, rootCause)
  if (rootCause instanceof ApplicationFailure && isErrorCode(rootCause.type)) {
    const { reason, ...parts } = readFailureParts(rootCause)
    return failure(rootCause.type, reason, parts)
  }
  if (rootCause instanceof CancelledFailure) return failure('CANCELLED', 'the run was cancelled')
  if (rootCause instanceof TerminatedFailure)
    return failure('CANCELLED', `the run was terminated: ${messageOf(rootCause)}`)
  if (rootCause instanceof TimeoutFailure) {
    const { code, reason, next } = describeTimeout(rootCause.timeoutType, findActivityType(error))
    return failure(code, reason, { next })
  }
  // The reason of `AbortSignal.timeout`.
  if (rootCause instanceof DOMException && rootCause.name === 'TimeoutError')
    return failure('PROCESS_TIMEOUT', rootCause.message)
  const grpc = (rootCause as { code?: unknown } | undefined)?.code
  if (grpc === GRPC_UNAVAILABLE || grpc === GRPC_DEADLINE_EXCEEDED)
    return failure('TEMPORAL_UNREACHABLE', `Temporal does not answer: ${messageOf(rootCause)}`)
  if (grpc === GRPC_INVALID_ARGUMENT)
    return failure('INPUT_INVALID', `Temporal rejects the request: ${messageOf(rootCause)}`)
  return failure('UNEXPECTED', messageOf(rootCause))
}

/** Unwraps Temporal's wrapper errors and returns the original cause. */
export function findRootCause(error: unknown): unknown {
  let current = error instanceof WorkflowFailedError && error.cause ? error.cause : error
  const isRoot = () =>
    current instanceof ApplicationFailure || current instanceof HoldfastError || current instanceof CancelledFailure
  while (current instanceof Error && !isRoot() && current.cause instanceof Error) current = current.cause
  return current
}

function findActivityType(error: unknown): string | undefined {
  if (error instanceof ActivityFailure) return error.activityType
  return error instanceof Error ? findActivityType(error.cause) : undefined
}

function isErrorCode(type: string | null | undefined): type is ErrorCode {
  return typeof type === 'string' && Object.hasOwn(ERRORS, type)
}
