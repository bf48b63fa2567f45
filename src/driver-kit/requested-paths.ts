/** Checks that each path and each pattern of a restore selects something in the recovery point. */
import { errors } from '../core/errors.ts'
import { printable } from '../core/format.ts'
import { collectSimilarPaths } from '../core/spelling.ts'
import type { DriverRestoreOptions } from './job.ts'

/** Returns true if a restore asks for only some parts of its recovery point. */
export const selectsParts = ({ parts, patterns }: DriverRestoreOptions): boolean => (parts ?? patterns) !== undefined

/** An entry of the restore options `parts` or `patterns`, as the user typed it, and its test for a stored path. */
export interface PathRequest {
  text: string
  /** The text in the form of a stored path. Undefined for a pattern. */
  literal?: string
  matches(path: string): boolean
}

/**
 * Returns a tracker that must see every path of the recovery point.
 *
 * @param advice - Says how to write a path for this driver.
 */
export function trackRequestedPaths(requests: readonly PathRequest[], advice: string) {
  let unmatched = requests.map((request) => ({
    ...request,
    similar: request.literal === undefined ? undefined : collectSimilarPaths(request.literal),
  }))
  return {
    add(path: string): void {
      if (unmatched.length === 0) return
      unmatched = unmatched.filter(({ matches }) => !matches(path))
      for (const { similar } of unmatched) similar?.add(path)
    },

    /** @throws NOT_FOUND, with similar names, if a request has matched no path. */
    requireAll(): void {
      const missing = unmatched.map(({ text }) => text)
      if (missing.length === 0) return
      const similar = unmatched.flatMap(({ similar }) => similar?.found ?? []).map(printable)
      throw errors.notFound(`nothing in the recovery point matches ${missing.join(', ')}`, {
        object: missing[0],
        next: similar.length > 0 ? `similar names are ${similar.join(', ')}. Otherwise, ${advice}` : advice,
      })
    },
  }
}
