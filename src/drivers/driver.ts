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
  /** Takes one consistent backup. It leaves nothing on the source, even after a failure or cancellation. */
  backup(job: BackupJob<C>): Promise<BackupOutput>
  /** Restores to a new instance in the empty `job.dir`, isolated from archiving, replication and the network. */
  restore(job: RestoreJob<C>): Promise<RestoreOutput>
  /** Checks a restored instance. A failed check is returned, not thrown. */
  verify(job: VerifyJob<C>): Promise<VerificationCheck[]>

  /** The options of a restore to a new instance. The core refuses all others. */
  restoreOptions?: readonly RestoreOption[]
  /** The kind of item that the restore option `parts` selects, for the restore form, such as `collections`. */
  partsHint?: string
  /** True if the driver takes backups of the kinds `incremental` and `differential`. */
  isIncremental?: boolean
  /** True if a recovery point may reuse objects of `BackupRequest.base`. An incremental driver does so only for incremental backups. */
  sharesObjects?: boolean
  /** True if the driver starts servers in `job.dir`. The core then stops all processes in that directory before it removes it. */
  startsServers?: boolean
  /** Lists the external programs that the source needs, for `holdfast doctor`. */
  programs?(config: C): RequiredProgram[]
  /** Removes the parts of a new instance that are outside `job.dir`. The directory may be missing or incomplete. */
  cleanup?(job: ScratchJob<C>): Promise<void>
  /**
   * Returns the source's current position in a driver-specific format. Every later backup contains the data up to it. If the engine
   * supports it, this also creates a restore point named `label`.
   */
  mark?(job: Job<C>, label: string): Promise<Record<string, string>>

  inPlace?: InPlace<C, unknown>
  /** Advice for the operator if `inPlace` is absent. */
  inPlaceHint?: string
  snapshots?: Snapshots<C>
  pointInTime?: PointInTime<C>
  externalRepository?: ExternalRepository<C>
  importer?: Importer<C>
}

/** The export `driver` of a driver's `driver.ts`. Use a function if the capabilities depend on the configuration. */
export type DriverDefinition<C> = Driver<C> | ((config: C) => Driver<C>)

/** The name of a restore option. */
export type RestoreOption = keyof DriverRestoreOptions

/** An external program that must be installed on the worker. */
export interface RequiredProgram {
  program: string
  /** Its use, such as `takes checkpoints`. */
  purpose: string
  /** The arguments that print its version. Defaults to `--version`. */
  args?: string[]
  /** Replaces `args` for a program that may not print its version. Returns undefined if it runs but the version is unknown. */
  readVersion?(signal: AbortSignal): Promise<string | undefined>
}

/**
 * A restore in place: stage the data, then commit it or roll back. If the engine allows it, the commit is atomic and keeps the old data.
 *
 * The steps may run on different workers, unless the source names a `host`. The core creates `job.dir` before `stage` and `commit` if it is
 * missing, keeps its contents between attempts, and removes it after `commit` or `rollback`. `Staged` must be JSON-serializable.
 */
export interface InPlace<C, Staged> {
  /** The options of a restore in place. The core refuses all others. */
  restoreOptions?: readonly RestoreOption[]
  /** Identifies the live target, which the operator must confirm. `options` may select another target. */
  identify(job: Job<C>, options: DriverRestoreOptions): Promise<LiveTarget>
  /** Checks the preconditions, such as free space, without changing anything. The core then checks the confirmation. */
  check?(job: Omit<ConfirmedJob<C>, 'dir'>): Promise<void>
  /** True if an interrupted commit recorded `job.confirm`. The core then accepts it, although that commit changed the fingerprint. */
  isResuming?(job: Omit<ConfirmedJob<C>, 'dir'>): Promise<boolean>
  /** Returns the changes that the restore would make, without changing anything. The core adds them to a request for confirmation. */
  diff?(job: Omit<RestoreJob<C>, 'dir'>): Promise<RestoreDiff>
  /** True if `diff` is too slow or costly to run for every request for confirmation. */
  isDiffExpensive?: boolean
  /** Stages and checks the restored data, after removing the leftovers of an earlier attempt. It does not change the live data. */
  stage(job: RestoreJob<C>): Promise<StageResult<Staged>>
  /**
   * Replaces the live data with the staged data. It must call `job.requireConfirmed` before its first change. It must accept only the data
   * that `staged` identifies, because a stale attempt may have recreated other data incompletely.
   */
  commit(job: ConfirmedJob<C>, staged: Staged): Promise<InPlaceCommitResult>
  /** Removes the staged data outside `job.dir`, and undoes an unfinished commit. Does nothing after a finished commit. */
  rollback?(job: RestoreJob<C>): Promise<void>
  /** Lists the checks to run after the commit, once dependent applications are back. A failure degrades the restore. */
  postChecks?(config: C): { name: string; run(job: Job<C>): Promise<void> }[]
  /** True if a restore with these options includes the projections, so they need no rebuild. */
  restoresProjections?(options: DriverRestoreOptions): boolean
}

/** The identity of a live target, and the phrases that ask for its confirmation. */
export interface LiveTarget {
  /** Changes if another system takes the place of the target. */
  fingerprint: string
  /** Such as `the live server redis:6379`. */
  name: string
  /** The statement that the operator confirms, such as `this is the server to restore over`. */
  meaning: string
}

/** A step of a restore in place that has the operator's confirmation. */
export interface ConfirmedJob<C> extends RestoreJob<C> {
  /** The fingerprint that the operator gave. */
  confirm: string
  /** Throws CONFIRM_MISMATCH unless `confirm` is the fingerprint of `target`. Without `target`, it calls `identify`. */
  requireConfirmed(target?: LiveTarget): Promise<void>
}

/** The result of staging a restore in place. */
export interface StageResult<Staged> {
  /** The name of the restored database, collection or directory. */
  database: string
  bytes: number
  /** Identifies the staged data. The core passes it to `commit`. */
  staged: Staged
  warnings?: string[]
}

/** The result of committing a restore in place. */
export interface InPlaceCommitResult {
  database: string
  /** The name under which the replaced data is kept. */
  keptAs?: string
  /** Information and follow-up actions for the operator. */
  notes?: string[]
  /** Warnings about data that is missing although the commit succeeded. */
  warnings?: string[]
  /** True if `job.dir` must stay, because a retry of the commit needs its journal. */
  keepsDir?: boolean
}

/** The changes that a restore in place would make to the live target. */
export interface RestoreDiff {
  /** The display name of the live target. */
  target: string
  /** Number of items that only the recovery point has. `removed` counts the items that only the live target has. */
  added: number
  changed: number
  removed: number
  same: number
  /** The first changes; the list may be truncated. */
  changes: { change: 'added' | 'changed' | 'removed'; name: string; why?: string }[]
}
