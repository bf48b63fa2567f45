/** Restores a physical backup to an isolated instance and replays WAL up to the target. */
import { chmod, copyFile, rename, stat, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { omissionLines, omittedNames } from '../../core/points/omissions.ts'
import { describeSkippedChecks } from '../../core/points/verification-failures.ts'
import { probeClusterExtensions } from '../../postgres/verify/extension-checks.ts'
import { choosePitrBase, describeTarget, parseRecoveryTarget, toWalTarget } from '../../core/wal/pitr-plan.ts'
import type { Manifest, Omission } from '../../core/records/schemas.ts'
import { newestSegment, parseLsn, timelineAt, type WalArchiveListing } from '../../core/wal/lsns.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { formatConnection, withClient } from '../../postgres/connection/client.ts'
import {
  giveToPostgres,
  giveToScratchUser,
  giveTreeToPostgres,
  makePostgresFolder,
  makeScratchFolder,
  scratchSocketDir,
  startInstance,
  stopInstance,
} from '../../postgres/instance/isolated-instance.ts'
import { listCollationWarnings } from '../../postgres/backup/collations-and-extensions.ts'
import { findBinDir, parseMajorVersion, readProgramVersion } from '../../postgres/programs.ts'
import { configureScratchInstance, preloadLaterLibraries } from '../../postgres/instance/scratch-settings.ts'
import { listPhysicalOmissions } from '../../postgres/backup/table-selection.ts'
import { SCRATCH_USER } from '../../util/process/launch.ts'
import type { ReplayStopTarget, RestoredInstance, RestoreJob, RestoreOutput } from '../../driver-kit/job.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { installWalRequestScript, serveWal, walRequestCommand, walRequestDir } from './basebackup/serve-wal.ts'
import { describeBranch, getLastReplayedSegment, isBranchAt, readBranchPoint } from './branch-point.ts'
import { downloadBundledWal, hasBundledWal, preferBundledWal } from './bundled-wal.ts'
import type { PhysicalSourceConfig } from './config.ts'
import type { ClusterPart, InstanceDirs, PhysicalEngine, RestorableBackup, WalArchive } from './engine.ts'
import { CONFIGURATION } from './external-configuration.ts'
import { provideForkSegments } from './fork-segments.ts'
import { installGuard, listGuardPaths } from './install-wal-guard.ts'
import { addLastIntactMoment, findIntactTimeStop, type WalAfterBackup } from './intact-wal.ts'
import { listInvalidDatabaseWarnings } from './invalid-databases.ts'
import { pitrBaseFromManifest } from './pitr-bases.ts'
import {
  getRequiredSettings,
  getTablespaceSettings,
  RESTORED_INSTANCE_SETTINGS,
  type RecoveryStop,
  readControlData,
  recoverySettings,
  type TargetTimeline,
  writeAutoConf,
} from './recovery-settings.ts'
import {
  awaitReplayStop,
  followLog,
  promoteRestoredInstance,
  REPLAY_TIMEOUT_MS,
  type ReplayStopPosition,
  replayFailure,
} from './replay.ts'
import { planAcrossFork } from './fork-commits.ts'
import { findTimeStop } from './time-target.ts'
import { getNoEventTriggersSettings, handOverEventTriggers } from '../../postgres/instance/login-triggers.ts'

type PhysicalRestoreJob = RestoreJob<PhysicalSourceConfig> & {
  /** If true, a target may lie just before damaged WAL. Not for a live server, which reads the archive again. */
  canEndAtDamage?: boolean
}

/**
 * Maximum number of times that an instance is restarted with higher limits during WAL replay. The source may have
 * raised limits such as `max_connections` several times between the backup and the target.
 */
const MAX_SETTING_RESTARTS = 5
/** Additional disk space to require for the WAL segments that are fetched during replay. */
const WAL_HEADROOM_BYTES = 256 * 1024 * 1024
/** Path of the original postgresql.auto.conf from the backup, relative to the instance directory. */
export const RESTORED_SETTINGS = join('engine', 'postgresql.auto.conf')
/**
 * Name of the file that records where WAL replay stopped. A verification needs this file if the instance has since been
 * promoted or restarted.
 */
export const STOP_FILE = 'holdfast-stop.json'

/**
 * Restores a recovery point to a new instance. Without a target, replay stops at the restore point of the backup.
 * Unless `job.promote` is true, the instance remains paused and read-only.
 *
 * @throws VERSION_UNFIT if the programs have another major version than the backup.
 * @throws SPACE_SHORT if the disk is too small.
 * @throws TARGET_OUT_OF_RANGE if this backup cannot reach the target.
 * @throws TARGET_NOT_REACHED if replay stops at another position than the target.
 * @throws INTEGRITY if the backup differs from its manifest or replay fails. After damaged WAL, `details.lastIntactAt`
 *   is the last time that can be restored.
 */
export async function restore(engine: PhysicalEngine, job: PhysicalRestoreJob): Promise<RestoreOutput> {
  const stopAt = job.stopAt ?? toWalTarget(job.options)
  if (stopAt) parseRecoveryTarget(stopAt)
  const { target, stoppedAt, stoppedEarly, stopWarnings, setup } = await restoreAndReplay(
    { ...job, stopAt, canEndAtDamage: true },
    await engine.openBackup(job, stopAt !== undefined),
  )
  const warnings = [
    ...stopWarnings,
    ...toWarnings('settings', ...setup.warnings),
    ...(await listRestoreWarnings(target.connection)),
    ...(await handOverEventTriggers(target.connection)),
  ]
  // Asks the instance and not the manifest, because the replay may have created further tables.
  const omissions = await listPhysicalOmissions(target.connection, job.signal)
  const unprobed = await probeClusterExtensions(target.connection, { signal: job.signal, skipsProbes: true })
  const notes = [
    ...describeEmptyTables(omissions),
    ...omissionLines(job.manifest.omissions?.filter(({ id }) => id === CONFIGURATION)),
    ...describeSkippedChecks(unprobed),
    ...(engine.describeRestore?.(job.manifest) ?? []),
    ...setup.notes,
  ]
  return {
    target,
    stoppedAt,
    stoppedEarly,
    bytes: job.manifest.sizeBytes,
    notes: notes.length > 0 ? notes : undefined,
    warnings: warnings.length > 0 ? warnings : undefined,
  }
}

/** Returns the warnings about a restored cluster: changed collations and invalid databases. */
export const listRestoreWarnings = (connection: string): Promise<Warning[]> =>
  withClient(connection, {}, async (client) => [
    ...toWarnings('restored-differently', ...(await listCollationWarnings(client))),
    ...(await listInvalidDatabaseWarnings(client)),
  ])

/** Returns a note that names the unlogged tables among the omissions of a physical backup. Empty if there are none. */
export const describeEmptyTables = (omissions: readonly Omission[] = []): string[] =>
  omissions
    .filter(({ id }) => id === 'unlogged-rows')
    .map((omission) => `unlogged tables are empty after a physical restore: ${omittedNames(omission)}`)

/**
 * Returns the directory of the PostgreSQL programs for a restored instance.
 * @throws VERSION_UNFIT if no programs of the backup's major version are installed, or if `binDir` has another major
 *   version.
 */
export async function resolveServerBinDir({
  config,
  manifest,
}: {
  config: { binDir?: string }
  manifest: Manifest
}): Promise<string> {
  const { binDir } = config
  const version = manifest.versions['postgresql']
  if (binDir === undefined) return findBinDir({ version, server: true })
  if (version === undefined) return binDir
  const [needed, found] = [version, await readProgramVersion(join(binDir, 'postgres'))].map(parseMajorVersion)
  if (needed === found) return binDir
  const message = `Cannot restore ${manifest.id}: it is a backup of PostgreSQL ${needed}, and binDir ${binDir} has PostgreSQL ${found}`
  const next = `set binDir of the source to the programs of PostgreSQL ${needed}, or remove it so that Holdfast selects them`
  throw errors.versionUnfit(message, { object: binDir, next })
}

/**
 * Creates the work directory of a restore inside `dir`, and returns the paths of the work and data directories. The
 * backup engine creates the data directory later.
 */
export async function createInstanceDirs(dir: string, osUser?: string): Promise<InstanceDirs> {
  const workDir = join(dir, 'engine')
  for (const folder of [workDir, join(workDir, 'tablespaces')]) await makePostgresFolder(folder, osUser)
  return { dataDir: join(dir, 'data'), workDir }
}

/**
 * Returns the paths that the sandbox of the instance in `dir` needs. The scripts are read-only, because a live server
 * may run them later.
 */
export function listInstanceMounts(dir: string) {
  const workDir = join(dir, 'engine')
  return { readable: listGuardPaths(workDir), writable: [join(workDir, 'tablespaces'), walRequestDir(workDir)] }
}

/**
 * Makes `SCRATCH_USER` the owner of a restored cluster, and returns a function that fetches a WAL file for it. The
 * engine still runs as `osUser`, so it downloads to a separate directory. pgBackRest selects the archive by the control
 * files in that directory.
 */
async function isolateCluster({ dataDir, workDir }: InstanceDirs, archive: WalArchive, osUser: string | undefined) {
  const dir = dirname(dataDir)
  const downloads = join(dir, 'downloads')
  await makePostgresFolder(join(downloads, 'global'), osUser)
  for (const name of ['global/pg_control', 'backup_label']) await copyFile(join(dataDir, name), join(downloads, name))
  await giveTreeToPostgres(downloads, osUser)
  await installWalRequestScript(workDir, osUser)
  // The directory keeps the group of `osUser`.
  await chmod(dir, 0o710)
  await giveToPostgres(dir, SCRATCH_USER)
  for (const folder of [dataDir, workDir]) await giveToScratchUser(folder)
  return async (wal: string, to: string): Promise<boolean> => {
    const isFound = await archive.archiveGet(wal, join(downloads, wal), { dataDir: downloads, workDir: downloads })
    if (isFound) await rename(join(downloads, wal), to)
    return isFound
  }
}

/**
 * Restores a physical backup into `job.dir`, starts PostgreSQL on it and replays the WAL. Returns the instance and the
 * position where replay stopped, plus the directories and recovery settings that are needed to replace the live cluster
 * with this copy. Event triggers are off in the instance.
 */
export async function restoreAndReplay(job: PhysicalRestoreJob, backup: RestorableBackup, part?: ClusterPart) {
  const { dir, manifest, stopAt } = job
  const { osUser } = job.config
  const binDir = await resolveServerBinDir(job)
  await requireSpace(dir, part?.bytes ?? manifest.sizeBytes)
  await makeScratchFolder(dir, osUser)
  const dirs = await createInstanceDirs(dir, osUser)
  const listing = await backup.archive.archive(manifest.consistency.systemId)
  const reader = { openArchive: () => backup.archive, osUser }
  const plan = await planAcrossFork(reader, stopAt, (to) => planReplay(listing, manifest, to))
  const walDir = join(dirs.workDir, 'wal')
  const bundledWalDir = plan.needsBundledWal || stopAt?.time ? walDir : undefined
  if (plan.needsBundledWal) await downloadBundledWal(job, walDir)
  await backup.restoreFiles(dirs, job, part)
  const base = pitrBaseFromManifest(manifest)
  const stored = { ...job, archive: backup.archive, listing, timeline: plan.timeline, base, walDir, binDir, osUser }
  const explainFailure = async (error: unknown): Promise<never> => {
    const hasMoment = job.canEndAtDamage && (stopAt?.time || stopAt?.endOfLog)
    throw hasMoment ? await addLastIntactMoment(error, stored, stopAt) : error
  }
  const { timeStop, wal } = await prepareWal(job, stored, dirs).catch(explainFailure)
  // Damage may have removed the WAL that makes the backup consistent.
  if (wal !== stored && !plan.needsBundledWal && !wal.listing.segments.some(({ wal }) => wal === base.walStop))
    await downloadBundledWal(job, walDir)
  await copyFile(join(dirs.dataDir, 'postgresql.auto.conf'), join(dir, RESTORED_SETTINGS))
  const guard = await installGuard(dirs, osUser)
  const limits = getRequiredSettings(await readControlData(dirs.dataDir, binDir, osUser))
  const archiveGet = await isolateCluster(dirs, wal.archive, osUser)
  const setup = await configureScratchInstance(job, { dataDir: dirs.dataDir, binDir, database: backup.database })

  const { role, database } = backup
  const connection = formatConnection({
    host: scratchSocketDir(dir),
    port: '5432',
    user: role,
    dbname: database,
    sslmode: 'disable',
  })
  const recovery = { stop: timeStop ?? plan.stop, timeline: toTargetTimeline(plan.timeline, listing) }
  const settings = {
    ...limits,
    ...(await getNoEventTriggersSettings(dirs.dataDir)),
    restore_command: guard(preferBundledWal(walRequestCommand(dirs.workDir), bundledWalDir)),
    ...recoverySettings(recovery.stop, recovery.timeline),
    ...getTablespaceSettings(manifest.versions['postgresql']),
  }
  // PostgreSQL reads ahead, and so may ask for the damaged segment before which it is to stop.
  const listed = new Set(wal.listing.segments.map((segment) => segment.wal))
  const isBeyondEnd = (name: string) =>
    (stopAt?.acceptsEarlierEnd || timeStop?.isInclusive) && !name.endsWith('.history') && !listed.has(name)
  const served = {
    archive: async () => listing,
    archiveGet: async (name: string, to: string) => !isBeyondEnd(name) && archiveGet(name, to),
    osUser: SCRATCH_USER,
  }
  const stoppedAt = await serveWal(served, dirs.workDir, job.signal, async (signal) => {
    const instance = { dataDir: dirs.dataDir, binDir, connection, database }
    const stopped = await replay({ ...job, signal }, instance, settings)
    if (stopAt) requireTargetReached(stopped, stopAt, newestSegment(listing, plan.timeline))
    if (stopAt && (await preloadLaterLibraries(job, instance, setup)))
      await restart({ ...job, signal }, instance, settings, stopped)
    const timeline = timelineAt(stopped.lsn, plan.timeline, listing.histories)
    const position = { ...stopped, time: timeStop?.time ?? stopped.time, timeline }
    await writeFile(join(dir, STOP_FILE), JSON.stringify(position))
    if (job.promote && stopped.paused) {
      await promoteRestoredInstance(connection, signal)
      const branch = await readBranchPoint(dirs.dataDir, binDir, SCRATCH_USER)
      if (!isBranchAt(branch, position))
        throw errors.targetNotReached(
          `The restored instance was promoted at another position than ${position.lsn}: ${describeBranch(branch)}`,
          {
            object: dirs.dataDir,
            details: { branch },
            next: 'start the restore again, and do not connect to the instance before it has finished',
          },
        )
    }
    return position
  }).catch(explainFailure)

  const target: RestoredInstance = { kind: stopAt ? 'new-instance' : 'scratch', dir, connection, database }
  return {
    target,
    stoppedAt,
    stoppedEarly: timeStop?.stoppedEarly,
    stopWarnings: timeStop?.warning ? [timeStop.warning] : [],
    dirs,
    recovery,
    bundledWalDir,
    guard,
    setup,
    binDir,
    listing,
    archiveGet: served.archiveGet,
  }
}

/** Finds the position of a target time, and provides the segments at a fork. Returns the WAL that the replay may read. */
async function prepareWal({ stopAt, canEndAtDamage }: PhysicalRestoreJob, stored: WalAfterBackup, dirs: InstanceDirs) {
  const withFetch = (wal: WalAfterBackup) => ({
    ...wal,
    fetch: (name: string, to: string) => wal.archive.archiveGet(name, to, dirs),
  })
  const { result: timeStop, wal } =
    stopAt?.time && canEndAtDamage
      ? await findIntactTimeStop(stored, dirs, stopAt)
      : { result: stopAt?.time ? await findTimeStop(withFetch(stored), stopAt) : undefined, wal: stored }
  await provideForkSegments(withFetch(wal), dirs.dataDir)
  return { timeStop, wal }
}

/**
 * Returns the value for `recovery_target_timeline`: the timeline number, or `current` if the archive lacks the
 * timeline's history file. The file is missing if the server was promoted before archiving began. Replay then remains
 * on the timeline of the backup.
 */
export const toTargetTimeline = (timeline: number, { histories }: WalArchiveListing): TargetTimeline =>
  timeline === 1 || histories[timeline] ? timeline : 'current'

/**
 * Decides where WAL replay stops: at `to` if given, and otherwise at the named restore point that the backup created
 * when it finished. If the WAL up to that restore point is no longer available, replay stops as soon as the data is
 * consistent.
 */
export function planReplay(
  listing: WalArchiveListing,
  manifest: Manifest,
  to: ReplayStopTarget | undefined,
): { stop: RecoveryStop; timeline: number; needsBundledWal?: boolean } {
  const { systemId, restorePoint, lsn } = manifest.consistency
  const base = pitrBaseFromManifest(manifest)
  if (to?.acceptsEarlierEnd && to.timeline !== undefined) return { stop: to, timeline: to.timeline }
  if (to) return { stop: to, timeline: choosePitrBase([base], to, listing, { systemId }).timeline }
  const { timeline } = base
  // A backup that is stored in the recovery point bundles all its WAL, so gaps in the archive do not affect it.
  const isSelfContained = !manifest.reference
  if (restorePoint && lsn) {
    const { segments, segmentBytes } = listing
    const lastSegment = getLastReplayedSegment({ timeline, lsn }, segmentBytes)
    const needsBundledWal = isSelfContained || !segments.some(({ wal }) => wal === lastSegment)
    if (!needsBundledWal || hasBundledWal(manifest)) return { stop: { name: restorePoint }, timeline, needsBundledWal }
  }
  return { stop: { immediate: true }, timeline, needsBundledWal: isSelfContained }
}

/**
 * Starts the instance and waits until WAL replay stops. If the WAL shows that the source raised a limit such as
 * `max_connections`, restarts the instance with the higher value.
 */
async function replay(
  job: PhysicalRestoreJob,
  { dataDir, binDir, connection }: { dataDir: string; binDir: string; connection: string },
  recovery: Record<string, string>,
): Promise<ReplayStopPosition> {
  const mounts = listInstanceMounts(job.dir)
  const logFile = `${dataDir}.log`
  const raised: Record<string, string> = {}
  for (let restarts = 0; restarts <= MAX_SETTING_RESTARTS; restarts++) {
    await writeAutoConf(dataDir, { ...RESTORED_INSTANCE_SETTINGS, ...recovery, ...raised }, SCRATCH_USER)
    const readLog = followLog(logFile, (await stat(logFile).catch(ifMissing(undefined)))?.size ?? 0)
    const outcome = await startInstance({
      dataDir,
      binDir,
      mounts,
      logFile,
      timeoutMs: REPLAY_TIMEOUT_MS,
      signal: job.signal,
    }).then(
      () => awaitReplayStop({ dataDir, connection, readLog, isUnbounded: job.stopAt?.endOfLog === true }, job),
      async (error: unknown) => {
        const log = await readLog()
        if (Object.keys(log.raised).length > 0) return { raised: log.raised }
        throw hasErrorCode(error, 'PROCESS_FAILED') ? replayFailure(log, dataDir, error) : error
      },
    )
    if (!('raised' in outcome)) return outcome
    Object.assign(raised, outcome.raised)
    await stopInstance({ dataDir })
  }
  throw errors.sourceUnfit(
    `the source raised limits such as max_connections more than ${MAX_SETTING_RESTARTS} times before the target`,
    {
      object: dataDir,
      details: raised,
      next: 'start from a later recovery point',
    },
  )
}

/**
 * Starts an instance again after its replay has ended at `stopped`. A paused instance repeats the replay since its last
 * restartpoint.
 *
 * @throws TARGET_NOT_REACHED if that replay ends at another position.
 */
async function restart(
  job: PhysicalRestoreJob,
  instance: { dataDir: string; binDir: string; connection: string },
  recovery: Record<string, string>,
  stopped: ReplayStopPosition,
): Promise<void> {
  if (!stopped.paused) return startInstance({ ...instance, mounts: listInstanceMounts(job.dir), signal: job.signal })
  const { lsn } = await replay(job, instance, recovery)
  if (lsn !== stopped.lsn)
    throw errors.targetNotReached(`After a restart, the replay stopped at ${lsn} instead of ${stopped.lsn}`, {
      object: instance.dataDir,
      next: 'start the restore again',
    })
}

/**
 * Throws TARGET_NOT_REACHED if replay went past the target. For the target `latest`, also throws if replay ended before
 * the newest archived segment.
 */
function requireTargetReached(stopped: ReplayStopPosition, to: ReplayStopTarget, newest: string | undefined): void {
  const isPast =
    (to.time !== undefined && stopped.time !== undefined && Date.parse(stopped.time) > Date.parse(to.time)) ||
    (to.lsn !== undefined && parseLsn(stopped.lsn) > parseLsn(to.lsn)) ||
    (to.xid !== undefined &&
      stopped.paused &&
      stopped.xid !== undefined &&
      stopped.xid !== String(BigInt(to.xid) & 0xffff_ffffn))
  if (isPast)
    throw errors.targetNotReached(
      `replay went past ${describeTarget(to)}: it stopped ${stopped.reason}, at ${stopped.lsn}`,
      {
        object: describeTarget(to),
        details: { stopped },
      },
    )
  // PostgreSQL treats a network failure of `restore_command` as the end of the archive.
  const lastReplayed = /[0-9A-F]{24}/.exec(stopped.reason)?.[0] ?? ''
  if (to.endOfLog && newest && lastReplayed < newest)
    throw errors.targetNotReached(`replay ended ${stopped.reason}, before the end of the archive: ${newest}`, {
      object: newest,
      retryable: true,
      details: { stopped },
    })
}

/**
 * Throws SPACE_SHORT unless `dir` has room for `bytes` plus 5% and 256 MiB of WAL. The error suggests freeing space, or
 * the action in `alternative`.
 */
export const requireSpace = (dir: string, bytes: number, alternative = 'choose another scratchDir'): Promise<void> =>
  requireFreeSpace(
    dir,
    Math.ceil(bytes * 1.05) + WAL_HEADROOM_BYTES,
    'restore the cluster',
    `free space there, or ${alternative}`,
  )
