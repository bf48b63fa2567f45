/** Converts the time of a commit, which has microseconds, to a time that a user can pass to a restore. */

/**
 * Returns a time as ISO 8601 in UTC, rounded up to milliseconds. `Date` rounds down, and a restore to that time would
 * lack the commit.
 *
 * @param time - A time with its offset, as ISO 8601 or as PostgreSQL prints it.
 */
export function roundUpToMillisecond(time: string): string {
  const hasRemainder = /\.\d{3}0*[1-9]/.test(time)
  return new Date(Date.parse(time) + Number(hasRemainder)).toISOString()
}
