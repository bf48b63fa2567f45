/** The state of a warm standby, and the results of its workflows. */
import { formatShortList } from '../core/format.ts'
import type { Warning } from '../core/warnings.ts'

/**
 * A way in which the promoted standby would differ from the backup. The message has the statement that repairs it, if
 * there is one.
 */
export interface StandbyDifference extends Warning {
  /** True if the difference does not make the status degraded, for example because `skipUnrestorable` is set. */
  isAccepted?: true
}

/** A warm standby, as the last run saw it. Each run puts this value into its memo, from which the status reads it. */
export interface WarmStandbyState {
  server: string
  /** Identifies the address that the name `server` stood for, and the configured database. Set by an update. */
  locationDigest?: string
  database: string
  recoveryPoint: string
  /** The time up to which the standby has the writes of the source (ISO 8601). */
  dataTime: string
  /**
   * The estimated time from the confirmation of a promotion until the database accepts writes. Absent after the
   * promotion.
   */
  promotionSeconds?: number
  isPromoted?: true
  /** The first differences that the last update has found, with the accepted ones last. Absent after the promotion. */
  differences?: StandbyDifference[]
  /** The number of all differences, listed or not. */
  differenceCount?: number
}

/** Returns the message of each listed difference, and a last line with the number of the others, if there are any. */
export function formatDifferences({
  differences = [],
  differenceCount = 0,
}: Pick<WarmStandbyState, 'differences' | 'differenceCount'>): string[] {
  const unlisted = differenceCount - differences.length
  return [...differences.map(({ message }) => message), ...(unlisted > 0 ? [`and ${unlisted} more`] : [])]
}

/** The result of bringing a warm standby to the newest backup. */
export interface WarmStandbyUpdate extends WarmStandbyState {
  source: string
  /** `none` if the standby already had the recovery point. */
  method: 'none' | 'difference' | 'rebuild'
  /** Why the standby was rebuilt. */
  reason?: string
  /** The numbers of rows of a difference. An updated row counts in both. */
  deleted?: number
  inserted?: number
  /** The stored bytes of backups that were read, from the repository or the worker's cache. Repeated reads count. */
  readBytes?: number
  /** When all rows were last compared with the backup (ISO 8601). */
  comparedAt: string
  /** True if the applied recovery point counts as verified for the status and the RPO. */
  isVerified: boolean
  seconds: number
  notes: string[]
  warnings: Warning[]
}

/** The result of a promotion. */
export interface WarmStandbyPromotion extends WarmStandbyState {
  source: string
  /** The address and name of the new primary, without a password. */
  address: string
  /** Sentences about the new primary, including how to back it up and how to go back. */
  notes: string[]
  warnings: Warning[]
}

/** A foreign key that a promotion has added as NOT VALID. Both names are SQL. */
export interface PendingKey {
  table: string
  name: string
}

/** Returns the warning that the last step of a promotion failed. */
export function describeUnfinishedKeys(keys: readonly PendingKey[], problem: string): string {
  if (keys.length === 0) return `the temporary role or databases of the standby may remain: ${problem}`
  const names = formatShortList(keys.map(({ table, name }) => `${name} of ${table}`))
  return `these foreign keys may be NOT VALID, so they check only new rows: ${names}: ${problem}. To validate one, on its table or on each partition: alter table TABLE validate constraint NAME`
}

/** The workflow types that act on a warm standby. */
export const WARM_STANDBY_TYPES = ['updateWarmStandby', 'promoteWarmStandby']

/** The warm standby of a source, for the status. */
export interface WarmStandbyStatus {
  server: string
  /** Absent until a run has built the standby on this server. */
  state?: WarmStandbyState
  /** The workflow ID of the last update, if it failed. */
  failedRun?: string
  isUpdating?: true
  /** The end of the oldest backup that the standby should apply, and has not (ISO 8601). */
  behindSince?: string
}
