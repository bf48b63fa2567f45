/**
 * Converts a target time to the WAL position at which replay must stop.
 *
 * With `recovery_target_time`, PostgreSQL replays every record before the first commit after the target. That includes
 * changes that do not wait for their commit, such as DROP DATABASE, DROP TABLESPACE and `setval`. Holdfast instead
 * stops right after the last transaction record (commit, abort or prepare) from before the target, because only these
 * records prove when the preceding WAL was written.
 */
import { mkdir, open, rm, symlink } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode } from '../../core/errors.ts'
import type { PitrBase } from '../../core/wal/pitr-plan.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  formatLsn,
  listContiguousRanges,
  parseLsn,
  segmentEnd,
  segmentName,
  segmentNameInHistory,
  segmentNumberAt,
  segmentNumberBefore,
  type WalArchiveListing,
} from '../../core/wal/lsns.ts'
import type { ReplayStopTarget, RestoreOutput } from '../../driver-kit/job.ts'
import { giveToPostgres, makePostgresFolder } from '../../postgres/instance/isolated-instance.ts'
import { run } from '../../util/process/run.ts'

/** The archived WAL that follows a base backup. */
export interface ArchivedWal extends DriverContext {
  listing: WalArchiveListing
  timeline: number
  base: PitrBase
  /** Copies a segment to the path `to`. Returns false if the archive lacks the segment. */
  fetch(wal: string, to: string): Promise<boolean>
  /**
   * The directory for downloaded segments. The most recent downloads remain there, so that replay does not download
   * them again.
   */
  walDir: string
  binDir: string
  osUser?: string
}

/**
 * A commit, abort or prepare record. `lsn` is its start, and `time` is ISO 8601 in UTC with six decimals, so it sorts
 * as text.
 */
interface TransactionRecord {
  lsn: bigint
  time: string
}

/** Where replay stops for a target time. The record that starts at `lsn` is replayed only with `isInclusive`. */
export interface TimeStop extends Pick<RestoreOutput, 'stoppedEarly'> {
  lsn: string
  isInclusive?: boolean
}

/**
 * Returns the position that stops replay after the last transaction record at or before the target time, or at the end
 * of the backup if there is none. Reads only a few segments: it starts at the archiving times, and then searches by
 * bisection. With `beforeDropOf`, it also reads the segments between that position and the drop.
 *
 * @throws TARGET_NOT_REACHED if the archive has no transaction record after the target, so that earlier commits may be
 *   missing too, unless the target accepts that.
 * @throws INTEGRITY if pg_waldump cannot read a segment.
 */
export async function findTimeStop(search: ArchivedWal, target: ReplayStopTarget): Promise<TimeStop> {
  const reader = await openSegmentReader(search)
  const stop = await findLastTransaction(search, reader, target)
  if (target.beforeDropOf === undefined) return stop

  // DROP DATABASE first marks the database as invalid, but its data stays whole until the record that removes it.
  const { segmentBytes } = search.listing
  const [backupEnd, end] = [parseLsn(search.base.lsnStop), parseLsn(stop.lsn)]
  for (let number = segmentNumberAt(end, segmentBytes); number >= segmentNumberAt(backupEnd, segmentBytes); number--) {
    const drops = await reader.listDrops(number)
    const drop = drops.findLast(({ oid, lsn }) => oid === target.beforeDropOf && lsn > backupEnd && lsn < end)
    if (drop) return { lsn: formatLsn(drop.lsn), stoppedEarly: 'drop' }
  }
  return stop
}

