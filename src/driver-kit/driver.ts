/**
 * The interface that every driver implements. A driver knows one engine; source.ts does the work that all engines
 * share.
 *
 * A driver does not depend on Temporal, the repository layout or the location of the configuration file. Any process
 * may be killed at any time, so every method must be safe to repeat. test/conformance/driver.ts tests each driver
 * against this contract.
 */
import type { Omission, VerificationCheck } from '../core/records/schemas.ts'
import type { ExternalRepository, Importer, PointInTime, Snapshots } from './capabilities.ts'
import type {
  BackupJob,
  DriverRestoreOptions,
  Job,
  PreflightResult,
  RestoreJob,
  RestoreOutput,
  ScratchJob,
  VerifyJob,
} from './job.ts'
import type { BackupOutput } from '../core/records/driver-results.ts'
import type { Increments } from '../core/points/delta-policy.ts'
import type { Warning } from '../core/warnings.ts'

/** Backs up, restores and verifies the sources of one engine. `C` is the configuration of a source. */
export interface Driver<C> {
  /** Inspects the source without changing it. */
  preflight(job: Job<C>): Promise<PreflightResult>
  /** Takes one consistent backup. No temporary data remains on the source, even after a failure or cancellation. */
  backup(job: BackupJob<C>): Promise<BackupOutput>
  /**
   * Restores a recovery point to a new instance in the empty directory `job.dir`. The instance is isolated from
   * archiving, replication and the network.
   */
  restore(job: RestoreJob<C>): Promise<RestoreOutput>
  /** Checks a restored instance. A failed check is returned, not thrown. */
  verify(job: VerifyJob<C>): Promise<VerificationCheck[]>

  /** The options that the driver supports for a restore to a new instance. Holdfast rejects any other option. */
  restoreOptions?: readonly RestoreOption[]
  /**
   * Set this if the option `into` is a name inside the new instance. Otherwise it is a folder, which
   * `access.restoreDirs` must allow.
   */
  isIntoName?: true
  /**
   * Describes what the restore option `parts` selects for this driver, such as `collections`. Shown in the restore form
   * of the web page.
   */
  partsHint?: string
  /** How a backup builds on an earlier recovery point. Absent if Holdfast chooses no base for the driver. */
  increments?: Increments
  /**
   * True if the driver starts servers in `job.dir`. Holdfast then stops all processes in that directory before removing
   * the directory.
   */
  startsServers?: boolean
  /** Lists the external programs that the source needs, for `holdfast doctor`. */
  programs?(config: C): RequiredProgram[]
  /**
   * Removes resources that a restore created outside its scratch directory `job.dir`, such as temporary collections on
   * a server. Must work even if that directory is missing or incomplete.
   */
  cleanup?(job: ScratchJob<C>): Promise<void>
  /**
   * Returns the source's current write position, such as a WAL location, in a driver-specific format. Every later
   * backup contains the data up to that position. If the engine supports restore points, this also creates a restore
   * point named `label`.
   */
  mark?(job: Job<C>, label: string): Promise<Record<string, string>>

  /** Returns advice if a restore to a new instance writes to the source's live server, which a drill must not do. */
  liveServerHint?(config: C): string | undefined

  inPlace?: InPlace<C, unknown>
  /** Advice to show if the operator requests a restore in place and the driver does not support that. */
  inPlaceHint?: string
  snapshots?: Snapshots<C>
  pointInTime?: PointInTime<C>
  externalRepository?: ExternalRepository<C>
  importer?: Importer<C>
}

/**
 * The type of the `driver` constant that each driver module exports. Export a function of the source's configuration if
 * the supported operations depend on that configuration, and a plain driver object otherwise.
 */
export type DriverDefinition<C> = Driver<C> | ((config: C) => Driver<C>)

/** The name of a restore option. */
export type RestoreOption = keyof DriverRestoreOptions

/** An external program that must be installed on the worker. */
export interface RequiredProgram {
  program: string
  /** The reason why Holdfast needs the program, such as `takes checkpoints`. */
  purpose: string
  /** True if no restore needs the program. */
  isBackupOnly?: true
  /** The arguments that make the program print its version. Defaults to `--version`. */
  args?: string[]
  /**
   * A custom way to read the program's version, for programs that may lack a version flag. If set, `args` is ignored.
   * Returns undefined if the program runs but its version is unknown.
   */
  readVersion?(signal: AbortSignal): Promise<string | undefined>
}

/**
 * The driver methods for a restore in place, which overwrites a live system.
 *
 * 1. `stage` prepares a restored copy without changing the live data, and returns a JSON-serializable `Staged` value.
 * 2. `commit` receives that value and replaces the live data with the copy. Alternatively, `rollback` discards the
 *    copy.
 *
 * If the database engine allows it, `commit` is atomic and keeps the old data. The methods may run on different
 * workers, unless the source's configuration sets `host`.
 *
 * Holdfast manages the scratch directory `job.dir`. The directory exists when `stage` or `commit` starts, keeps its
 * contents between attempts, and is removed after `commit` or `rollback`.
 */
