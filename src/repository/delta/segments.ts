/** Reads a stream that a `ChunkWriter` stored as several artifacts, called segments. */
import { errors } from '../../core/errors.ts'
import type { Artifact } from '../../core/records/schemas.ts'
import type { ArtifactSource } from '../stream/artifact-source.ts'
import { type OpenedStream, READ_AHEAD_BYTES, readAhead } from '../stream/read-ahead.ts'
import type { ByteRange } from './instructions.ts'

/** The part of an `ArtifactSource` that `readRanges` needs. */
export interface RangeSource {
  read(artifact: Artifact, ranges: readonly ByteRange[]): Promise<AsyncIterable<Buffer>>
}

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
  source: RangeSource,
  segments: readonly Artifact[],
  ranges: readonly ByteRange[],
): AsyncGenerator<Buffer> {
  const parts = splitRanges(segments, ranges)
  let ahead: OpenedStream | undefined
  try {
    for (const [index, { segment, inside }] of parts.entries()) {
      const following = parts[index + 1]
      const chunks: AsyncIterable<Buffer> = ahead ?? (await source.read(segment, inside))
      ahead = undefined
      let remaining = inside.reduce((sum, { start, end }) => sum + end - start, 0)
      for await (const chunk of chunks) {
        remaining -= chunk.length
        if (following && remaining < READ_AHEAD_BYTES)
          ahead ??= readAhead(source.read(following.segment, following.inside))
        yield chunk
      }
    }
  } finally {
    await ahead?.return()
  }
}

/** Returns the segments that overlap the ranges, each with its own part of them. */
function splitRanges(segments: readonly Artifact[], ranges: readonly ByteRange[]) {
  const parts: { segment: Artifact; inside: ByteRange[] }[] = []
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
    if (inside.length > 0) parts.push({ segment, inside })
    start = end
  }
  const object = segments.at(-1)?.key ?? 'the stream'
  if ((ranges.at(-1)?.end ?? 0) > start) throw errors.integrity(`${object} ends before the requested data`, { object })
  return parts
}
