/**
 * Names WAL files, reads timeline histories, and collects the segments of a timeline from pg_wal and the archive into
 * one directory.
 */
import { mkdir, open, readdir, readFile, rm, symlink } from 'node:fs/promises'
import { join } from 'node:path'
import { parseHistory, parseLsn, segmentName, segmentNumberAt } from '../../core/wal/lsns.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'

/** Fetches a segment from the archive to the path `into`. Resolves to false if the archive does not have it. */
export type ArchiveGet = (segment: string, into: string) => Promise<boolean>

export interface WalSegmentSource {
  walDir: string
  archiveGet?: ArchiveGet
  timeline: number
}

export const SEGMENT_NAME = /^[0-9A-F]{24}$/
const HEADER_BYTES = 40

/** Reads the header of a segment's first page. Returns undefined if the file is missing or is not WAL. */
async function readSegmentHeader(path: string): Promise<{ pageAddress: bigint; segmentBytes: number } | undefined> {
  const file = await open(path, 'r').catch(ifMissing(undefined))
  if (!file) return undefined
  try {
    const buffer = Buffer.alloc(HEADER_BYTES)
    const { bytesRead } = await file.read(buffer, 0, HEADER_BYTES, 0)
    const isWal = bytesRead === HEADER_BYTES && (buffer.readUInt16LE(0) & 0xff00) === 0xd100
    return isWal ? { pageAddress: buffer.readBigUInt64LE(8), segmentBytes: buffer.readUInt32LE(32) } : undefined
  } finally {
    await file.close()
  }
}

/**
 * Returns the WAL segment size in bytes from the first readable segment, or undefined if no segment is readable. Throws
 * if the directory cannot be listed.
 */
export async function readSegmentBytes(walDir: string): Promise<number | undefined> {
  for (const name of (await readdir(walDir)).filter((file) => SEGMENT_NAME.test(file))) {
    const header = await readSegmentHeader(join(walDir, name))
    if (header && header.segmentBytes > 0) return header.segmentBytes
  }
  return undefined
}

/**
 * Returns true if the file holds the segment that begins at `start`. A recycled file has the right name but still holds
 * older pages.
 */
export async function holdsSegment(path: string, start: bigint): Promise<boolean> {
  return (await readSegmentHeader(path))?.pageAddress === start
}

/**
 * Makes the WAL segment that contains `position` available in `folder`. Creates a symbolic link to the file in the WAL
 * directory, or fetches the segment from the archive if that file is missing or holds an older segment. Returns false
 * if the segment is not found.
 */
export async function linkSegment(
  source: WalSegmentSource,
  position: bigint,
  segmentBytes: number,
  folder: string,
): Promise<boolean> {
  // A segment that ends before the timeline began has the name of an ancestor, but is linked under the timeline's own
  // name.
  const end = segmentStart(position, segmentBytes) + BigInt(segmentBytes)
  const ancestor = parseHistory(await readHistoryFile(source.walDir, source.timeline)).find(
    ({ lsn }) => parseLsn(lsn) >= end,
  )
  const name = segmentNameAt(ancestor?.timeline ?? source.timeline, position, segmentBytes)
  const local = join(source.walDir, name)
  const target = join(folder, segmentNameAt(source.timeline, position, segmentBytes))
  if (await holdsSegment(local, segmentStart(position, segmentBytes))) {
    await symlink(local, target)
    return true
  }
  if (!source.archiveGet || !(await source.archiveGet(name, target))) return false
  return holdsSegment(target, segmentStart(position, segmentBytes))
}

export interface CollectedSegments {
  folder: string
  begin: bigint
  /** The WAL position at the end of the last consecutive segment. */
  end: bigint
  /**
   * The name of a later segment of the same timeline that follows a missing segment. If set, the WAL continues beyond
   * the readable range.
   */
  beyondGap: string | undefined
}

/** Collects consecutive segments in `folder`, from the segment that contains `from` to the first missing segment. */
export async function collectSegments(
  source: WalSegmentSource,
  from: bigint,
  segmentBytes: number,
  folder: string,
): Promise<CollectedSegments> {
  await rm(folder, { recursive: true, force: true })
  await mkdir(folder, { recursive: true })
  const begin = segmentStart(from, segmentBytes)
  let end = begin
  while (await linkSegment(source, end, segmentBytes, folder)) end += BigInt(segmentBytes)
  return { folder, begin, end, beyondGap: await findSegmentAfterGap(source, end, segmentBytes) }
}

async function findSegmentAfterGap(
  { walDir, timeline }: WalSegmentSource,
  end: bigint,
  segmentBytes: number,
): Promise<string | undefined> {
  const prefix = segmentNameAt(timeline, end, segmentBytes).slice(0, 8)
  for (const name of (await readdir(walDir))
    .filter((file) => SEGMENT_NAME.test(file) && file.startsWith(prefix))
    .sort()) {
    const header = await readSegmentHeader(join(walDir, name))
    const isNotRecycled = header && segmentNameAt(timeline, header.pageAddress, segmentBytes) === name
    if (isNotRecycled && header.pageAddress >= end) return name
  }
  return undefined
}

/** Returns the name of the segment file that contains a position. */
export function segmentNameAt(timeline: number, position: bigint, segmentBytes: number): string {
  return segmentName({ timeline, number: segmentNumberAt(position, segmentBytes) }, segmentBytes)
}

/** Returns the start of the segment that contains a position. */
export function segmentStart(position: bigint, segmentBytes: number): bigint {
  return position - (position % BigInt(segmentBytes))
}

/** Returns the name of a timeline's history file. */
export function historyFileName(timeline: number): string {
  return `${timeline.toString(16).toUpperCase().padStart(8, '0')}.history`
}

/**
 * Returns the LSN at which a later timeline branched off `timeline`, given the text of the later timeline's history
 * file. Returns undefined if `timeline` is not an ancestor.
 */
export function findBranchLsn(history: string, timeline: number): string | undefined {
  return parseHistory(history).find((fork) => fork.timeline === timeline)?.lsn
}

/**
 * Returns the last timeline that an old primary shares with the new one, if the old primary began timelines of its own
 * after they diverged. The new primary may use the same numbers, so the archive's files of later timelines do not
 * belong to the old primary.
 *
 * @param fork - The old primary's newest timeline, and the position at which the two diverged.
 */
export async function findLastSharedTimeline(
  walDir: string,
  fork: { timeline: number; lsn: string },
): Promise<number | undefined> {
  return parseHistory(await readHistoryFile(walDir, fork.timeline)).find(
    ({ lsn }) => parseLsn(lsn) >= parseLsn(fork.lsn),
  )?.timeline
}

/** Reads the history file of a timeline. Returns an empty string if it is missing. */
export function readHistoryFile(walDir: string, timeline: number): Promise<string> {
  return readFile(join(walDir, historyFileName(timeline)), 'utf8').catch(ifMissing(''))
}

/** Returns the LSN of the last readable record from the message that pg_waldump prints at the end of the WAL. */
export const parseStopLsn = (message: string): string | undefined =>
  /error in WAL record at ([0-9A-F]+\/[0-9A-F]+)/.exec(message)?.[1]

/** Returns true if transaction ID `a` was assigned before `b`, allowing for wraparound. */
export function xidPrecedes(a: number, b: number): boolean {
  return ((a - b) | 0) < 0
}

/**
 * Removes the epoch from a transaction ID, such as the result of `txid_current()`. The WAL has only the lower 32 bits.
 */
export const toWalXid = (id: string): number => Number(BigInt.asUintN(32, BigInt(id)))
