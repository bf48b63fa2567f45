/**
 * Appends messages to a snapshot of NATS 2.15 or later, so that a stock server restores them with their sequence
 * numbers and times.
 *
 * A snapshot is a sequence of S2 frames. They contain one entry for each message, and then an end marker.
 *
 * @see https://github.com/nats-io/nats-server/blob/v2.15.1/server/stream_backup.go
 * @see https://github.com/klauspost/compress/tree/master/s2#format-extensions
 */
import { errors } from '../../core/errors.ts'
import type { StoredMessage } from './client.ts'

const END_MARKER = Buffer.alloc(5)
const COMPRESSED = 0
const UNCOMPRESSED = 1
const IDENTIFIER = 0xff
const FRAME_BYTES = 64 * 1024

/**
 * Yields a snapshot with `messages` inserted before its end marker. Without messages, the bytes are unchanged.
 *
 * @param messages - Read after the snapshot has ended. Their sequence numbers must ascend, and exceed the snapshot's
 *   last sequence number.
 * @throws VERSION_UNFIT if the snapshot has an unknown format.
 */
export async function* appendMessages(
  snapshot: AsyncIterable<Buffer>,
  messages: AsyncIterable<StoredMessage>,
): AsyncGenerator<Buffer> {
  // The end marker can span the last two frames.
  const held: Buffer[] = []
  for await (const frame of splitFrames(snapshot)) if (held.push(frame) > 2) yield* held.splice(0, 1)
  for await (const message of messages) {
    if (held.length > 0) yield* removeEndMarker(held.splice(0))
    yield* encodeFrames(encodeEntry(message))
  }
  yield* held.length > 0 ? held : encodeFrames(END_MARKER)
}

async function* splitFrames(chunks: AsyncIterable<Buffer>): AsyncGenerator<Buffer> {
  let rest: Buffer = Buffer.alloc(0)
  for await (const chunk of chunks) {
    rest = Buffer.concat([rest, chunk])
    while (rest.length >= 4 && rest.length >= 4 + rest.readUIntLE(1, 3)) {
      const frame = rest.subarray(0, 4 + rest.readUIntLE(1, 3))
      rest = rest.subarray(frame.length)
      yield frame
    }
  }
  if (rest.length > 0) yield rest
}

function* removeEndMarker(frames: Buffer[]): Generator<Buffer> {
  // In a small snapshot, the first of these frames is the stream identifier.
  if (frames[0]?.[0] === IDENTIFIER) yield* frames.splice(0, 1)
  const data = Buffer.concat(frames.map(decodeFrame))
  if (!data.subarray(-END_MARKER.length).equals(END_MARKER)) throw unknownFormatError()
  yield* encodeFrames(data.subarray(0, -END_MARKER.length))
}

function decodeFrame(frame: Buffer): Buffer {
  const data = frame[0] === COMPRESSED ? decodeBlock(frame.subarray(8)) : frame.subarray(8)
  if (frame.readUInt32LE(4) === computeChecksum(data)) return data
  throw unknownFormatError()
}

const unknownFormatError = () =>
  errors.versionUnfit('Cannot add overwritten subjects to a NATS snapshot: its format is unknown', {
    next: 'update Holdfast, or back up while no client writes to the stream',
  })

function decodeBlock(block: Buffer): Buffer {
  let at = 0
  const read = (bytes: number) => {
    at += bytes
    return block.readUIntLE(at - bytes, bytes)
  }
  let size = 0
  for (let byte = 0x80, shift = 0; byte >= 0x80; shift += 7) {
    byte = read(1)
    size += (byte & 0x7f) << shift
  }
  const output = Buffer.alloc(size)
  for (let end = 0, offset = 0; at < block.length; ) {
    const tag = read(1)
    const type = tag & 3
    const value = tag >> 2
    let length = value + 1
    if (type === 0) {
      if (value >= 60) length = read(value - 59) + 1
      end += block.copy(output, end, at, at + length)
      at += length
      continue
    }
    if (type === 1) {
      const given = ((tag & 0xe0) << 3) | read(1)
      const code = value & 7
      // An offset of 0 repeats the previous offset, and allows longer lengths.
      length = 4 + (given === 0 && code > 4 ? read(code - 4) + (code === 5 ? 4 : 256 ** (code - 5)) : code)
      offset = given || offset
    } else offset = read(type === 2 ? 2 : 4)
    for (; length > 0; length -= 1, end += 1) output[end] = output[end - offset] ?? 0
  }
  return output
}

function* encodeFrames(data: Buffer): Generator<Buffer> {
  for (let at = 0; at < data.length; at += FRAME_BYTES) {
    const header = Buffer.alloc(8, UNCOMPRESSED)
    const part = data.subarray(at, at + FRAME_BYTES)
    header.writeUIntLE(part.length + 4, 1, 3)
    header.writeUInt32LE(computeChecksum(part), 4)
    yield Buffer.concat([header, part])
  }
}

const CRC32C_TABLE = Uint32Array.from({ length: 256 }, (_, crc) => {
  for (let bit = 0; bit < 8; bit += 1) crc = (crc >>> 1) ^ (crc & 1 ? 0x82f63b78 : 0)
  return crc
})

/** Returns the masked CRC-32C that the Snappy framing format defines. */
function computeChecksum(data: Buffer): number {
  const crc = ~data.reduce((sum, byte) => (sum >>> 8) ^ (CRC32C_TABLE[(sum ^ byte) & 0xff] ?? 0), -1)
  return (((crc >>> 15) | (crc << 17)) + 0xa282ead8) >>> 0
}

function encodeEntry({ subject, seq, time, hdrs = '', data = '' }: StoredMessage): Buffer {
  const name = Buffer.from(subject)
  const headers = Buffer.from(hdrs, 'base64')
  const payload = Buffer.from(data, 'base64')
  const fraction = /\.(\d+)/.exec(time)?.[1] ?? ''
  const nanoseconds = BigInt(`${Math.floor(Date.parse(time) / 1000)}${fraction.padEnd(9, '0')}`)
  // The time is a signed varint, which doubles positive values.
  const fields = [name.length, nanoseconds * 2n, seq, headers.length, payload.length]
  return Buffer.concat([Buffer.from(fields.map(BigInt).flatMap(encodeVarint)), name, headers, payload])
}

const encodeVarint = (value: bigint): number[] =>
  value < 0x80n ? [Number(value)] : [Number(value & 0x7fn) | 0x80, ...encodeVarint(value >> 7n)]
