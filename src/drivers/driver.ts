/**
 * The interface that every driver implements. A driver knows one engine; source.ts does the work that all engines share.
 *
 * A driver does not depend on Temporal, the repository layout or the location of the configuration file. Any process may be killed at any
 * time, so every method must be safe to repeat. test/conformance/driver.ts tests each driver against this contract.
 */
import type { VerificationCheck } from '../core/records.ts'
import type { ExternalRepository, Importer, PointInTime, Snapshots } from './capabilities.ts'
import type {
  BackupJob,
  BackupOutput,
  DriverRestoreOptions,
  Job,
  PreflightResult,
  RestoreJob,
  RestoreOutput,
  ScratchJob,
  VerifyJob,
} from './job.ts'

/** Backs up, restores and verifies the sources of one engine. `C` is the configuration of a source. */
export interface Driver<C> {
  /** Inspects the source without changing it. */
  preflight(job: Job<C>): Promise<PreflightResult>
  /** Takes one consistent backup. No temporary data remains on the source, even after a failure or cancellation. */
  backup(job: BackupJob<C>): Promise<BackupOutput>
  /**
   * Restores a recovery point to a new instance in the empty directory `job.dir`. The instance is isolated from archiving, replication and
   * the network.
   */
  restore(job: RestoreJob<C>): Promise<RestoreOutput>
  /** Checks a restored instance. A failed check is returned, not thrown. */
  verify(job: VerifyJob<C>): Promise<VerificationCheck[]>

  /** The options that the driver supports for a restore to a new instance. Holdfast rejects any other option. */
  restoreOptions?: readonly RestoreOption[]
  /**
   * Describes what the restore option `parts` selects for this driver, such as `collections`. Shown in the restore form of the web page.
   */
  partsHint?: string
  /** True if the driver takes backups of the kinds `incremental` and `differential`. */
  isIncremental?: boolean
  /**
   * True if a new recovery point may reuse the stored objects of an earlier recovery point (`BackupRequest.base`). A driver with
   * `isIncremental` reuses objects only in incremental backups.
   */
  sharesObjects?: boolean
  /** True if the driver starts servers in `job.dir`. Holdfast then stops all processes in that directory before removing the directory. */
  startsServers?: boolean
  /** Lists the external programs that the source needs, for `holdfast doctor`. */
  programs?(config: C): RequiredProgram[]
  /**
   * Removes resources that a restore created outside its scratch directory `job.dir`, such as temporary collections on a server. Must work
   * even if that directory is missing or incomplete.
   */
  cleanup?(job: ScratchJob<C>): Promise<void>
  /**
   * Returns the source's current write position, such as a WAL location, in a driver-specific format. Every later backup contains the data
   * up to that position. If the engine supports restore points, this also creates a restore point named `label`.
   */
  mark?(job: Job<C>, label: string): Promise<Record<string, string>>

  inPlace?: InPlace<C, unknown>
  /** Advice to show if the operator requests a restore in place and the driver does not support that. */
  inPlaceHint?: string
  snapshots?: Snapshots<C>
  pointInTime?: PointInTime<C>
  externalRepository?: ExternalRepository<C>
  importer?: Importer<C>
}

/** The value that a driver's `driver.ts` exports as `driver`. Use the function form if the capabilities depend on the configuration. */
export type DriverDefinition<C> = Driver<C> | ((config: C) => Driver<C>)

/** The name of a restore option. */
export type RestoreOption = keyof DriverRestoreOptions

/** An external program that must be installed on the worker. */
export interface RequiredProgram {
  program: string
  /** The reason why Holdfast needs the program, such as `takes checkpoints`. */
  purpose: string
  /** The arguments that make the program print its version. Defaults to `--version`. */
  args?: string[]
  /**
   * Reads the version of a program that may have no version flag, instead of running the program with `args`. Returns undefined if the
   * program runs but its version is unknown.
   */
  readVersion?(signal: AbortSignal): Promise<string | undefined>
}

