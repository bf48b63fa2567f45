/** Reports the error of a cancelled driver operation as a cancellation. */
import { errors } from '../../core/errors.ts'

/**
 * Returns a CANCELLED error with `error` as its cause if the signal was aborted, otherwise `error` itself.
 *
 * @param what - The operation, for the message, such as `the restore into /tmp/x`.
 */
export function orCancelled(error: unknown, { aborted }: AbortSignal, what: string, object: string): unknown {
  return aborted ? errors.cancelled(`${what} was cancelled`, { object, cause: error }) : error
}
