/** Wraps real activities for use among fakes, converting their errors as the worker's interceptor does. */
import { toFailure } from '../../../activities/runtime/error-interceptor.ts'
import type { Fakes } from './stage.ts'

export function withFailureConversion(activities: Fakes): Fakes {
  return Object.fromEntries(
    Object.entries(activities).map(([name, run]) => [
      name,
      (input: Parameters<typeof run>[0]) =>
        run(input).catch((error: unknown) => {
          throw toFailure(error)
        }),
    ]),
  )
}
