/** Decides whether a standby's replication lag exceeds the limit (`maxLag`) for a failover. */
import { formatConfigSize, formatDuration, parseDurationSeconds, parseSizeBytes } from './format.ts'

interface LagWithLimit {
  lag: { known: boolean; isConfirmed?: boolean; bytes?: number; seconds?: number; text: string }
  /** The maximum replication lag that a failover accepts. Only one of `maxLagBytes` and `maxLagSeconds` is set. */
  maxLagBytes?: number
  maxLagSeconds?: number
}

/** Parses the setting `maxLag`, which is an amount of WAL such as `16MB`, or a duration such as `5m`. */
export const parseLagLimit = (maxLag: string): Omit<LagWithLimit, 'lag'> =>
  /[smhd]$/.test(maxLag) ? { maxLagSeconds: parseDurationSeconds(maxLag) } : { maxLagBytes: parseSizeBytes(maxLag) }

/**
 * Returns a message if the replication lag is unknown or above the limit, and undefined otherwise. With such a lag, a
 * failover requires an operator to accept the data loss.
 */
export function checkLagLimit({
  lag,
  maxLagBytes = Number.POSITIVE_INFINITY,
  maxLagSeconds,
}: LagWithLimit): string | undefined {
  if (lag.isConfirmed) return undefined
  const { known, bytes = 0, seconds = Number.POSITIVE_INFINITY, text } = lag
  // A standby that has replayed all WAL is not behind, regardless of the age of the last transaction.
  const isLate = maxLagSeconds !== undefined && bytes > 0 && seconds > maxLagSeconds
  if (known && bytes <= maxLagBytes && !isLate) return undefined
  return `${text}; the limit is ${maxLagSeconds === undefined ? formatConfigSize(maxLagBytes) : formatDuration(maxLagSeconds)}`
}
