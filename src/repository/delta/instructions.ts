/**
 * Defines the content of a delta object, and rebuilds the original bytes from it. docs/format.md specifies the format.
 *
 * A delta is a sequence of instructions. Each copies a range from an object of an earlier backup, and then inserts the
 * bytes that follow it. If that object is a delta too, the range is a part of its inserted bytes, so a restore never
 * has to rebuild an earlier delta.
 */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors } from '../../core/errors.ts'
import type { Artifact, StoredObject } from '../../core/records/schemas.ts'
import { ByteReader } from '../../util/process/byte-reader.ts'
import { type OpenedStream, READ_AHEAD_BYTES, readAhead } from '../stream/read-ahead.ts'

export interface Instruction {
  /** The position of the copied object in the artifact's `bases`. */
  base: number
  offset: number
  copyBytes: number
  insertBytes: number
}

export const INSTRUCTION_BYTES = 24

export function writeInstruction(to: Buffer, at: number, { base, offset, copyBytes, insertBytes }: Instruction): void {
  to.writeUInt32LE(base, at)
  to.writeBigUInt64LE(BigInt(offset), at + 4)
  to.writeBigUInt64LE(BigInt(copyBytes), at + 12)
  to.writeUInt32LE(insertBytes, at + 20)
}

export const parseInstruction = (from: Buffer): Instruction => ({
  base: from.readUInt32LE(0),
  offset: Number(from.readBigUInt64LE(4)),
  copyBytes: Number(from.readBigUInt64LE(12)),
  insertBytes: from.readUInt32LE(20),
})

/** The bytes from `start` up to but excluding `end`. */
export interface ByteRange {
  start: number
  end: number
}

/**
 * Returns the start of an object's key that identifies its recovery point. A restore keeps one object of each recovery
 * point open.
 */
export const getOwnerPrefix = ({ key }: StoredObject): string => key.slice(0, key.indexOf('/data/') + 1)

/**
 * Yields the decrypted and decompressed content of one stored object, and fails at the end if its digest does not
 * match. The chunks may share one buffer.
 */
type ObjectReader = (object: StoredObject) => Promise<AsyncIterable<Buffer>>

/**
 * Reads ranges of one object at a time, and starts again if a range lies before the previous one.
 *
 * @param expected - The objects that will probably be read, in order.
 */
function createRangeReader(readObject: ObjectReader, expected: readonly StoredObject[] = []) {
  let open: { key: string; chunks: AsyncIterator<Buffer>; reader: ByteReader } | undefined
  let ahead: { key: string; chunks: OpenedStream } | undefined
  const openObject = async (object: StoredObject) => {
    const opened = ahead
    ahead = undefined
    if (opened?.key === object.key) return opened.chunks
    await opened?.chunks.return()
    return (await readObject(object))[Symbol.asyncIterator]()
  }
  const rangeReader = {
    /** @param wantedBytes - The length of the content that the caller needs from here on, in this and other objects. */
    async *read(object: StoredObject, offset: number, length: number, wantedBytes = length): AsyncGenerator<Buffer> {
      if (open?.key !== object.key || open.reader.position > offset) {
        await rangeReader.finish()
        const chunks = await openObject(object)
        const truncated = () =>
          errors.integrity(`${object.key} is shorter than its manifest says`, { object: object.key })
        open = { key: object.key, chunks, reader: new ByteReader({ [Symbol.asyncIterator]: () => chunks }, truncated) }
      }
      const { reader } = open
      while (reader.position < offset) await reader.takeAtMost(offset - reader.position)

      // A small object has the changes of one delta, and may stay open until the end.
      const { plainBytes = 0 } = object
      const isFollowed = plainBytes > READ_AHEAD_BYTES && offset + wantedBytes > plainBytes + READ_AHEAD_BYTES
      while (reader.position < offset + length) {
        const isDue = isFollowed && !ahead && plainBytes - reader.position < READ_AHEAD_BYTES
        const following = isDue && expected[expected.indexOf(object) + 1]
        if (following) ahead = { key: following.key, chunks: readAhead(readObject(following)) }
        yield await reader.takeAtMost(offset + length - reader.position)
      }
    },
    /** Reads the current object to its end, because its digest is checked there. */
    async finish(): Promise<void> {
      while (open && !(await open.chunks.next()).done);
      open = undefined
    },
    close: (): Promise<unknown> => Promise.all([open?.chunks.return?.(), ahead?.chunks.return()]),
  }
  return rangeReader
}

/**
 * Yields the content of an artifact, which may be a delta.
 *
 * @param ranges - Ascending ranges that do not overlap. If given, only these bytes are yielded, and bases outside them
 *   are not downloaded.
 * @throws INTEGRITY if an object is damaged, or the result does not have the recorded digest.
 */
export async function* readContent(
  artifact: Artifact,
  readObject: ObjectReader,
  ranges?: readonly ByteRange[],
): AsyncGenerator<Buffer> {
  const own = createRangeReader(readObject)
  const readers = new Map<string, typeof own>()
  const basesByOwner = Map.groupBy(artifact.bases ?? [], getOwnerPrefix)
  const getReader = (object: StoredObject) => {
    if (object === artifact) return own
    const owner = getOwnerPrefix(object)
    const reader = readers.get(owner) ?? createRangeReader(readObject, basesByOwner.get(owner))
    readers.set(owner, reader)
    return reader
  }
  const { key, plainBytes = 0, contentBlake3 } = artifact
  const wanted = ranges ?? [{ start: 0, end: plainBytes }]
  const hasher = ranges || contentBlake3 === undefined ? undefined : new Blake3Hasher()
  let position = 0
  let next = 0

  /** Yields the wanted parts of the next `length` bytes of the content, which are at `offset` in `object`. */
  async function* emit(object: StoredObject | undefined, offset: number, length: number): AsyncGenerator<Buffer> {
    const start = position
    position += length
    for (let range = wanted[next]; length > 0 && range && range.start < position; range = wanted[++next]) {
      if (!object)
        throw errors.integrity(`${key} copies from an object that its manifest does not list`, { object: key })
      const from = Math.max(range.start, start)
      for await (const chunk of getReader(object).read(
        object,
        offset + from - start,
        Math.min(range.end, position) - from,
        range.end - from,
      )) {
        hasher?.update(chunk)
        yield chunk
      }
      if (range.end > position) return
    }
  }

  try {
    if (!artifact.bases) yield* emit(artifact, 0, plainBytes)
    for (let at = 0; position < plainBytes && next < wanted.length; ) {
      const parts = await Array.fromAsync(own.read(artifact, at, INSTRUCTION_BYTES), (part) => Buffer.from(part))
      const header = Buffer.concat(parts)
      const { base, offset, copyBytes, insertBytes } = parseInstruction(header)
      yield* emit(artifact.bases?.[base], offset, copyBytes)
      yield* emit(artifact, at + INSTRUCTION_BYTES, insertBytes)
      at += INSTRUCTION_BYTES + insertBytes
    }
    await Promise.all([own, ...readers.values()].map((reader) => reader.finish()))
    if (hasher && hasher.digest('hex') !== contentBlake3)
      throw errors.integrity(`${key} and its base do not give the content that was backed up`, {
        object: key,
        details: { isDamaged: true },
      })
  } finally {
    await Promise.all([own, ...readers.values()].map((reader) => reader.close()))
  }
}
