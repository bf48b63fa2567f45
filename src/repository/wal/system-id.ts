/**
 * Reads the system identifier of a PostgreSQL cluster from its files. initdb assigns the identifier, so `pg_upgrade`
 * changes it, while standbys and restored copies keep it. Identifiers are decimal strings, as `pg_control_system()`
 * prints them.
 */
import { open } from 'node:fs/promises'
import { join, resolve } from 'node:path'
import { ignoreErrno } from '../../core/errors.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import type { WalName } from './layout.ts'

/** The size of `XLogLongPageHeaderData`, with which every segment begins. */
export const SEGMENT_HEADER_BYTES = 40
const XLP_LONG_HEADER = 0x0002

/**
 * Returns the system identifier in the first bytes of a WAL segment, or undefined if they are not a segment header.
 *
 * @param segmentBytes - The size of the whole file, which the header repeats.
 * @see `XLogLongPageHeaderData` in PostgreSQL's src/include/access/xlog_internal.h
 */
export function parseSegmentSystemId(header: Buffer, segmentBytes: number): string | undefined {
  if (header.length < SEGMENT_HEADER_BYTES) return undefined
  const isHeader = (header.readUInt16LE(2) & XLP_LONG_HEADER) !== 0 && header.readUInt32LE(32) === segmentBytes
  return isHeader ? header.readBigUInt64LE(24).toString() : undefined
}

/**
 * Returns the system identifier of the cluster in `dataDir`, or undefined if that directory has no readable control
 * file.
 */
export async function readDataDirSystemId(dataDir: string): Promise<string | undefined> {
  // A command that is run by hand may have a working directory that its user cannot read.
  const start = await readFileStart(join(dataDir, 'global', 'pg_control')).catch(ignoreErrno('EACCES'))
  return start && start.bytes.length >= 8 ? start.bytes.readBigUInt64LE(0).toString() : undefined
}

/**
 * Returns the data directory of a file in `pg_wal`. Resolves no links, because `pg_wal` may be a link to another disk.
 */
export const getDataDirOfWalFile = (path: string): string => resolve(path, '..', '..')

/**
 * Returns the system identifier of the cluster that wrote a local WAL file, or undefined if it is unknown. History
 * files and backup labels do not contain the identifier, so it is read from the data directory around them.
 */
export async function readWalFileSystemId(path: string, { kind }: WalName): Promise<string | undefined> {
  if (kind === 'other') return undefined
  if (kind === 'history' || kind === 'backup') return readDataDirSystemId(getDataDirOfWalFile(path))
  const start = await readFileStart(path)
  return start && parseSegmentSystemId(start.bytes, start.fileBytes)
}

async function readFileStart(path: string): Promise<{ bytes: Buffer; fileBytes: number } | undefined> {
  const file = await open(path).catch(ifMissing(undefined))
  if (!file) return undefined
  try {
    const { buffer, bytesRead } = await file.read(Buffer.alloc(SEGMENT_HEADER_BYTES), 0, SEGMENT_HEADER_BYTES, 0)
    return { bytes: buffer.subarray(0, bytesRead), fileBytes: (await file.stat()).size }
  } finally {
    await file.close()
  }
}
