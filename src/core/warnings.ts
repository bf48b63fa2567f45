/** Warnings: problems that do not fail an operation, but make its result degraded. */

/** The stable ID of each kind of warning. Code and scripts decide by the ID, and people read the message. */
export type WarningId =
  /** A check that is not required failed, before a backup or between the sources of a set. */
  | 'check-failed'
  /** A check could not run, or a result was not observed. */
  | 'not-checked'
  /** A program of the engine, such as `pg_dump`, printed a warning. */
  | 'engine-output'
  /** The source itself has damaged or invalid data. */
  | 'source-damaged'
  /** The source changed during the backup, so the backup may not show one point in time. */
  | 'source-changed'
  /** The source is a standby that is behind its primary, so the backup may lack recent writes. */
  | 'source-behind'
  /** The source, or one of its tables, is much smaller than at an earlier backup. */
  | 'source-shrank'
  /** The backup found no data in the source. */
  | 'source-empty'
  /** The backup lacks data of the source. */
  | 'left-out'
  /** A full backup was taken, because the base of a delta or an incremental backup is unusable. */
  | 'base-unusable'
  /** Pages changed unnoticed, so earlier deltas that skipped unchanged pages may lack those changes. */
  | 'page-skipping'
  /** The time, the origin or the completeness of an imported backup is uncertain. */
  | 'import-uncertain'
  /** A repository is near its size limit. */
  | 'quota'
  /** The object lock of a recovery point is missing or too short. */
  | 'object-lock'
  /** A repository cannot be read, or has records that are missing or not trusted. */
  | 'repository-unreadable'
  /** A replica was used, because the first choice was damaged or unreachable. */
  | 'replica-used'
  /** Data did not reach a replica repository. */
  | 'not-replicated'
  /** A record, such as a verification record, was not stored. */
  | 'not-recorded'
  /** WAL is not archived, or may be missing from an archive. */
  | 'wal-missing'
  /** A recovery point is, or may be, outside the current history of its source. */
  | 'forked-history'
  /** A worker took the backup with a configuration other than the applied one. */
  | 'unapplied-config'
  /** A recovery point failed its verification. */
  | 'verification-failed'
  /** The selected recovery point may not be the expected one: newer ones were skipped, or it is a safety backup. */
  | 'point-choice'
  /** The recovery point is from before a restore in place or a copy-back, and no later backup exists. */
  | 'lacks-repair'
  /** Damaged items were skipped on request. */
  | 'damaged-skipped'
  /** Rows, files or other objects of the backup were not restored. */
  | 'not-restored'
  /** A repair has left rows alone, because other transactions have changed them or related rows. */
  | 'conflicts'
  /** An object was restored, but differs from the original or may not work. */
  | 'restored-differently'
  /** Owners, roles, passwords or privileges differ from the original. */
  | 'privileges'
  /** A setting differs from the original, or is unsuitable. */
  | 'settings'
  /** Planner statistics are missing. */
  | 'statistics'
  /** Something that depends on the restored data needs repair, such as a replication slot, a job or a projection. */
  | 'dependents'
  /** A restore or failover has discarded later writes, or may have. */
  | 'lost-writes'
  /** A failover group has no working standby, or a failover overlapped the operation. */
  | 'failover-group'
  /** A step that the result does not depend on failed, such as a hook, retention or a notification. */
  | 'step-failed'
  /** Temporary or earlier data remains, and must be removed by hand. */
  | 'leftover'

export interface Warning {
  id: WarningId
  /** A sentence for people. Its wording is not stable. */
  message: string
  /**
   * The source, repository or other subject, if a result has warnings about several. People see it before the message.
   */
  object?: string
}

/** Returns one warning for each message that is not undefined. */
export const toWarnings = (id: WarningId, ...messages: (string | undefined)[]): Warning[] =>
  messages.flatMap((message) => (message === undefined ? [] : { id, message }))

/** Returns the text of a warning for the terminal, the page and reports. */
export const formatWarning = ({ object, message }: Warning): string =>
  object === undefined ? message : `${object}: ${message}`

/** Returns copies of the warnings with `object` as their subject. An earlier subject becomes part of the message. */
export const attributeWarnings = (object: string, warnings: readonly Warning[]): Warning[] =>
  warnings.map((warning) => ({ id: warning.id, message: formatWarning(warning), object }))

/** Removes repeated warnings, and keeps the order. */
export const dedupeWarnings = (warnings: readonly Warning[]): Warning[] => [
  ...new Map(warnings.map((warning) => [formatWarning(warning), warning])).values(),
]
