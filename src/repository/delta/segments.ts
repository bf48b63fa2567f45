/** Reads a stream that a `ChunkWriter` stored as several artifacts, called segments. */
import { errors } from '../../core/errors.ts'
import type { Artifact } from '../../core/records/schemas.ts'
import type { ArtifactSource } from '../stream/artifact-source.ts'
import type { ByteRange } from './instructions.ts'

/** Yields the whole stream. */
export async function* readSegments(source: ArtifactSource, segments: readonly Artifact[]): AsyncGenerator<Buffer> {
  for (const segment of segments) yield* await source.read(segment)
}

/**
 * Yields the given ranges of the stream, one after the other. Downloads only the objects that overlap them. Digests are
 * checked at the end of each object, so the bytes are confirmed only if the caller reads to the end.
 *
 * @param ranges - Ascending ranges that do not overlap.
 * @throws INTEGRITY if a range ends after the stream.
 */
export async function* readRanges(
  source: ArtifactSource,
  segments: readonly Artifact[],
  ranges: readonly ByteRange[],
): AsyncGenerator<Buffer> {
  let start = 0
  let next = 0
  for (const segment of segments) {
    const end = start + (segment.plainBytes ?? 0)
    const inside: ByteRange[] = []
    for (let range = ranges[next]; range && range.start < end; range = ranges[++next]) {
      const clipped = { start: Math.max(range.start, start) - start, end: Math.min(range.end, end) - start }
      if (clipped.end > clipped.start) inside.push(clipped)
      if (range.end > end) break
    }
    if (inside.length > 0) yield* await source.read(segment, inside)
    start = end
  }
  const object = segments.at(-1)?.key ?? 'the stream'
  if ((ranges.at(-1)?.end ?? 0) > start) throw errors.integrity(`${object} ends before the requested data`, { object })
}
