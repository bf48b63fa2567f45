/**
 * Defines the `Failure` that users see. Unlike convert-failure.ts, this module does not load the Temporal client, so
 * the WAL commands can use it.
 */
import { ERRORS, type ErrorCode, type FailureParts } from '../../core/errors.ts'

/** An error as the CLI, the API and MCP report it. `next` tells the user how to proceed. */
export interface Failure {
  code: string
  message: string
  next: string
  /** The name of the affected object, or null. */
  object: string | null
  exitCode: number
  /** Set if a more privileged login would avoid this failure. */
  needsLogin?: true
}

/** Creates a `Failure` with the exit code of `code`. `next` defaults to the standard hint for that code. */
export function createFailure(
  code: ErrorCode,
  message: string,
  { object, next, needsLogin }: FailureParts = {},
): Failure {
  const { exitCode, next: defaultHint } = ERRORS[code]
  return {
    code,
    message,
    next: next ?? defaultHint,
    object: object ?? null,
    exitCode,
    ...(needsLogin && { needsLogin }),
  }
}
