/** Sets of sequences, kept as ranges: most streams have few gaps. */

/** An inclusive range of sequences. Sets of sequences are stored as ranges because most streams have few gaps. */
export type SequenceRange = readonly [number, number]

export function createRanges(): { add(seq: number): void; all(): SequenceRange[] } {
  // Slices are read concurrently. `add` extends the range that ends at the previous sequence, and `all` joins adjacent ranges.
  const byEnd = new Map<number, [number, number]>()
  return {
    add(seq) {
      const before = byEnd.get(seq - 1)
      if (before) {
        byEnd.delete(seq - 1)
        before[1] = seq
        byEnd.set(seq, before)
      } else byEnd.set(seq, [seq, seq])
    },
    all() {
      const joined: [number, number][] = []
      for (const [from, to] of [...byEnd.values()].sort((a, b) => a[0] - b[0])) {
        const last = joined.at(-1)
        if (last && last[1] + 1 >= from) last[1] = Math.max(last[1], to)
        else joined.push([from, to])
      }
      return joined
    },
  }
}

/** Returns true if `seq` is in one of the ranges, which must be sorted. */
export function isInRanges(ranges: readonly SequenceRange[], seq: number): boolean {
  let low = 0
  let high = ranges.length - 1
  while (low <= high) {
    const middle = (low + high) >> 1
    const [from, to] = ranges[middle] as SequenceRange
    if (seq < from) high = middle - 1
    else if (seq > to) low = middle + 1
    else return true
  }
  return false
}