async function findLastTransaction(
  search: ArchivedWal,
  { nameOf, listRecords }: Awaited<ReturnType<typeof openSegmentReader>>,
  { time: target = '', acceptsEarlierEnd }: ReplayStopTarget,
): Promise<TimeStop> {
  const { listing } = search
  const backupEnd = search.base.lsnStop
  const time = toSortableTime(target)
  const isBefore = (record: TransactionRecord) => record.time <= time

  const first = segmentNumberAt(parseLsn(backupEnd), listing.segmentBytes)
  const archivedAt = new Map(listing.segments.map(({ wal, storedAt }) => [wal, Date.parse(storedAt)]))
  let low = first
  let probe = first + 1
  let high = first + 1
  // An archiving time is only a first guess, because it comes from another clock and changes if the repository is
  // copied.
  for (; archivedAt.has(nameOf(high)); high++)
    if (Number(archivedAt.get(nameOf(high))) + 1000 < Date.parse(target)) probe = high
  // `low` becomes the last segment whose transaction records all precede the target.
  for (let step = 1; low + 1 < high; step *= 2) {
    let found = probe
    while (found + 1 < high && (await listRecords(found))?.length === 0) found++
    const records = (await listRecords(found)) ?? []
    if (records.length > 0 && records.every(isBefore)) low = found
    else high = probe
    probe = Math.min(low + step, Math.floor((low + high) / 2))
  }

  let last: TransactionRecord | undefined
  for (let number = low; ; number++) {
    const records = await listRecords(number)
    if (!records && !acceptsEarlierEnd) throw notReachedError(target, nameOf(number), last)
    const next = records?.findIndex((record) => !isBefore(record)) ?? 0
    last = (next < 0 ? records?.at(-1) : records?.[next - 1]) ?? last
    if (next < 0) continue

    const stoppedEarly = records ? undefined : 'end-of-wal'
    if (!last || last.lsn < parseLsn(backupEnd)) return { lsn: backupEnd, stoppedEarly }
    // An exclusive target needs a further record, which may not follow the last transaction of the archive.
    return records ? { lsn: formatLsn(last.lsn + 1n) } : { lsn: formatLsn(last.lsn), isInclusive: true, stoppedEarly }
  }
}

/** Converts a time to UTC with six decimals. A `Date` alone would drop the microseconds. */
function toSortableTime(time: string): string {
  const decimals = /\.(\d+)/.exec(time)?.[1] ?? ''
  return `${new Date(time).toISOString().slice(0, 19)}.${decimals.padEnd(6, '0').slice(0, 6)}Z`
}

const notReachedError = (target: string, missing: string, last: TransactionRecord | undefined) =>
  errors.targetNotReached(
    `the archived WAL ends before the target ${target}: ${last ? `its last transaction is from ${last.time}, and ` : ''}the archive does not have ${missing}`,
    {
      object: missing,
      next: 'choose an earlier target, or --target end-of-log, which gives the same state if nothing was committed since',
    },
  )

/** Maximum total size of the downloaded segments that are kept for replay. */
const MAX_KEPT_BYTES = 128 * 1024 * 1024
const TRANSACTION_RECORD =
  /^rmgr: Transaction .*? lsn: (\w+\/\w+), prev \S+ desc: (?:(?:COMMIT|ABORT)(?:_PREPARED \d+:)?|PREPARE gid .*:) (\d{4}-\d\d-\d\d) ([\d:]{8}\.\d{6}) UTC/gm

const DROP_RECORD = /^rmgr: Database .*? lsn: (\w+\/\w+), prev \S+ desc: DROP dir \d+\/(\d+)/gm

