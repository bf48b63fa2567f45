/** The former driver interface, and its adapter. Delete this file when all drivers implement `Driver`. */
import type { ArchiveExpiry, SnapshotExpiry } from '../contract/results.ts'
import type { RecoveryWindows } from '../core/pitr-plan.ts'
import type { DriverContext } from '../core/progress.ts'
import type { Manifest, VerificationCheck } from '../core/records.ts'
import type { ArtifactSink } from '../repository/stream/artifact-sink.ts'
import type { ArtifactSource } from '../repository/stream/artifact-source.ts'
import type { FetchableWalArchive } from '../repository/wal/layout.ts'
import type {
  BackupDueResult,
  ImportableBackup,
  ImportScanResult,
  WalPruneRequest,
  SnapshotRetentionRequest,
  WalRetentionRequest,
} from './capabilities.ts'
import type { InPlaceCommitResult, RestoreDiff } from './driver.ts'
import type {
  BackupOutput,
  BackupRequest,
  DriverRestoreOptions,
  PreflightResult,
  ReplayStopTarget,
  RestoredInstance,
  RestoreOutput,
  SnapshotHandle,
  UserDefinedCheck,
} from './job.ts'
import { errors } from '../core/errors.ts'
import type { Source } from './source.ts'
import type { WalPrunePlan } from '../core/wal-retention.ts'

/** The artifacts, scratch directory and options for the commit step of a restore in place. */
export interface InPlaceCommitContext {
  context: DriverContext
  source: ArtifactSource
  dir: string
  choice: DriverRestoreOptions
  /** Throws CANCELLED if this attempt is stale. Call it right before a step that must not run twice. */
  requireCurrent?(): Promise<void>
}

/** Read access to a recovery point, for inspecting it without a restore. */
export interface PointReadContext {
  context: DriverContext
  source: ArtifactSource
}

/**
 * A restore in place: stage the data, then commit it or roll back. If the engine allows it, the commit is atomic and keeps the old data.
 */
export interface InPlaceRestore {
  /** Returns the unique identifier of the live target, which the operator must confirm. `choice` may select another target. */
  fingerprint(choice?: DriverRestoreOptions): Promise<string>
  /**
   * Checks the preconditions without changing anything. If a reader is given, a refusal may list the changes that the restore would make.
   *
   * @throws CONFIRM_MISMATCH if `confirm` is not the fingerprint.
   * @throws SPACE_SHORT if there is not enough free space.
   */
  check(manifest: Manifest, confirm: string, choice?: DriverRestoreOptions, reader?: PointReadContext): Promise<void>
  /** Stages and checks the restored data, after removing the leftovers of an earlier attempt. `stagedId` uniquely identifies the staged data. */
  stage(
    context: DriverContext,
    manifest: Manifest,
    source: ArtifactSource,
    place?: { dir: string; choice: DriverRestoreOptions },
  ): Promise<{ database: string; stagedId?: string; bytes: number; warnings?: string[] }>
  /**
   * Commits: replaces the live data with the staged data. It is idempotent. If `stagedId` is given, only that staged data is accepted, because a
   * stale attempt may have recreated it incompletely.
   */
  commit(manifest: Manifest, confirm: string, stagedId?: string, commit?: InPlaceCommitContext): Promise<InPlaceCommitResult>
  /** Steps that run after the commit, once dependent applications are back. A failure degrades the restore. */
  readonly postChecks?: readonly { name: string; run(context: DriverContext): Promise<void> }[]
  /** True if a restore with these options includes the projections, so they need no rebuild. */
  restoresProjections?(choice: DriverRestoreOptions): boolean
  /** Rolls back: removes the staged data. Does nothing if there is none, or after a commit. */
  rollback(manifest: Manifest, place?: { dir: string; choice: DriverRestoreOptions }): Promise<void>
}

/** Imports existing backups as recovery points. The originals are never changed or removed. */
export interface BackupImporter {
  /**
   * Scans paths or other driver-specific locations for backups.
   *
   * @param known - Origins of the recovery points of all sources that share the engine's repository.
   * @param own - Origins of this source's recovery points, which an imported backup may depend on.
   */
  scan(context: DriverContext, from: readonly string[], known: ReadonlySet<string>, own?: ReadonlySet<string>): Promise<ImportScanResult>
  /** Imports a backup that `scan` returned. Throws INTEGRITY if it has changed since the scan. */
  import(
    context: DriverContext,
    backup: ImportableBackup,
    id: string,
    sink: ArtifactSink,
  ): Promise<BackupOutput & { versions: Record<string, string> }>
}

