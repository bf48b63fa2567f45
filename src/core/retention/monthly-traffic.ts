/** Estimates the downloads and requests that a repository in object storage causes in 30 days. */
import type { BackupPeriod } from './backup-period.ts'
import { formatBytes } from '../format.ts'

/** An estimate for 30 days. */
export interface MonthlyTraffic {
  downloadBytes: number
  requests: number
}

/** The shortest time between the starts of two passes of the status over the objects of a bucket. */
export const LISTING_PASS_MINUTES = 5

const DAY_MS = 86_400_000
const MONTH_MS = 30 * DAY_MS

// These are rounded results of `npm run bench -- --only year`.
/** The requests and the listings of a backup with its later deletion, and the objects that it stores. */
const PER_BACKUP = { requests: 80, listings: 4, objects: 7 }
const REQUESTS_PER_MINUTE_AT_REST = 2
const BYTES_PER_LISTED_OBJECT = 320
/** A source is assumed to keep the backups of a month, up to this number. */
const MAX_KEPT_BACKUPS = 300
/** At rest, at most one page of the listing is read each minute. */
const OBJECTS_PER_PAGE = 1_000
/** The size of a part of an upload, and the approximate size of a segment of a dump. */
const BYTES_PER_REQUEST = 8 * 1024 ** 2

/** The traffic of one source, and the number of objects that it keeps. */
export type SourceTraffic = MonthlyTraffic & { objects: number }

/** How the backups of a source are read from one repository. */
export interface ReadPattern {
  /** The time between two reads of a whole recovery point, for each job that makes them. 0 means each backup. */
  chainReadsMs: number[]
  /** How often the new objects of each backup are downloaded: for replicas, a read-back or a warm standby. */
  copies: number
}

/** Returns the traffic of one source. It assumes that the repository receives every backup. */
export function projectSourceTraffic(
  { backups, lengthMs }: BackupPeriod,
  { chainReadsMs, copies }: ReadPattern,
): SourceTraffic {
  const count = (backups.length * MONTH_MS) / lengthMs
  const mean = (field: 'storedBytes' | 'chainBytes') =>
    backups.reduce((sum, backup) => sum + backup[field], 0) / backups.length
  const uploadBytes = count * mean('storedBytes')
  const chainReads = chainReadsMs.reduce((sum, intervalMs) => sum + (intervalMs ? MONTH_MS / intervalMs : count), 0)
  const dataBytes = copies * uploadBytes + chainReads * ((backups[0]?.storedBytes ?? 0) + mean('chainBytes'))
  const objects = PER_BACKUP.objects * Math.min(count, MAX_KEPT_BACKUPS)
  return {
    objects,
    downloadBytes: dataBytes + count * PER_BACKUP.listings * objects * BYTES_PER_LISTED_OBJECT,
    requests: count * PER_BACKUP.requests + (uploadBytes + dataBytes) / BYTES_PER_REQUEST,
  }
}

/** Adds up the traffic of the sources, that at rest, and the reads of scheduled checks. */
export function sumMonthlyTraffic(
  sources: SourceTraffic[],
  check?: { bytes: number; intervalMs: number },
): MonthlyTraffic {
  const checkedBytes = check ? (check.bytes * MONTH_MS) / check.intervalMs : 0
  const total = (field: keyof SourceTraffic) => sources.reduce((sum, source) => sum + source[field], 0)
  const minutes = MONTH_MS / 60_000
  const objectsPerMinute = Math.min(total('objects') / LISTING_PASS_MINUTES, OBJECTS_PER_PAGE)
  const bytesAtRest = minutes * objectsPerMinute * BYTES_PER_LISTED_OBJECT
  const round = (value: number) => Number(value.toPrecision(2))
  return {
    downloadBytes: round(total('downloadBytes') + checkedBytes + bytesAtRest),
    requests: round(total('requests') + checkedBytes / BYTES_PER_REQUEST + minutes * REQUESTS_PER_MINUTE_AT_REST),
  }
}

/** Formats an estimate, such as `about 92 GB of downloads and 310,000 requests a month`. */
export const formatMonthlyTraffic = ({ downloadBytes, requests }: MonthlyTraffic): string =>
  `about ${formatBytes(downloadBytes)} of downloads and ${requests.toLocaleString('en')} requests a month`
