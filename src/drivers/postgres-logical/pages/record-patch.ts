/** Builds the patch with which a delta updates the page index of one table. */
import type { RowDigest } from '../../../postgres/verify/row-digest.ts'
import { BYTES, DIGEST_ONE, DIGEST_TWO, PATCH_FIELDS, ROWS, type TablePatch } from './page-index.ts'
import type { RangeRun } from './scan-pages.ts'

export type PatchRecorder = ReturnType<typeof recordPatch>

/**
 * Assigns the rows of the changed ranges to those ranges, as they are read.
 *
 * @param counts - The current number of rows in each range, as in `RangeCounts`.
 */
export function recordPatch(changed: readonly RangeRun[], counts: Uint32Array) {
  const ranges = new Uint32Array(changed.reduce((sum, { first, end }) => sum + end - first, 0) * PATCH_FIELDS)
  let at = 0
  for (const { first, end } of changed)
    for (let range = first; range < end; range++, at += PATCH_FIELDS) ranges.set([range, counts[range] as number], at)

  // The position of the current range's fields, its missing rows, and the two sums of all rows so far.
  let fields = 1 - PATCH_FIELDS
  let missingRows = 0
  let sumOne = 0
  let sumTwo = 0
  let isTooLarge = false
  const increase = (field: number, amount: number) => {
    ranges[fields + field] = (ranges[fields + field] as number) + amount
  }

  return {
    /** @param digest - The digest of all rows that were read, including this one. */
    addRow(bytes: number, digest: RowDigest): void {
      while (missingRows === 0) {
        fields += PATCH_FIELDS
        missingRows = ranges[fields + ROWS] ?? Number.POSITIVE_INFINITY
      }
      missingRows--

      // Each field has only 32 bits. The sums are meant to wrap around, but the length is not.
      isTooLarge ||= (ranges[fields + BYTES] as number) + bytes >= 2 ** 32
      increase(BYTES, bytes)
      increase(DIGEST_ONE, digest.sumOne - sumOne)
      increase(DIGEST_TWO, digest.sumTwo - sumTwo)
      sumOne = digest.sumOne
      sumTwo = digest.sumTwo
    },
    /** Returns undefined if a range has too much text for the index. */
    finish: (): Pick<TablePatch, 'length' | 'ranges'> | undefined =>
      isTooLarge ? undefined : { length: counts.length - 1, ranges },
  }
}