/** Backs up, restores and verifies one source. Optional members are features that only some engines have. */
export interface SourceDriver {
  readonly kind: string
  readonly capabilities: {
    pointInTime: boolean
    incremental: boolean
    hostBound: boolean
    parts: boolean
    /** True if a recovery point may reuse objects of `BackupRequest.base`. A driver with incremental backups does so only for those. */
    sharesObjects?: boolean
    /** The supported restore options. Others are refused before the restore starts. */
    restoreOptions?: readonly (keyof DriverRestoreOptions)[]
  }
  /** Inspects the source without changing it. */
  preflight(context: DriverContext): Promise<PreflightResult>
  /** Makes the engine write a file or snapshot, which `backup` then uploads. A retry finds the existing snapshot by the request's ID. */
  snapshot?(context: DriverContext, request: BackupRequest): Promise<SnapshotHandle>
  /** Removes the snapshot with this ID, including the leftovers of a killed attempt. It is idempotent. */
  removeSnapshot?(context: DriverContext, id: string): Promise<void>
  /**
   * Returns the source's current position in a driver-specific format. Every later backup contains the data up to it. If the engine
   * supports it, this also creates a restore point named `label`.
   */
  mark?(context: DriverContext, label: string): Promise<Record<string, string>>
  /** Takes one consistent backup. It leaves nothing on the source except its snapshot, even after a failure or cancellation. */
  backup(context: DriverContext, request: BackupRequest, sink: ArtifactSink): Promise<BackupOutput>
  /**
   * Restores a recovery point to a new instance in `dir`, isolated from archiving, replication and the network. It first removes the
   * leftovers of an earlier attempt. Drivers without point-in-time recovery refuse `to`.
   */
  restore(
    context: DriverContext,
    manifest: Manifest,
    source: ArtifactSource,
    options: { dir: string; to?: ReplayStopTarget; promote?: boolean; choice?: DriverRestoreOptions },
  ): Promise<RestoreOutput>
  /** Runs the checks of this depth on a restored instance. A failed check is returned, not thrown. */
  verify(
    context: DriverContext,
    manifest: Manifest,
    target: RestoredInstance,
    options: { depth: 'restore' | 'full'; checks: readonly UserDefinedCheck[] },
  ): Promise<VerificationCheck[]>
  /** Stops the instance and removes `dir`. It is idempotent, and also works after a partial restore. */
  destroy(target: { dir: string }): Promise<void>
  /** Selects the base backup and timeline for a target, without side effects. Throws TARGET_OUT_OF_RANGE or TARGET_AMBIGUOUS. */
  plan?(target: ReplayStopTarget, manifests: readonly Manifest[]): Promise<{ label: string; timeline: number; pointId?: string }>
  /** Returns the recovery windows and gaps of a source that archives its log. */
  window?(): Promise<RecoveryWindows>
  /** Verification at depth `list` for a backup that the engine stores: checks that it exists, without reading its data. */
  listReference?(manifest: Manifest): Promise<VerificationCheck[]>
  /**
   * Verification at depth `read` for backups that the engine stores: reads the engine's whole repository, without a time limit. With
   * `manifest`, it reports only the damage that affects that recovery point.
   */
  verifyRepository?(context: DriverContext, manifest?: Manifest): Promise<{ ok: boolean; problems: string[] }>
  /** Absent if the source cannot be restored in place. */
  inPlace?: InPlaceRestore
  /** Explains why `inPlace` is absent, or what to do instead. */
  readonly inPlaceHint?: string
  /** Absent if the driver cannot import backups. */
  readonly importer?: BackupImporter
  /** Returns the changes that a restore in place would make, without changing anything. */
  diff?(manifest: Manifest, choice: DriverRestoreOptions, reader: PointReadContext): Promise<RestoreDiff>
  /** Deletes the engine's backup with this label, after its manifest was deleted. It is idempotent. */
  expirePoint?(label: string): Promise<void>
  /** Returns the labels of the engine backups that depend on this one, and would make `expirePoint` refuse. */
  dependentsOf?(label: string): Promise<string[]>
  /**
   * Deletes what the engine stored for a backup that will never be published, including the leftovers of a killed attempt. Backups whose
   * labels are in `published` are kept. It is idempotent.
   */
  discardBackup?(context: DriverContext, id: string, published: readonly string[]): Promise<void>
  /**
   * Prunes the WAL from before the recovery window, except the WAL that makes each recovery point consistent. With `dryRun`, it only
   * reports the amount. If nothing can be pruned, the reason is returned, not thrown.
   */
  expireArchive?(retention: WalRetentionRequest): Promise<ArchiveExpiry>
  /** Returns the labels of the base backups that the recovery window needs. */
  findBases?(retention: Pick<WalRetentionRequest, 'window' | 'points'>): Promise<string[]>
  /** Selects the segments of a `holdfast wal push` archive that no recovery point needs. It deletes nothing. */
  planLog?(retention: WalPruneRequest): WalPrunePlan
  /** Decides whether enough was written since the newest recovery point to take another. */
  due?(context: DriverContext, newest: Manifest | undefined): Promise<BackupDueResult>
  /** Prunes the engine's snapshots on the source host, but only those whose content is in a verified recovery point. */
  expireSnapshots?(context: DriverContext, retention: SnapshotRetentionRequest): Promise<SnapshotExpiry>
  /** Ends the current WAL segment and returns its name once the archive has it. */
  switchWal?(): Promise<string>
}

