/**
 * Encodes the entries of the key index. For each row, an entry has the length of its COPY text as a little-endian
 * 32-bit integer, and then its key as a line of COPY text.
 */
const TAB = 9
const NEWLINE = 10
const LENGTH_BYTES = 4
const END_OF_DATA = Buffer.from('\\.\n')

/**
 * Encodes the rows of `text`, without an incomplete last row. pg_dump's end-of-data marker and the empty lines after it
 * count as one row, whose key is that marker.
 *
 * @param positions - The ascending positions of the key's columns, from 0.
 */
export function encodeRowKeys(text: Buffer, positions: readonly number[]): Buffer {
  let encoded = Buffer.allocUnsafe(16 * 1024)
  let length = 0
  for (let start = 0, end = text.indexOf(NEWLINE) + 1; end > 0; start = end, end = text.indexOf(NEWLINE, end) + 1) {
    const needed = length + LENGTH_BYTES + end - start + 1
    if (needed > encoded.length) encoded = Buffer.concat([encoded], 2 * needed)

    if (end - start === END_OF_DATA.length && END_OF_DATA.equals(text.subarray(start, end))) {
      length = encoded.writeUInt32LE(text.length - start, length)
      length += END_OF_DATA.copy(encoded, length)
      break
    }

    length = encoded.writeUInt32LE(end - start, length)
    for (let at = start, column = 0, copied = 0; at < end - 1; at++) {
      const byte = text[at] as number
      const isKey = column === positions[copied]
      if (byte === TAB) column += 1
      if (byte === TAB && isKey && ++copied === positions.length) break
      if (isKey) encoded[length++] = byte
    }
    encoded[length++] = NEWLINE
  }
  return encoded.subarray(0, length)
}

/**
 * Selects the whole rows between two byte offsets of the text that an entry describes.
 *
 * @returns Their keys as COPY text, and the length of the rows in bytes. Both are empty if no row begins at `from`.
 */
export function selectRowKeys(encoded: Buffer, from: number, to: number): { keys: Buffer; bytes: number } {
  const keys: Buffer[] = []
  let bytes = 0
  for (let at = 0, position = 0; at < encoded.length; ) {
    const length = encoded.readUInt32LE(at)
    const end = encoded.indexOf(NEWLINE, at + LENGTH_BYTES) + 1
    if (position + length > to) break
    if (position === from + bytes) {
      const key = encoded.subarray(at + LENGTH_BYTES, end)
      if (!key.equals(END_OF_DATA)) keys.push(key)
      bytes += length
    }
    position += length
    at = end
  }
  return { keys: Buffer.concat(keys), bytes }
}
