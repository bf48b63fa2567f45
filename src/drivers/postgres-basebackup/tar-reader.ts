const TAR_BLOCK_BYTES = 512
/** Position of the size field in a tar header. The field holds octal digits, or a binary number for large files. */
const TAR_SIZE_FIELD = { at: 124, length: 12 }

export interface TarReader {
  push(bytes: Buffer): void
  /** Returns true if the requested member has been seen. */
  found(): boolean
}

/** Creates a streaming tar parser that passes the content of the member `memberName` to `onContent`. */
export function createTarReader(memberName: string, onContent: (bytes: Buffer) => void): TarReader {
  let header = Buffer.alloc(0)
  /** Content bytes of the current member that are still to be read. Padding fills the rest of its last block. */
  let content = 0
  let padding = 0
  let isWanted = false
  let found = false

  const beginMember = (): void => {
    const name = readHeaderText(header, 0, 100)
    content = readMemberSize(header)
    padding = (TAR_BLOCK_BYTES - (content % TAR_BLOCK_BYTES)) % TAR_BLOCK_BYTES
    isWanted = name === memberName
    found ||= isWanted
    header = Buffer.alloc(0)
  }

  return {
    found: () => found,
    push(bytes) {
      for (let at = 0; at < bytes.length; ) {
        if (content > 0) {
          const length = Math.min(content, bytes.length - at)
          if (isWanted) onContent(bytes.subarray(at, at + length))
          content -= length
          at += length
        } else if (padding > 0) {
          const length = Math.min(padding, bytes.length - at)
          padding -= length
          at += length
        } else {
          const length = Math.min(TAR_BLOCK_BYTES - header.length, bytes.length - at)
          header = Buffer.concat([header, bytes.subarray(at, at + length)])
          at += length
          if (header.length === TAR_BLOCK_BYTES) beginMember()
        }
      }
    },
  }
}

const readHeaderText = (header: Buffer, at: number, length: number): string => {
  const field = header.subarray(at, at + length)
  const end = field.indexOf(0)
  return field.toString('latin1', 0, end < 0 ? length : end)
}

function readMemberSize(header: Buffer): number {
  const field = header.subarray(TAR_SIZE_FIELD.at, TAR_SIZE_FIELD.at + TAR_SIZE_FIELD.length)
  // If the high bit is set, the field holds a binary number.
  if (((field[0] ?? 0) & 0x80) !== 0) return Number(field.readBigUInt64BE(TAR_SIZE_FIELD.length - 8))
  return Number.parseInt(readHeaderText(header, TAR_SIZE_FIELD.at, TAR_SIZE_FIELD.length).trim() || '0', 8)
}
