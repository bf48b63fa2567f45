/** What several repositories may give, asked one after the other. Pure but for the asking. */
import { HoldfastError } from './errors.ts'

/** Error codes that indicate a problem with one repository, so a replica repository may succeed. */
export const FALLBACK_ERROR_CODES: readonly string[] = [
  'STORE_UNREACHABLE',
  'STALLED',
  'STORE_DENIED',
  'NOT_FOUND',
  'INTEGRITY',
  'SIGNATURE_INVALID',
]

/** The error of one repository during a fallback. `place` is the repository name. */
export interface RepositoryFailure {
  place: string
  error: HoldfastError
}

/**
 * Calls `read` for each repository in order, until one call returns a value other than undefined.
 *
 * @param canFallBack - Decides whether to try the next repository after a `HoldfastError`. All other errors are rethrown.
 * @returns The value (`given`), or undefined if no repository had one, and the errors of the repositories tried.
 */
export async function tryRepositories<T>(
  repositories: readonly string[],
  read: (place: string, failures: readonly RepositoryFailure[]) => Promise<T | undefined>,
  canFallBack: (error: HoldfastError) => boolean,
): Promise<{ given: T | undefined; failures: readonly RepositoryFailure[] }> {
  const failures: RepositoryFailure[] = []
  for (const place of repositories) {
    try {
      const given = await read(place, failures)
      if (given !== undefined) return { given, failures }
    } catch (error) {
      if (!(error instanceof HoldfastError) || !canFallBack(error)) throw error
      failures.push({ place, error })
    }
  }
  return { given: undefined, failures }
}