/**
 * A restore in place: stage the data, then commit it or roll back. If the engine allows it, the commit is atomic and keeps the old data.
 *
 * The steps may run on different workers, unless the source names a `host`. The core creates `job.dir` before `stage` and `commit` if it is
 * missing, keeps its contents between attempts, and removes it after `commit` or `rollback`. `Staged` must be JSON-serializable.
 */
export interface InPlace<C, Staged> {
  /** The options that the driver supports for a restore in place. Holdfast rejects any other option. */
  restoreOptions?: readonly RestoreOption[]
  /**
   * Identifies the live system that the restore would overwrite, so that the operator can confirm it. `options` may select another
   * destination.
   */
  identify(job: Job<C>, options: DriverRestoreOptions): Promise<LiveTarget>
  /**
   * Checks the preconditions of the restore, such as free space, without changing anything. Runs before Holdfast checks the operator's
   * confirmation.
   */
  check?(job: Omit<ConfirmedJob<C>, 'dir'>): Promise<void>
  /**
   * Returns true if this restore resumes an interrupted commit that had the same confirmation (`job.confirm`). Holdfast then accepts the
   * confirmation, even though the interrupted commit changed the fingerprint of the live target.
   */
  isResuming?(job: Omit<ConfirmedJob<C>, 'dir'>): Promise<boolean>
  /** Returns the changes that the restore would make, without applying them. The operator sees these changes when asked to confirm. */
  diff?(job: Omit<RestoreJob<C>, 'dir'>): Promise<RestoreDiff>
  /** True if computing the changes with `diff` is too slow or costly to run automatically before each confirmation. */
  isDiffExpensive?: boolean
  /** Removes the leftovers of an earlier attempt, then stages and checks the restored data. The live data is not changed. */
  stage(job: RestoreJob<C>): Promise<StageResult<Staged>>
  /**
   * Replaces the live data with the staged data. An implementation must call `job.requireConfirmed` before its first change. It must also
   * check that the staged data matches `staged`, because a stale attempt may have replaced that data with an incomplete copy.
   */
  commit(job: ConfirmedJob<C>, staged: Staged): Promise<InPlaceCommitResult>
  /** Removes the staged data outside `job.dir`, and undoes an unfinished commit. Does nothing after a finished commit. */
  rollback?(job: RestoreJob<C>): Promise<void>
  /** Lists the checks to run after the commit, once dependent applications have restarted. A failed check marks the restore as degraded. */
  postChecks?(config: C): { name: string; run(job: Job<C>): Promise<void> }[]
  /**
   * Returns true if a restore with these options also restores the projections (data derived from the source), so that no rebuild is
   * needed.
   */
  restoresProjections?(options: DriverRestoreOptions): boolean
}

/** Identifies the live system that a restore in place would overwrite, and provides the text for the confirmation prompt. */
export interface LiveTarget {
  /**
   * An identifier of the live target, which the operator repeats to confirm the restore. It changes if another system replaces the target.
   */
  fingerprint: string
  /** The name of the live system in messages, such as `the live server redis:6379`. */
  name: string
  /** The statement that the operator confirms, such as `this is the server to restore over`. */
  condition: string
}

/** A step of a restore in place that has the operator's confirmation. */
export interface ConfirmedJob<C> extends RestoreJob<C> {
  /** The fingerprint of the live target, as the operator entered it to confirm the restore. */
  confirm: string
  /**
   * Throws CONFIRM_MISMATCH unless the operator confirmed the fingerprint of `target`. By default, the target comes from
   * `InPlace.identify`.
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
  warnings?: string[]
}

/** The result of committing a restore in place. */
export interface InPlaceCommitResult {
  database: string
  /** The name of the database, collection or directory that keeps the old data after the restore has replaced that data. */
  keptAs?: string
  /** Information and follow-up actions for the operator. */
  notes?: string[]
  /** Warnings about data that the restore could not bring back, even though it completed. */
  warnings?: string[]
  /** True if the scratch directory `job.dir` must be kept, because a retry of the commit needs the journal in that directory. */
  keepsDir?: boolean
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
}
