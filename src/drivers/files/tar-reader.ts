/** A streaming parser and filter for tar archives in GNU tar's pax format, with support for sparse files. */
import { setImmediate as breath } from 'node:timers/promises'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { ByteReader, OutputBuffer } from './byte-reader.ts'
import { BLOCK_BYTES, parseHeader, isEndMarker, parseMember, type TarMember, roundUpToBlock, parsePaxRecords } from './tar-header.ts'

/** How to handle a member: forward it, omit it, or buffer it until `end` decides. */
export type TarMemberAction = 'pass' | 'drop' | 'hold'

export interface TarVisitor {
  begin(member: TarMember): TarMemberAction | Promise<TarMemberAction>
  /** Receives a file's data in chunks, without the holes of a sparse file. */
  content?(bytes: Buffer): void
  /** Called after the member's content, with its BLAKE3 hash if it is a regular file. For a buffered member, return true to forward it. */
  end(member: TarMember, digest: string | undefined): boolean | undefined | Promise<boolean | undefined>
}

const OUTPUT_CHUNK_BYTES = 256 * 1024
const ZEROS = Buffer.alloc(1024 * 1024)
/** Hashing a hole yields to the event loop after this many bytes. */
const YIELD_AFTER_BYTES = 64 * 1024 * 1024

/**
 * Parses a tar stream, calls `visitor` for each member, and yields a tar stream of the members that the visitor keeps. The hash of a sparse
 * file includes its holes as zeros.
 *
 * @throws INTEGRITY if the archive is truncated or has an invalid header.
 */
export async function* filterTar(stream: AsyncIterable<Buffer>, visitor: TarVisitor): AsyncGenerator<Buffer> {
  const reader = new ByteReader(stream)
  const out = new OutputBuffer(OUTPUT_CHUNK_BYTES)
  for (;;) {
    const prelude: Buffer[] = []
    let block = await reader.take(BLOCK_BYTES)
    if (isEndMarker(block)) break
    let pax: Map<string, Buffer> | undefined
    for (let header = parseHeader(block); header.extended; header = parseHeader(block)) {
      const { size } = header
      const records = await reader.take(roundUpToBlock(size))
      prelude.push(block, records)
      pax = parsePaxRecords(records.subarray(0, size))
      block = await reader.take(BLOCK_BYTES)
    }
    prelude.push(block)
    const member = parseMember(block, pax)
    const action = await visitor.begin(member)
    if (action === 'pass') yield* out.add(...prelude)
    const held: Buffer[] = prelude
    const digest = member.type === 'file' ? new Blake3Hasher() : undefined
    const content = member.sparse ? readSparseContent : readPlainContent
    for await (const bytes of content(reader, member, digest, visitor)) {
      if (action === 'pass') yield* out.add(bytes)
      else if (action === 'hold') held.push(bytes)
    }
    const keep = await visitor.end(member, digest?.digest('hex'))
    if (action === 'hold' && keep) yield* out.add(...held)
  }
  // Read the input to its end before writing the end marker, because the producer may report an error only then.
  await reader.drain()
  yield* out.add(Buffer.alloc(2 * BLOCK_BYTES))
  yield* out.flush()
}

type ContentReader = (
  reader: ByteReader,
  member: TarMember,
  digest: Blake3Hasher | undefined,
  visitor: TarVisitor,
) => AsyncGenerator<Buffer>

const readPlainContent: ContentReader = async function* (reader, { storedSize }, digest, visitor) {
  let left = storedSize
  while (left > 0) {
    const bytes = await reader.some(left)
    left -= bytes.length
    digest?.update(bytes)
    visitor.content?.(bytes)
    yield bytes
  }
  const padding = roundUpToBlock(storedSize) - storedSize
  if (padding > 0) yield await reader.take(padding)
}

/** A sparse member starts with a map: the number of segments, then the offset and length of each, with one number per line. */
const readSparseContent: ContentReader = async function* (reader, { storedSize, size }, digest, visitor) {
  let left = storedSize
  const next = async function* (bytes: number): AsyncGenerator<Buffer> {
    for (let wanted = bytes; wanted > 0; ) {
      const some = await reader.some(wanted)
      wanted -= some.length
      left -= some.length
      yield some
    }
  }
  let map = ''
  const numbers = () => map.split('\n').slice(0, -1)
  const complete = () => numbers().length > 0 && numbers().length > 2 * Number(numbers()[0])
  while (!complete()) {
    const block = await reader.take(BLOCK_BYTES)
    left -= BLOCK_BYTES
    map += block.toString('latin1')
    yield block
  }
  const [count = 0, ...segments] = numbers().map(Number)
  let at = 0
  for (let index = 0; index < count; index += 1) {
    const [offset = 0, length = 0] = segments.slice(2 * index, 2 * index + 2)
    await digestZeros(digest, offset - at)
    for await (const bytes of next(length)) {
      digest?.update(bytes)
      visitor.content?.(bytes)
      yield bytes
    }
    at = offset + length
  }
  await digestZeros(digest, size - at)
  yield* next(left)
  const padding = roundUpToBlock(storedSize) - storedSize
  if (padding > 0) yield await reader.take(padding)
}

async function digestZeros(digest: Blake3Hasher | undefined, count: number): Promise<void> {
  for (let done = 0; done < count; done += ZEROS.length) {
    digest?.update(ZEROS.subarray(0, Math.min(ZEROS.length, count - done)))
    if (done % YIELD_AFTER_BYTES === 0) await breath()
  }
}
