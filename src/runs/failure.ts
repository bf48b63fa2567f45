/** Converts any error, including Temporal and gRPC errors, to the `Failure` that users see. */
import { ApplicationFailure, CancelledFailure, TerminatedFailure, WorkflowFailedError, WorkflowNotFoundError } from '@temporalio/client'
import { ERRORS, type ErrorCode, HoldfastError, messageOf, partsOfFailure } from '../core/errors.ts'
import { missingNamespace } from '../temporal/connection.ts'
import { type Failure, plainFailure as failure } from './plain-failure.ts'

export type { Failure }

/** gRPC status codes. */
const INVALID = 3
const DEADLINE = 4
const UNAVAILABLE = 14

/** Returns the code, message, hint and exit code for an error. Unrecognized errors get the code UNEXPECTED. */
export function failureOf(error: unknown): Failure {
  if (error instanceof WorkflowNotFoundError) {
    const next = 'see the runs under way: holdfast status'
    return failure('NOT_FOUND', `There is no run ${error.workflowId}, or it has ended`, { object: error.workflowId, next })
  }
  const at = missingNamespace(error) ?? rootOf(error)
  if (at instanceof HoldfastError) return failure(at.code, at.message, at)
  if (at instanceof ApplicationFailure && isCode(at.type)) {
    const { reason, fingerprint, ...about } = partsOfFailure(at)
    return { ...failure(at.type, reason, about), ...(fingerprint !== undefined && { fingerprint }) }
  }
  if (at instanceof CancelledFailure) return failure('CANCELLED', 'the run was cancelled')
  if (at instanceof TerminatedFailure) return failure('CANCELLED', `the run was terminated: ${messageOf(at)}`)
  const grpc = (at as { code?: unknown } | undefined)?.code
  if (grpc === UNAVAILABLE || grpc === DEADLINE) return failure('TEMPORAL_UNREACHABLE', `Temporal does not answer: ${messageOf(at)}`)
  if (grpc === INVALID) return failure('INPUT_INVALID', `Temporal rejects the request: ${messageOf(at)}`)
  return failure('UNEXPECTED', messageOf(at))
}

/** Unwraps Temporal's wrapper errors and returns the original cause. */
function rootOf(error: unknown): unknown {
  let at = error instanceof WorkflowFailedError && error.cause ? error.cause : error
  const isRoot = () => at instanceof ApplicationFailure || at instanceof HoldfastError || at instanceof CancelledFailure
  while (at instanceof Error && !isRoot() && at.cause instanceof Error) at = at.cause
  return at
}

function isCode(type: string | null | undefined): type is ErrorCode {
  return typeof type === 'string' && Object.hasOwn(ERRORS, type)
}
