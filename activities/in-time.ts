/** An answer that is not waited for without end: a store that is gone may take the question and say nothing. */
import { HoldfastError } from '../src/core/errors.ts'

/** Timeout after which a read falls back to a replica repository. A failed store may accept a request and never respond. */
const ANSWER_MS = 45_000

/**
 * Waits up to 45 seconds for a request to a repository. The request itself is not cancelled.
 *
 * @throws STORE_UNREACHABLE on timeout.
 */
export async function inTime<T>(answer: Promise<T>, repository: string): Promise<T> {
  let timer: NodeJS.Timeout | undefined
  const late = new Promise<never>((_, reject) => {
    const silent = new HoldfastError('STORE_UNREACHABLE', `the repository ${repository} did not answer within ${ANSWER_MS / 1000} s`, {
      object: repository,
    })
    timer = setTimeout(() => reject(silent), ANSWER_MS)
  })
  try {
    return await Promise.race([answer, late])
  } finally {
    clearTimeout(timer)
    answer.catch(() => {})
  }
}
