/** Parses the values of `--undo`. */

/** One transaction, a range of IDs, or a range of commit times in milliseconds since 1970. Both ends are included. */
export interface UndoValue {
  kind: 'id' | 'ids' | 'times'
  from: number
  to: number
}

const ID = /^\d{1,19}$/
const TIME = /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)$/

/** Returns undefined for an invalid value. IDs lose their epoch, because the WAL has only their lower 32 bits. */
export function parseUndoValue(text: string): UndoValue | undefined {
  const [first = '', last = first, ...rest] = text.split('..')
  if (rest.length > 0) return undefined
  if (ID.test(first) && ID.test(last)) {
    const [from = 0, to = 0] = [first, last].map((id) => Number(BigInt.asUintN(32, BigInt(id))))
    // IDs wrap around, so the order is that of their 32-bit difference.
    return ((to - from) | 0) < 0 ? undefined : { kind: from === to ? 'id' : 'ids', from, to }
  }
  if (!text.includes('..') || !TIME.test(first) || !TIME.test(last)) return undefined

  // Commit times are printed without their fraction, so the last second counts as a whole.
  const [from, to] = [Date.parse(first), Date.parse(last) + (last.includes('.') ? 0 : 999)]
  return from <= to ? { kind: 'times', from, to } : undefined
}
