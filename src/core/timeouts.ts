/** Describes timeouts. A timeout does not tell a slow party from a stopped one, so its advice must fit both. */
import { ERRORS, type ErrorCode } from './errors.ts'

/** The result of a probe. `yes` and `no` were observed. A timeout is `unknown`. */
export type ProbeAnswer = 'yes' | 'no' | 'unknown'

/** Returns the advice for a worker that did not answer in time. */
export const formatWorkerAdvice = (host = '<name>'): string => ERRORS.WORKER_UNREACHABLE.next.replace('<name>', host)

/**
 * Describes a timeout that Temporal reports.
 *
 * @param type - The `timeoutType` of the `TimeoutFailure`, such as `HEARTBEAT`.
 * @param step - The activity type. Absent if the run as a whole timed out.
 * @param host - The host of the activity, if known.
 * @see https://docs.temporal.io/encyclopedia/detecting-activity-failures
 */
export function describeTimeout(
  type: string | undefined,
  step?: string,
  host?: string,
): { code: ErrorCode; reason: string; next: string } {
  const worker = host ? `worker on the host ${host}` : 'worker'
  const subject = step ? `the step ${step}` : 'the run'
  if (type === 'SCHEDULE_TO_START')
    return {
      code: 'WORKER_UNREACHABLE',
      reason: `no ${worker} started ${subject} in time`,
      next: formatWorkerAdvice(host),
    }

  const next = "check the worker's log and the load of its host, then try again"
  if (type !== 'HEARTBEAT') return { code: 'PROCESS_TIMEOUT', reason: `${subject} did not finish in time`, next }
  const reason = `the ${worker} stopped answering in ${subject}: it was killed, or its host is suspended or overloaded`
  return { code: 'WORKER_UNREACHABLE', reason, next }
}
