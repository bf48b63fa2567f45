/** Extracts PostgreSQL's `backup_manifest` from the tar stream of pg_basebackup and summarizes it. */
import { errors } from '../../../core/errors.ts'

export interface BackupManifestSummary {
  files: number
  /** Total size of the files in the backup. For an incremental backup this is less than the size of the cluster. */
  bytes: number
  timeline: number
  lsnStart: string
  lsnStop: string
}

interface PgBackupManifest {
  Files: { Size: number }[]
  'WAL-Ranges': { Timeline: number; 'Start-LSN': string; 'End-LSN': string }[]
}

export function summarizeBackupManifest(text: string): BackupManifestSummary {
  const { Files: files, 'WAL-Ranges': ranges } = JSON.parse(text) as PgBackupManifest
  // A backup of a standby has several ranges if the standby switched timelines during the backup. The newest range comes first.
  const [last, first] = [ranges[0], ranges.at(-1)]
  if (!last || !first) throw errors.integrity('the backup manifest names no WAL', { object: 'WAL-Ranges' })
  return {
    files: files.length,
    bytes: files.reduce((sum, { Size: size }) => sum + size, 0),
    timeline: last.Timeline,
    lsnStart: first['Start-LSN'],
    lsnStop: last['End-LSN'],
  }
}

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