/** The dependencies that a driver receives in addition to the configuration of its source. */
export interface DriverDependencies {
  /** The name of the source. */
  source: string
  /** PostgreSQL only: returns the current connection string. In a failover group, it points to the primary site. */
  connection(): Promise<string>
  /** Resolves a secret reference. Call it only when the value is needed. */
  secret(reference: string): Promise<string>
  /** Opens a `holdfast wal push` archive by name. With `together`, it includes the archive's replicas, which may reach further back. */
  archive?(name: string, options?: { together?: boolean }): Promise<FetchableWalArchive>
  /** The Temporal server and namespace that Holdfast runs on, which a restore must never overwrite. */
  orchestrator: { address: string; namespace: string }
}

export function fromLegacy(old: SourceDriver | Source): Source {
  if (!('capabilities' in old)) return old
  const { inPlace, diff, snapshot, plan, expirePoint } = old
  const restoreOptions = [...(old.capabilities.restoreOptions ?? [])]
  const requireOptions = (options: DriverRestoreOptions) => {
    const unknown = Object.keys(options).find((key) => key !== 'tables' && !(restoreOptions as string[]).includes(key))
    if (unknown)
      throw errors.inputInvalid(`Cannot restore with "${unknown}": its driver ${old.kind} does not have this option`, { object: unknown })
  }
  return {
    kind: old.kind,
    isIncremental: old.capabilities.incremental,
    sharesObjects: old.capabilities.sharesObjects ?? false,
    restoreOptions,
    partsHint: undefined,
    requireOptions,
    preflight: old.preflight,
    mark: async (context, label) => old.mark?.(context, label),
    backup: old.backup,
    restore: (context, manifest, artifacts, { options, ...rest }) =>
      old.restore(context, manifest, artifacts, { ...rest, choice: options }),
    verify: old.verify,
    destroy: old.destroy,
    inPlaceHint: old.inPlaceHint,
    inPlace: inPlace && {
      fingerprint: (_, options) => inPlace.fingerprint(options),
      async check({ context, manifest, artifacts, options = {} }, confirm) {
        requireOptions(options)
        await inPlace.check(manifest, confirm, options, { context, source: artifacts })
      },
      diff: diff && (({ context, manifest, artifacts, options = {} }) => diff(manifest, options, { context, source: artifacts })),
      async stage({ context, manifest, artifacts, dir, options = {} }) {
        const { stagedId, ...rest } = await inPlace.stage(context, manifest, artifacts, { dir, choice: options })
        return { ...rest, staged: stagedId }
      },
      commit: ({ context, manifest, artifacts, dir, options = {} }, confirm, staged) =>
        inPlace.commit(manifest, confirm, staged as string | undefined, {
          context,
          source: artifacts,
          dir,
          choice: options,
          requireCurrent: context.requireCurrent,
        }),
      rollback: ({ manifest, dir, options = {} }) => inPlace.rollback(manifest, { dir, choice: options }),
      postChecks: [...(inPlace.postChecks ?? [])],
      restoresProjections: (options) => inPlace.restoresProjections?.(options) ?? false,
    },
    snapshots: snapshot && {
      create: snapshot,
      remove: async (context, id) => old.removeSnapshot?.(context, id),
      isDue: old.due,
      prune: old.expireSnapshots,
    },
    pointInTime: plan && {
      plan,
      window: old.window,
      switchWal: old.switchWal,
      findBases: old.findBases,
      planWalPruning: old.planLog,
      pruneWal: old.expireArchive,
    },
    externalRepository: expirePoint && {
      check: async (_, manifest) => (await old.listReference?.(manifest)) ?? [],
      verify: async (context, manifest) => (await old.verifyRepository?.(context, manifest)) ?? { ok: false, problems: [] },
      delete: (_, label) => expirePoint(label),
      dependents: async (_, label) => (await old.dependentsOf?.(label)) ?? [],
      discard: async (context, id, published) => old.discardBackup?.(context, id, published),
    },
    importer: old.importer,
  }
}
