/** Describes a sudden loss of large objects, which changes the row count of no table. */
import { formatTableRestoreCommand } from '../shell.ts'

/** A smaller loss is normal work, even in a database with few objects. */
const MIN_LOST_OBJECTS = 10

/**
 * Returns a note for a backup that has far fewer large objects than the previous one, or else undefined.
 *
 * @param count - The number of large objects in the new backup.
 * @param threshold - A loss of more than this fraction (0 to 1) gets a note.
 */
export function describeLargeObjectLoss(
  source: string,
  previous: { id: string; largeObjects: number },
  count: number,
  threshold: number,
): string | undefined {
  const lost = previous.largeObjects - count
  if (lost < MIN_LOST_OBJECTS || lost <= previous.largeObjects * threshold) return undefined
  const [before, after] = [previous.largeObjects, count].map((number) => number.toLocaleString('en'))
  return `The number of large objects fell from ${before} to ${after}. If that was a mistake, restore the table that refers to them: ${formatTableRestoreCommand(source, previous.id, 'TABLE')}`
}
