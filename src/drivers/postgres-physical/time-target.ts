/**
 * Converts a target time to the WAL position at which replay must stop.
 *
 * With `recovery_target_time`, PostgreSQL replays every record before the first commit after the target. That includes
 * changes that do not wait for their commit, such as DROP DATABASE, DROP TABLESPACE and `setval`. Holdfast instead
 * stops right after the last transaction record (commit, abort or prepare) from before the target, because only these
 * records establish when the preceding WAL was written.
 */
import { errors } from '../../core/errors.ts'
import { formatLsn, parseLsn, segmentNumberAt } from '../../core/wal/lsns.ts'
import type { ReplayStopTarget, RestoreOutput } from '../../driver-kit/job.ts'
import { type ArchivedWal, openSegmentReader } from './segment-reader.ts'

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
  const reader = await openSegmentScanner(search)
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
  { nameOf, listRecords }: Awaited<ReturnType<typeof openSegmentScanner>>,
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

const TRANSACTION_RECORD =
  /^rmgr: Transaction .*? lsn: (\w+\/\w+), prev \S+ desc: (?:(?:COMMIT|ABORT)(?:_PREPARED \d+:)?|PREPARE gid .*:) (\d{4}-\d\d-\d\d) ([\d:]{8}\.\d{6}) UTC/gm

const DROP_RECORD = /^rmgr: Database .*? lsn: (\w+\/\w+), prev \S+ desc: DROP dir \d+\/(\d+)/gm

/** Returns functions that take the number of a segment in the history of the timeline. */
async function openSegmentScanner(search: ArchivedWal) {
  const { nameOf, readRecords } = await openSegmentReader(search)
  const scanned = new Map<number, TransactionRecord[] | undefined>()

  /** Returns the records of one resource manager that match `pattern`, whose first group is the LSN. */
  async function scan(number: number, manager: string, pattern: RegExp) {
    search.onProgress({ phase: `search ${nameOf(number)}`, parts: scanned.size })
    const matches: { lsn: bigint; fields: string[] }[] = []
    const isStored = await readRecords({ first: number, last: number }, [manager], (lines) => {
      for (const [, lsn = '', ...fields] of lines.join('\n').matchAll(pattern))
        matches.push({ lsn: parseLsn(lsn), fields })
    })
    return isStored ? matches : undefined
  }

  /** Returns the transaction records that start in a segment, or undefined if the archive lacks the segment. */
  async function listRecords(number: number): Promise<TransactionRecord[] | undefined> {
    if (!scanned.has(number)) {
      const matches = await scan(number, 'Transaction', TRANSACTION_RECORD)
      scanned.set(
        number,
        matches?.map(({ lsn, fields: [day, clock] }) => ({ lsn, time: `${day}T${clock}Z` })),
      )
    }
    return scanned.get(number)
  }

  /** Returns the records that remove the files of a database, and start in a segment. */
  async function listDrops(number: number): Promise<{ lsn: bigint; oid: number }[]> {
    const matches = (await scan(number, 'Database', DROP_RECORD)) ?? []
    return matches.map(({ lsn, fields: [oid] }) => ({ lsn, oid: Number(oid) }))
  }
  return { nameOf, listRecords, listDrops }
}
