/** What several repositories may give, asked one after the other. Pure but for the asking. */
import { HoldfastError } from './errors.ts'

/** Error codes that indicate a problem with one repository, so a replica repository may succeed. */
export const AT_FAULT: readonly string[] = ['STORE_UNREACHABLE', 'STALLED', 'STORE_DENIED', 'NOT_FOUND', 'INTEGRITY', 'SIGNATURE_INVALID']

/** The error of one repository during a fallback. `place` is the repository name. */
export interface PlaceFailure {
  place: string
  error: HoldfastError
}

/**
 * Calls `read` for each repository in order, until one call returns a value other than undefined.
 *
 * @param canFallBack - Decides whether to try the next repository after a `HoldfastError`. All other errors are rethrown.
 * @returns The value (`given`), or undefined if no repository had one, and the errors of the repositories tried.
 */
export async function firstOf<T>(
  places: readonly string[],
  look: (place: string, failures: readonly PlaceFailure[]) => Promise<T | undefined>,
  goesOn: (error: HoldfastError) => boolean,
): Promise<{ given: T | undefined; failures: readonly PlaceFailure[] }> {
  const failures: PlaceFailure[] = []
  for (const place of places) {
    try {
      const given = await look(place, failures)
      if (given !== undefined) return { given, failures }
    } catch (error) {
      if (!(error instanceof HoldfastError) || !goesOn(error)) throw error
      failures.push({ place, error })
    }
  }
  return { given: undefined, failures }
}