/** Returns functions that take the number of a segment in the history of the timeline. */
async function openSegmentReader(search: ArchivedWal) {
  const { listing, timeline, walDir, osUser } = search
  const { segmentBytes } = listing
  const nameOf = (number: number) => segmentNameInHistory(number, timeline, listing)
  const pathOf = (number: number) => join(walDir, nameOf(number))
  // The search must not read past a gap, nor into the zeros with which a streamed, incomplete segment is padded.
  const first = segmentNumberBefore(parseLsn(search.base.lsnStop), segmentBytes)
  const walEnd = listContiguousRanges(timeline, listing).find(({ last }) => last.number >= first)?.endLsn ?? 0n
  const kept: number[] = []
  const scanned = new Map<number, TransactionRecord[]>()
  await makePostgresFolder(walDir, osUser)

  async function download(number: number): Promise<boolean> {
    if (kept.includes(number)) return true
    if (segmentEnd(number - 1, segmentBytes) >= walEnd) return false
    search.signal.throwIfAborted()
    search.onProgress({ phase: `search ${nameOf(number)}`, parts: scanned.size })
    if (!(await search.fetch(nameOf(number), pathOf(number)))) return false
    await giveToPostgres(pathOf(number), osUser)
    kept.push(number)
    return true
  }

  /** Returns the transaction records that start in a segment, or undefined if the archive lacks the segment. */
  async function listRecords(number: number): Promise<TransactionRecord[] | undefined> {
    if (!scanned.has(number) && (await download(number))) {
      const matches = await scan(number, 'Transaction', TRANSACTION_RECORD)
      scanned.set(
        number,
        matches.map(({ lsn, fields: [day, clock] }) => ({ lsn, time: `${day}T${clock}Z` })),
      )
    }
    await limitKeptSegments()
    return scanned.get(number)
  }

  /** Returns the records that remove the files of a database, and start in a segment. */
  async function listDrops(number: number): Promise<{ lsn: bigint; oid: number }[]> {
    const matches = (await download(number)) ? await scan(number, 'Database', DROP_RECORD) : []
    await limitKeptSegments()
    return matches.map(({ lsn, fields: [oid] }) => ({ lsn, oid: Number(oid) }))
  }

  async function limitKeptSegments(): Promise<void> {
    while (kept.length > Math.max(2, MAX_KEPT_BYTES / segmentBytes)) await rm(pathOf(kept.shift() as number))
  }

  /** Returns the records of one resource manager that match `pattern`, whose first group is the LSN. */
  async function scan(number: number, manager: string, pattern: RegExp) {
    const continued = await readContinuationBytes(pathOf(number))
    if (continued >= segmentBytes) return []
    const start = segmentEnd(number - 1, segmentBytes)
    const next = segmentEnd(number, segmentBytes)
    // The last record may continue in later segments. The margin covers their page headers.
    const rest = (await download(number + 1)) ? await readContinuationBytes(pathOf(number + 1)) : 0
    let end = rest === 0 ? next : next + BigInt(Math.ceil(rest * 1.03) + 64)
    const files = new Map<string, string>()
    for (let each = number; each <= segmentNumberBefore(end, segmentBytes); each++)
      if (await download(each)) files.set(segmentName({ timeline, number: each }, segmentBytes), pathOf(each))
      else end = segmentEnd(each - 1, segmentBytes)
    if (end > walEnd) end = walEnd
    const output = await dumpRecords(search, manager, files, start, end).catch(async (error: unknown) => {
      if (!hasErrorCode(error, 'PROCESS_FAILED') || error.details['exitCode'] !== 1) throw error
      // No record starts in a segment that holds only the rest of a large record, or the rest of a 24-byte WAL switch.
      const mayBeEmpty = end < next || (continued > 0 && (continued < 24 || continued > 0.97 * segmentBytes))
      if (mayBeEmpty && /could not find a valid record/.test(error.message)) return ''
      throw errors.integrity(`Cannot read the archived WAL segment ${nameOf(number)}: ${error.details['stderr']}`, {
        object: nameOf(number),
      })
    })
    return [...output.matchAll(pattern)]
      .map(([, lsn = '', ...fields]) => ({ lsn: parseLsn(lsn), fields }))
      .filter(({ lsn }) => lsn < next)
  }
  return { nameOf, listRecords, listDrops }
}

/**
 * Returns how many bytes of a record from an earlier segment remain at the start of a segment (`xlp_rem_len` of its
 * first page).
 */
async function readContinuationBytes(file: string): Promise<number> {
  const handle = await open(file)
  const { buffer } = await handle.read(Buffer.alloc(4), 0, 4, 16).finally(() => handle.close())
  return buffer.readUInt32LE()
}

/**
 * Runs pg_waldump on `files`, which maps link names to segments. pg_waldump reads only files that are named after one
 * timeline.
 */
async function dumpRecords(
  { walDir, binDir, timeline, signal }: ArchivedWal,
  manager: string,
  files: Map<string, string>,
  start: bigint,
  end: bigint,
) {
  const links = `${walDir}-links`
  await mkdir(links)
  try {
    for (const [name, file] of files) await symlink(file, join(links, name))
    const args = [
      `--rmgr=${manager}`,
      '-p',
      links,
      '-t',
      String(timeline),
      '-s',
      formatLsn(start),
      '-e',
      formatLsn(end),
    ]
    const command = { program: join(binDir, 'pg_waldump'), args, env: { TZ: 'UTC', LC_ALL: 'C' } }
    return (await run(command, { signal, maxOutputBytes: Number.POSITIVE_INFINITY })).stdout
  } finally {
    await rm(links, { recursive: true })
  }
}
