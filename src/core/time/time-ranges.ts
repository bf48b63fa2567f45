/** Intersects periods of time, and picks a random moment in them. */

/** A period in epoch milliseconds. It is empty unless `from` is before `to`. */
export interface TimeRange {
  from: number
  to: number
}

const isNotEmpty = ({ from, to }: TimeRange): boolean => from < to

/** Returns the periods that are in both lists. */
export const intersectRanges = (first: TimeRange[], second: TimeRange[]): TimeRange[] =>
  first
    .flatMap((a) => second.map((b) => ({ from: Math.max(a.from, b.from), to: Math.min(a.to, b.to) })))
    .filter(isNotEmpty)

/** Returns a random moment, with each period weighted by its length. Returns undefined if all periods are empty. */
export function pickRandomTime(ranges: TimeRange[], random = Math.random()): number | undefined {
  const periods = ranges.filter(isNotEmpty)
  let offset = Math.floor(random * periods.reduce((sum, { from, to }) => sum + to - from, 0))
  for (const { from, to } of periods) {
    if (from + offset < to) return from + offset
    offset -= to - from
  }
  return undefined
}
