/** Parses WAL positions and file names, and collects the segments of a timeline from pg_wal and the archive into one directory. */
import { open, mkdir, readdir, rm, symlink } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../core/errors.ts'
import { ifMissing } from '../repository/stores/missing-files.ts'

/** Fetches a segment from the archive to the path `into`. Resolves to false if the archive does not have it. */
export type ArchiveGet = (segment: string, into: string) => Promise<boolean>

export interface WalSegmentSource {
  walDir: string
  archiveGet?: ArchiveGet | undefined
  timeline: number
}

const SEGMENT = /^[0-9A-F]{24}$/
const HEADER_BYTES = 40

interface SegmentHeader {
  pageAddress: bigint
  segmentBytes: number
}

/** Reads the header of a segment's first page. Returns undefined if the file is missing or is not WAL. */
async function readSegmentHeader(path: string): Promise<SegmentHeader | undefined> {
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

/** Returns the segment size from the first readable segment, or undefined if there is none. Throws if the directory cannot be listed. */
export async function readSegmentBytes(walDir: string): Promise<number | undefined> {
  for (const name of (await readdir(walDir)).filter((one) => SEGMENT.test(one))) {
    const header = await readSegmentHeader(join(walDir, name))
    if (header && header.segmentBytes > 0) return header.segmentBytes
  }
  return undefined
}

/** Returns true if the file holds the segment that begins at `start`. A recycled file has the right name but still holds older pages. */
export async function holdsSegment(path: string, start: bigint): Promise<boolean> {
  return (await readSegmentHeader(path))?.pageAddress === start
}

/**
 * Links the segment that contains `position` into `folder`. Falls back to the archive if the local file is missing or recycled. Returns
 * false if neither has the segment.
 */
export async function linkSegment(source: WalSegmentSource, position: bigint, segmentBytes: number, folder: string): Promise<boolean> {
  const name = segmentName(source.timeline, position, segmentBytes)
  const local = join(source.walDir, name)
  const target = join(folder, name)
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
  /** Position after the last segment found without a gap. */
  end: bigint
  /** A segment of this timeline after the gap. If set, the WAL continues beyond the readable range. */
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

async function findSegmentAfterGap({ walDir, timeline }: WalSegmentSource, end: bigint, segmentBytes: number): Promise<string | undefined> {
  const prefix = segmentName(timeline, end, segmentBytes).slice(0, 8)
  for (const name of (await readdir(walDir)).filter((one) => SEGMENT.test(one) && one.startsWith(prefix)).sort()) {
    const header = await readSegmentHeader(join(walDir, name))
    const isNotRecycled = header && segmentName(timeline, header.pageAddress, segmentBytes) === name
    if (isNotRecycled && header.pageAddress >= end) return name
  }
  return undefined
}

/**
 * Parses an LSN such as `1/6B374D80` to a byte position.
 * @throws INPUT_INVALID if the text is not an LSN.
 */
export function parseLsn(lsn: string): bigint {
  const [, high, low] = /^([0-9A-Fa-f]{1,8})\/([0-9A-Fa-f]{1,8})$/.exec(lsn) ?? []
  if (high === undefined || low === undefined) throw errors.inputInvalid(`"${lsn}" is not a WAL position like 1/6B374D80`, { object: lsn })
  return (BigInt(`0x${high}`) << 32n) | BigInt(`0x${low}`)
}

export function formatLsn(position: bigint): string {
  return `${(position >> 32n).toString(16)}/${(position & 0xffffffffn).toString(16)}`.toUpperCase()
}

/** Returns the name of the segment file that contains a position. */
export function segmentName(timeline: number, position: bigint, segmentBytes: number): string {
  const perId = 0x100000000n / BigInt(segmentBytes)
  const number = position / BigInt(segmentBytes)
  const hex = (value: bigint | number) => value.toString(16).toUpperCase().padStart(8, '0')
  return `${hex(timeline)}${hex(number / perId)}${hex(number % perId)}`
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
 * Returns the LSN at which a later timeline branched off `timeline`, given the text of the later timeline's history file. Returns undefined
 * if `timeline` is not an ancestor.
 */
export function findBranchLsn(history: string, timeline: number): string | undefined {
  return parseAncestors(history).find((one) => one.timeline === timeline)?.lsn
}

/** Returns the parent timeline and the branch position from the text of a history file, or undefined if the text is empty. */
export function findParentTimeline(history: string): { timeline: number; lsn: string } | undefined {
  return parseAncestors(history).at(-1)
}

function parseAncestors(history: string): { timeline: number; lsn: string }[] {
  return history.split('\n').flatMap((line) => {
    const [, timeline, lsn] = /^\s*(\d+)\s+([0-9A-Fa-f]+\/[0-9A-Fa-f]+)/.exec(line) ?? []
    return timeline && lsn ? [{ timeline: Number(timeline), lsn: lsn.toUpperCase() }] : []
  })
}

/** Returns true if transaction ID `a` was assigned before `b`, allowing for wraparound. */
export function xidPrecedes(a: number, b: number): boolean {
  return ((a - b) | 0) < 0
}
