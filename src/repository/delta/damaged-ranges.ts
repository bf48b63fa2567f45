/** Finds the parts of a stream that damaged objects have made unreadable, so that a restore can return the rest. */
import { errors, hasErrorCode } from '../../core/errors.ts'
import type { Artifact, StoredObject } from '../../core/records/schemas.ts'
import { ByteReader } from '../../util/process/byte-reader.ts'
import type { ArtifactSource } from '../stream/artifact-source.ts'
import { type ByteRange, INSTRUCTION_BYTES, parseInstruction } from './instructions.ts'

/**
 * Reads every object of a stream once, including the bases of a delta.
 *
 * @param segments - The stream's artifacts, in order.
 * @returns A function that tells whether any of `length` bytes at `offset` in the stream are in a missing or damaged
 *   object.
 * @throws Any error that does not show damage, such as KEY_WRONG or STORE_UNREACHABLE.
 */
export async function scanForDamage(source: ArtifactSource, segments: readonly Artifact[]) {
  // Without `bases`, a delta's instructions are read instead of its content.
  const readStored = (object: StoredObject) => source.read({ ...object, role: '', required: true, bases: undefined })
  const readToEnd = async (object: StoredObject) => {
    for await (const _ of await readStored(object));
    return false
  }
  const known = new Map<string, boolean>()
  const isDamaged = async (object: StoredObject) => {
    const result = known.get(object.key) ?? (await readToEnd(object).catch(requireDamage))
    known.set(object.key, result)
    return result
  }

  const ranges: ByteRange[] = []
  let end = 0
  for (const segment of segments) {
    const { key, bases = [], plainBytes = 0 } = segment
    const start = end
    end += plainBytes
    if (await isDamaged(segment)) {
      ranges.push({ start, end })
      continue
    }
    const isBaseDamaged = await Array.fromAsync(bases, isDamaged)
    if (!isBaseDamaged.includes(true)) continue
    const reader = new ByteReader(await readStored(segment), () =>
      errors.integrity(`${key} ends early`, { object: key }),
    )
    for (let position = start; position < end; ) {
      const { base, copyBytes, insertBytes } = parseInstruction(await reader.take(INSTRUCTION_BYTES))
      if (copyBytes > 0 && isBaseDamaged[base]) ranges.push({ start: position, end: position + copyBytes })
      for await (const _ of reader.stream(insertBytes));
      position += copyBytes + insertBytes
    }
    for await (const _ of reader.rest());
  }
  return (offset: number, length: number): boolean => length > 0 && overlaps(ranges, offset, offset + length)
}

function requireDamage(error: unknown): true {
  if (!hasErrorCode(error, 'INTEGRITY') || error.details['isDamaged'] !== true) throw error
  return true
}

/** `ranges` must be in ascending order. */
function overlaps(ranges: readonly ByteRange[], start: number, end: number): boolean {
  let low = 0
  let high = ranges.length
  while (low < high) {
    const middle = (low + high) >>> 1
    if ((ranges[middle]?.end ?? 0) <= start) low = middle + 1
    else high = middle
  }
  return (ranges[low]?.start ?? end) < end
}
