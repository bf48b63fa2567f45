/** CRC32 as the stores keep it: base64 of the big-endian value. */
import type { Readable } from 'node:stream'
import { crc32 } from 'node:zlib'

export function encodeCrc32(value: number): string {
  const bytes = Buffer.alloc(4)
  bytes.writeUInt32BE(value >>> 0)
  return bytes.toString('base64')
}

/** Returns the CRC32 in the form that stores use: the big-endian value in base64. */
export function computeCrc32(bytes: Buffer): string {
  return encodeCrc32(crc32(bytes))
}

/** Consumes a stream and returns its size in bytes and its CRC32. */
export async function measureStream(stream: Readable): Promise<{ size: number; crc32: string }> {
  let size = 0
  let value = 0
  for await (const chunk of stream as AsyncIterable<Buffer>) {
    size += chunk.length
    value = crc32(chunk, value)
  }
  return { size, crc32: encodeCrc32(value) }
}
