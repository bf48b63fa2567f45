/** An answer that is not waited for without end: a store that is gone may take the question and say nothing. */
import { HoldfastError } from '../src/core/errors.ts'

/** Timeout after which a read falls back to a replica repository. A failed store may accept a request and never respond. */
const REPOSITORY_TIMEOUT_MS = 45_000

/**
 * Waits up to 45 seconds for a request to a repository. The request itself is not cancelled.
 *
 * @throws STORE_UNREACHABLE on timeout.
 */
export async function withRepositoryTimeout<T>(request: Promise<T>, repository: string): Promise<T> {
  let timer: NodeJS.Timeout | undefined
  const timeout = new Promise<never>((_, reject) => {
    const timeoutError = new HoldfastError(
      'STORE_UNREACHABLE',
      `the repository ${repository} did not answer within ${REPOSITORY_TIMEOUT_MS / 1000} s`,
      {
        object: repository,
      },
    )
    timer = setTimeout(() => reject(timeoutError), REPOSITORY_TIMEOUT_MS)
  })
  try {
    return await Promise.race([request, timeout])
  } finally {
    clearTimeout(timer)
    request.catch(() => {})
  }
}