export interface InPlace<C, Staged> {
  /** The options that the driver supports for a restore in place. Holdfast rejects any other option. */
  restoreOptions?: readonly RestoreOption[]
  /**
   * Identifies the live system that the restore would overwrite, so that the operator can confirm it. `options` may
   * select another destination.
   */
  identify(job: Job<C>, options: DriverRestoreOptions): Promise<LiveTarget>
  /**
   * Checks the preconditions of the restore, such as free space, without changing anything. Runs before Holdfast checks
   * the operator's confirmation. May return the limits of the restore as sentences, such as objects that it leaves out.
   */
  check?(job: Omit<ConfirmedJob<C>, 'dir'>): Promise<string[]> | Promise<void>
  /** Returns the omissions of the recovery point that apply to a restore with these options. By default, all do. */
  selectOmissions?(job: Pick<RestoreJob<C>, 'manifest' | 'options'>): Omission[]
  /**
   * Returns true if an earlier `commit` with the same `job.confirm` was interrupted while replacing the live data.
   *
   * `job.confirm` must normally equal the live system's fingerprint (its identifier). A partial replacement can change
   * the fingerprint, which would make the retry fail. If this method returns true, Holdfast accepts the original value.
   */
  isResuming?(job: Omit<ConfirmedJob<C>, 'dir'>): Promise<boolean>
  /**
   * Returns the changes that the restore would make, without applying them. The operator sees these changes when asked
   * to confirm.
   */
  diff?(job: Omit<RestoreJob<C>, 'dir'>): Promise<RestoreDiff>
  /** True if computing the changes with `diff` is too slow or costly to run automatically before each confirmation. */
  isDiffExpensive?: boolean
  /**
   * Removes the leftovers of an earlier attempt, then stages and checks the restored data. The live data is not
   * changed.
   */
  stage(job: RestoreJob<C>): Promise<StageResult<Staged>>
  /**
   * Replaces the live data with the copy that `stage` prepared. `staged` is the value that `stage` returned.
   *
   * Before changing any data, an implementation must:
   * - Call `job.requireConfirmed`.
   * - Check that the copy still matches `staged`. A timed-out `stage` attempt can keep running and overwrite the copy
   *   with partial data.
   */
  commit(job: ConfirmedJob<C>, staged: Staged): Promise<InPlaceCommitResult>
  /**
   * Undoes an unfinished commit, and removes any data that `stage` wrote outside the scratch directory `job.dir`. Does
   * nothing after a finished commit.
   */
  rollback?(job: RestoreJob<C>): Promise<void>
  /**
   * Lists the checks to run after the live data was replaced and the applications that use it have restarted. If a
   * check fails, the restore stays in effect and its outcome is `degraded`.
   */
  postChecks?(config: C): { name: string; run(job: Job<C>): Promise<void> }[]
  /**
   * Returns true if a restore with these options also restores the projections (data derived from the source), so that
   * no rebuild is needed.
   */
  restoresProjections?(options: DriverRestoreOptions): boolean
}

/**
 * Identifies the live system that a restore in place would overwrite, and provides the text for the confirmation
 * prompt.
 */
export interface LiveTarget {
  /**
   * A string that identifies the live system to overwrite. The operator must enter it to confirm the restore. A
   * different system at the same address has a different fingerprint, so an old confirmation does not apply to it.
   */
  fingerprint: string
  /** The name of the live system in messages, such as `the live server redis:6379`. */
  name: string
  /**
   * The condition that the operator should check before confirming, such as `this is the server to restore over`. Shown
   * as "if <condition>: <restore command>".
   */
  condition: string
  /** The consequences of the restore for this system, such as `its clients are disconnected once`. */
  effects?: string[]
  /**
   * The effects that every restore of this driver has. Unlike `effects`, a confirmation does not show them at first.
   */
  routineEffects?: string[]
  /** True if the destination does not exist yet, so that nothing is replaced. */
  isMissing?: boolean
}

/** The argument of the driver methods that need the operator's confirmation to overwrite live data. */
export interface ConfirmedJob<C> extends RestoreJob<C> {
  /**
   * The operator's confirmation: the identifier of the live system to overwrite (`LiveTarget.fingerprint`), as the
   * operator entered it.
   */
  confirm: string
  /**
   * Checks that the operator confirmed the overwrite of this live system. Throws CONFIRM_MISMATCH if `confirm` differs
   * from `target.fingerprint`. By default, `target` is the result of `InPlace.identify`.
   */
  requireConfirmed(target?: LiveTarget): Promise<void>
}

/** The result of staging a restore in place. */
export interface StageResult<Staged> {
  /** The name of the restored database, collection or directory. */
  database: string
  bytes: number
  /** A driver-specific value that identifies the staged data. Holdfast passes this value to `commit`. */
  staged: Staged
  /** The time (ISO 8601) up to which the staged data has every write, if that is before the requested time. */
  dataTime?: string
  notes?: string[]
  warnings?: Warning[]
}

/** The result of committing a restore in place. */
export interface InPlaceCommitResult {
  database: string
  /** The time of the last restored write (ISO 8601), if the commit replayed the WAL to its end. */
  dataTime?: string
  /** The time by which the old data had stopped accepting writes (ISO 8601). By default, the end of the commit. */
  replacedAt?: string
  /**
   * The name of the database, collection or directory that keeps the old data after the restore has replaced that data.
   */
  keptAs?: string
  /** Names the data that the commit has overwritten without keeping it, in the singular, such as `the old data`. */
  overwritten?: string
  /** Information and follow-up actions for the operator. */
  notes?: string[]
  /** Warnings about data that the restore could not bring back, even though it completed. */
  warnings?: Warning[]
  /**
   * True if the commit left a journal for its retries. The workflow then calls `rollback`, which only removes that
   * journal.
   */
  needsCleanup?: boolean
}

/** The changes that a restore in place would make to the live target. */
export interface RestoreDiff {
  /** The display name of the live system that the restore would change. */
  target: string
  /** Number of items that the restore would add, because they exist only in the recovery point. */
  added: number
  changed: number
  removed: number
  same: number
  /** The first few changed items, by name. The list may be incomplete. */
  changes: { change: 'added' | 'changed' | 'removed'; name: string; reason?: string }[]
  /**
   * Set if the driver compared statistics instead of data: sentences that describe the loss and the limits of the
   * comparison.
   */
  estimate?: string[]
}
