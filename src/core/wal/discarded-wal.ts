/** Finds the stored WAL that a failover or a restore in place has left outside the current history. */
import { ARCHIVE_SILENCE_MS } from '../points/forked-history.ts'
import {
  findDivergenceLsn,
  formatLsn,
  parseLsn,
  parseSegmentTimeline,
  type SegmentRange,
  type WalArchiveListing,
} from './lsns.ts'

/** The stored WAL of a timeline after the newest timeline has left it. */
export interface DiscardedWal {
  /** The newest timeline, and the position from which its history differs. */
  successor: number
  forkLsn: string
  /** The number of commits after the fork. Absent if the WAL was not read, as without a decryption key. */
  commits?: number
  /** True if only the start of that WAL was read, so that there may be more commits. */
  isPartial?: boolean
  /** The times (ISO 8601) of the first and the last of these commits. */
  from?: string
  to?: string
  /** The time (ISO 8601) of the first commit of the newest timeline after the fork, if it has one. */
  resumedAt?: string
}

/** Returns the fork, if the last range of a timeline goes beyond it. Only the WAL itself shows its commits. */
export function findDiscardedWal(
  timeline: number,
  { endLsn, lastStoredAt }: SegmentRange,
  { segments, histories }: WalArchiveListing,
): DiscardedWal | undefined {
  const successor = segments.reduce((highest, { wal }) => Math.max(highest, parseSegmentTimeline(wal)), 0)
  const fork = findDivergenceLsn(timeline, successor, histories)
  if (fork === undefined || endLsn <= fork) return undefined

  // The WAL of an ancestor is reported with the abandoned timeline that contains it.
  const isContained = Object.values(histories).some((forks) =>
    forks.some((ancestor) => ancestor.timeline === timeline && parseLsn(ancestor.lsn) >= endLsn),
  )
  // A copy of the server that was promoted with archiving on leaves a timeline too, but does not keep writing to it.
  const isSuccessorActive = segments.some(
    ({ wal, storedAt }) =>
      parseSegmentTimeline(wal) === successor && Date.parse(lastStoredAt) - Date.parse(storedAt) <= ARCHIVE_SILENCE_MS,
  )
  return isSuccessorActive && !isContained ? { successor, forkLsn: formatLsn(fork) } : undefined
}
