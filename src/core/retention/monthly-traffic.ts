/** Estimates the downloads and requests that a repository in object storage causes in 30 days. */
import type { BackupPeriod } from './backup-period.ts'
import { formatBytes } from '../format.ts'

/** An estimate for 30 days. */
export interface MonthlyTraffic {
  downloadBytes: number
  requests: number
}

const DAY_MS = 86_400_000
const MONTH_MS = 30 * DAY_MS

// These are rounded results of `npm run bench -- --only year`.
/** A backup with its later deletion and their audit records. Most of the bytes are listings. */
const PER_BACKUP = { requests: 70, downloadBytes: 1.5e6 }
const PER_MINUTE_AT_REST = { requests: 2, downloadBytes: 250e3 }
/** The size of a part of an upload, and about that of a segment of a dump. */
const BYTES_PER_REQUEST = 8 * 1024 ** 2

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
): MonthlyTraffic {
  const count = (backups.length * MONTH_MS) / lengthMs
  const mean = (field: 'storedBytes' | 'chainBytes') =>
    backups.reduce((sum, backup) => sum + backup[field], 0) / backups.length
  const uploadBytes = count * mean('storedBytes')
  const chainReads = chainReadsMs.reduce((sum, intervalMs) => sum + (intervalMs ? MONTH_MS / intervalMs : count), 0)
  const dataBytes = copies * uploadBytes + chainReads * ((backups[0]?.storedBytes ?? 0) + mean('chainBytes'))
  return {
    downloadBytes: dataBytes + count * PER_BACKUP.downloadBytes,
    requests: count * PER_BACKUP.requests + (uploadBytes + dataBytes) / BYTES_PER_REQUEST,
  }
}

/** Adds up the traffic of the sources, that at rest, and the reads of scheduled checks. */
export function sumMonthlyTraffic(
  sources: MonthlyTraffic[],
  check?: { bytes: number; intervalMs: number },
): MonthlyTraffic {
  const checkedBytes = check ? (check.bytes * MONTH_MS) / check.intervalMs : 0
  const all = [...sources, { downloadBytes: checkedBytes, requests: checkedBytes / BYTES_PER_REQUEST }]
  const total = (field: keyof MonthlyTraffic) =>
    Number(all.reduce((sum, part) => sum + part[field], (PER_MINUTE_AT_REST[field] * MONTH_MS) / 60_000).toPrecision(2))
  return { downloadBytes: total('downloadBytes'), requests: total('requests') }
}

/** Formats an estimate, such as `about 92 GB of downloads and 310,000 requests a month`. */
export const formatMonthlyTraffic = ({ downloadBytes, requests }: MonthlyTraffic): string =>
  `about ${formatBytes(downloadBytes)} of downloads and ${requests.toLocaleString('en')} requests a month`
