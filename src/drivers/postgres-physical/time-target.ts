/**
 * Converts a target time to the WAL position at which replay must stop.
 *
 * With `recovery_target_time`, PostgreSQL replays every record before the first commit after the target. That includes
 * changes that do not wait for their commit, such as DROP DATABASE, DROP TABLESPACE and `setval`. Holdfast instead
 * stops right after the last transaction record (commit, abort or prepare) from before the target, because only these
 * records establish when the preceding WAL was written.
 */
import { errors } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { roundUpToMillisecond } from '../../core/time/round-up.ts'
import { formatLsn, parseLsn, segmentNumberAt } from '../../core/wal/lsns.ts'
import type { Warning } from '../../core/warnings.ts'
import type { ResourceManager } from '../../driver-kit/capabilities.ts'
import type { ReplayStopTarget, RestoreOutput } from '../../driver-kit/job.ts'
import {
  parseDatabaseDrop,
  parseRecord,
  parseTransactionRecord,
  type TransactionRecord,
  type WalRecord,
} from '../../postgres/replication/waldump.ts'
import { type ArchivedWal, openSegmentReader } from './segment-reader.ts'

/** Where replay stops for a target time. The record that starts at `lsn` is replayed only with `isInclusive`. */
export interface TimeStop extends Pick<RestoreOutput, 'stoppedEarly'> {
  lsn: string
  isInclusive?: boolean
  /**
   * With `isInclusive`: the time of that transaction record. PostgreSQL pauses before it notes that time, so that
   * `pg_last_xact_replay_timestamp` still has the time of the previous transaction. See
   * findings/postgres-inclusive-lsn-replay-time.sh.
   */
  time?: string
  /** Set if `stoppedEarly` is `clock-jump`. */
  warning?: Warning
}

/**
 * Returns the position that stops replay after the last transaction record at or before the target time, or at the end
 * of the backup if there is none. Reads only a few segments: it starts at the archiving times, and then searches by
 * bisection. With `beforeDropOf`, it also reads the segments between that position and the drop.
 *
 * @throws TARGET_NOT_REACHED if the archive has no transaction record after the target, so that earlier commits may be
 *   missing too, unless the target accepts that or is the time of the last transaction.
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
  { nameOf, listRecords, listKnownFrom }: Awaited<ReturnType<typeof openSegmentScanner>>,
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
    const next = records?.findIndex((record) => !isBefore(record)) ?? 0
    last = (next < 0 ? records?.at(-1) : records?.[next - 1]) ?? last
    if (next < 0) continue

    const replayed = last && last.lsn >= parseLsn(backupEnd) ? last.lsn : undefined
    if (!records) {
      // An exclusive target needs a further record, which may not follow the last transaction of the archive.
      const end =
        replayed === undefined ? { lsn: backupEnd } : { lsn: formatLsn(replayed), isInclusive: true, time: last?.time }
      if (acceptsEarlierEnd) return { ...end, stoppedEarly: 'end-of-wal' }

      // Windows and results end with the time of the last transaction, which they round up.
      const newest =
        listKnownFrom(parseLsn(backupEnd))
          .map((record) => record.time)
          .sort()
          .at(-1) ?? ''
      const lastMoment = newest && roundUpToMillisecond(newest)
      if (lastMoment && [newest, toSortableTime(lastMoment)].includes(time)) return end
      throw notReachedError(target, nameOf(number), last, lastMoment)
    }

    // The search has assumed that the times ascend.
    const lsn = replayed === undefined ? backupEnd : formatLsn(replayed + 1n)
    const warning = warnOfSkippedCommits(listKnownFrom(parseLsn(lsn)), time)
    return warning ? { lsn, stoppedEarly: 'clock-jump', warning } : { lsn }
  }
}

/** Converts a time to UTC with six decimals. A `Date` alone would drop the microseconds. */
function toSortableTime(time: string): string {
  const decimals = /\.(\d+)/.exec(time)?.[1] ?? ''
  return `${new Date(time).toISOString().slice(0, 19)}.${decimals.padEnd(6, '0').slice(0, 6)}Z`
}

/** Does not advise the end of the log, which may be in another cluster or beyond a gap. */
const notReachedError = (target: string, missing: string, last: TransactionRecord | undefined, lastMoment: string) =>
  errors.targetNotReached(
    `the archived WAL ends before the target ${target}: ${last ? `its last transaction is from ${last.time}, and ` : ''}the archive does not have ${missing}`,
    {
      object: missing,
      next: lastMoment
        ? `choose an earlier target, or --time ${lastMoment}, which gives the same state if nothing was committed since`
        : 'choose an earlier target, or name a recovery point instead of a target',
    },
  )

/** Concurrent transactions write their records in a slightly different order than they read the clock. */
const MAX_REORDERING_MS = 1000

/**
 * Returns a warning if commits with a time up to the target follow the stop, because the server's clock has jumped.
 *
 * @param later - Transaction records in the order of the WAL, from the first that is not replayed.
 * @param time - The target, in the format of the records.
 */
export function warnOfSkippedCommits(later: readonly TransactionRecord[], time: string): Warning | undefined {
  let newest = ''
  let needed = ''
  let count = 0
  for (const record of later) {
    if (record.time > newest) newest = record.time
    if (!record.isCommit || record.time > time || Date.parse(newest) - Date.parse(record.time) <= MAX_REORDERING_MS)
      continue
    needed = newest
    count++
  }
  if (count === 0) return undefined

  // A time in the future is refused as a target.
  const advice =
    Date.parse(needed) < Date.now() ? `--time ${needed}` : '--target end-of-log, or run holdfast recover without --time'
  return {
    id: 'wal-missing',
    message: `The recovery lacks at least ${plural(count, 'stored commit')} from before ${time}. They follow a transaction from ${later[0]?.time} in the WAL, so the server's clock must have jumped. To include them, restore with ${advice}`,
  }
}

/** Returns functions that take the number of a segment in the history of the timeline. */
async function openSegmentScanner(search: ArchivedWal) {
  const { nameOf, readRecords } = await openSegmentReader(search)
  const scanned = new Map<number, TransactionRecord[] | undefined>()

  /** Returns the records of one resource manager that `parse` accepts. */
  async function scan<T>(number: number, manager: ResourceManager, parse: (record: WalRecord) => T | undefined) {
    search.onProgress({ phase: `search ${nameOf(number)}`, parts: scanned.size })
    const found: T[] = []
    const isStored = await readRecords({ first: number, last: number }, [manager], (lines) => {
      for (const record of lines.map(parseRecord)) {
        const parsed = record && parse(record)
        if (parsed) found.push(parsed)
      }
    })
    return isStored ? found : undefined
  }

  /** Returns the transaction records that start in a segment, or undefined if the archive lacks the segment. */
  async function listRecords(number: number): Promise<TransactionRecord[] | undefined> {
    if (!scanned.has(number)) scanned.set(number, await scan(number, 'Transaction', parseTransactionRecord))
    return scanned.get(number)
  }

  /** Returns the transaction records from this position on, in the segments that were read so far. */
  const listKnownFrom = (lsn: bigint): TransactionRecord[] =>
    [...scanned].sort(([a], [b]) => a - b).flatMap(([, records = []]) => records.filter((record) => record.lsn >= lsn))

  /** Returns the records that remove the files of a database, and start in a segment. */
  const listDrops = async (number: number) => (await scan(number, 'Database', parseDatabaseDrop)) ?? []
  return { nameOf, listRecords, listKnownFrom, listDrops }
}
