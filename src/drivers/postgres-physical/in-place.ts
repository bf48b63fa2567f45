/**
 * Restores a cluster in place, or onto a host that has no cluster yet.
 *
 * The backup is staged next to the data directory, verified, and started once with the site's configuration. Then it is
 * swapped in. The final WAL replay and promotion happen on the live server, which has archiving enabled, so all WAL of
 * the new timeline is archived.
 */
import { readdir, rm } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { parseLsn } from '../../core/wal/lsns.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { type Client, queryValue, withClient } from '../../postgres/connection/client.ts'
import { identifyServer, isServerIn } from '../../postgres/server/server-identity.ts'
import { editConfigFile, reloadConfigFiles } from '../../postgres/server/config-files.ts'
import { readServerState } from '../../postgres/server/server-state.ts'
import { estimateLoss } from '../../postgres/restore/estimate-loss.ts'
import { giveToPostgres, giveTreeToPostgres, stopInstance } from '../../postgres/instance/isolated-instance.ts'
import { readLastReplayedCommit } from '../../postgres/replication/last-replayed-commit.ts'
import { parseMajorVersion, readDataDirVersion } from '../../postgres/programs.ts'
import { addLiftLines } from '../../postgres/replication/standby-names.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import type { ConfirmedJob, InPlace, InPlaceCommitResult, LiveTarget } from '../../driver-kit/driver.ts'
import type { Job, RestoredInstance, RestoreJob } from '../../driver-kit/job.ts'
import { requireChecksPassed } from '../../driver-kit/checks.ts'
import {
  openSwapJournal,
  requireNoMountPoint,
  removeEmptyWorkDir,
  requireStoppable,
  rollBackSwap,
  type StagedDirectory,
  stageDirectory,
  swapDirectory,
} from '../../driver-kit/directory-swap.ts'
import { requireNoOwnStorage } from '../../driver-kit/own-storage.ts'
import { unlinkShortPath } from '../../driver-kit/scratch-dir.ts'
import { switchWalAndAwaitArchive } from './archiver-health.ts'
import { openPresentArchive, requireContinuableArchive } from './as-of.ts'
import {
  type BranchPoint,
  describeBranch,
  getLastReplayedSegment,
  isBranchAt,
  readBranchPoint,
} from './branch-point.ts'
import type { PhysicalSourceConfig } from './config.ts'
import { type PhysicalEngine, type WalArchive, withWalReplicas } from './engine.ts'
import {
  addPgCtlService,
  findLiveBinDir,
  getLiveCluster,
  inspectLiveCluster,
  requireWritableAsOwner,
  readClusterFingerprint,
  type ServerStartResult,
  startServer,
  toSwapTarget,
} from './live-cluster.ts'
import {
  addSubscriptionHold,
  buildStrictRestoreCommand,
  configureStagedCluster,
  type InPlaceRecoveryTarget,
  planInPlaceRecovery,
  removeRecoverySettings,
} from './in-place-recovery.ts'
import { installWalExchange, LIVE_RESTORE_COMMAND, createLiveWalServer, removeWalExchange } from './live-wal.ts'
import { requireReplaceableServer } from './replaceable-server.ts'
import { describeEmptyTables, listRestoreWarnings, requireSpace, restoreAndReplay } from './restore.ts'
import {
  describeSiteFiles,
  hasCluster,
  keepSiteFiles,
  MOUNT_WORK_DIR,
  removeHoldingDirs,
  requireReplaceableLinks,
  stageLinks,
} from './site-layout.ts'
import {
  describeHeldSubscriptions,
  disableSubscriptions,
  inspectSubscriptions,
  listSubscriptions,
} from './subscriptions.ts'
import { diagnoseStart, requireStartable } from './trial-start.ts'
import { verify } from './verify.ts'
import { listLostHosts, listMemberSlots } from '../../postgres/patroni/api.ts'
import { describeSkippedChecks } from '../../core/points/verification-failures.ts'

type InPlaceJob = RestoreJob<PhysicalSourceConfig>

/**
 * A restored data directory that is ready to replace the live data directory. `target` is the point at which WAL replay
 * stops. The files needed to finish the replay are in the parent of the restored directory.
 */
interface StagedCluster extends StagedDirectory {
  target: InPlaceRecoveryTarget
  /**
   * Where replay stopped during staging. Unless `target.liveRecovery` is set, the new timeline must begin exactly
   * there.
   */
  stoppedAt: BranchPoint
  /** True if the cluster starts without logical replication workers, because it may have enabled subscriptions. */
  holdsSubscriptions: boolean
  /** True if the service is known to run its server in the worker's namespaces. */
  isServerLocal: boolean
  /** Notes on the site's files and links, for the result of the commit. */
  notes: string[]
}

/** Creates the steps of a restore in place for the given backup engine (pgBackRest or pg_basebackup). */
export const createInPlace = (engine: PhysicalEngine): InPlace<PhysicalSourceConfig, StagedCluster> => ({
  restoreOptions: ['time', 'endOfLog'],
  identify,
  check: async (job) => check(engine, await addPgCtlService(job)),
  diff: estimateLoss,
  stage: async (job) => stage(engine, await addPgCtlService(job)),
  commit: async (job, staged) => commit(engine, await addPgCtlService(job), staged),
  rollback: async (job) =>
    rollBackSwap(toSwapTarget(await inspectLiveCluster(await addPgCtlService(job)), job.manifest.id)),
})

async function identify(job: Job<PhysicalSourceConfig>): Promise<LiveTarget> {
  const cluster = await inspectLiveCluster(job)
  const fingerprint = await readClusterFingerprint(cluster)
  if (fingerprint.endsWith(':absent'))
    return { fingerprint, name: 'the empty location of the cluster', condition: 'this is the restore destination' }
  const routineEffects = ['it loses all writes after the recovery target']
  const { patroniNodes = [] } = cluster
  const lost = await listLostHosts(patroniNodes)
  const replicas = patroniNodes.map(({ host }) => host).filter((host) => host !== cluster.host && !lost.includes(host))
  if (replicas.length > 0)
    routineEffects.push(`Patroni is paused, and ${replicas.join(' and ')} must copy all data again before it resumes`)
  const effects = await describeReplicationEffects(cluster.dataDir, job)
  effects.push(
    ...lost.map((host) => `${host} is down and keeps the old data, so empty its data directory before it returns`),
  )
  return {
    fingerprint,
    name: `the cluster in ${cluster.dataDir}`,
    condition: 'this is the cluster to replace',
    routineEffects,
    effects,
  }
}

async function check(engine: PhysicalEngine, job: Omit<InPlaceJob, 'dir'>): Promise<string[]> {
  const { manifest } = job
  const cluster = await inspectLiveCluster(job)
  const { dataDir } = cluster
  await requireWritableAsOwner(cluster)
  // This rejects a directory that cannot be replaced, before the checks below misread it.
  await readClusterFingerprint(cluster)
  await requireReplaceableServer(cluster)
  // A Patroni node has this file until it is elected, and `requireReplaceableServer` has found no other leader.
  if (!cluster.patroniNodes && (await pathExists(join(dataDir, 'standby.signal'))))
    throw errors.sourceUnfit(`Cannot restore ${dataDir} in place: it is a standby, and follows its primary`, {
      object: dataDir,
      next: 'restore the primary in place, then rebuild this standby',
    })
  await requireNoMountPoint(dataDir, { mayBeMountPoint: true })
  await requireNoOwnStorage(job.ownStorage, dataDir, MOUNT_WORK_DIR)
  await requireReplaceableLinks(dataDir)
  await requireSameMajorVersion(dataDir, manifest)
  await requireSpace(
    cluster.mountPoint ? dataDir : dirname(dataDir),
    manifest.sizeBytes,
    'move the data directory to a larger disk',
  )
  await requireStoppable(toSwapTarget(cluster, manifest.id))
  // External tablespaces cannot be restored, because their directories still hold the files of the live cluster.
  const [tablespace] = (await engine.listTablespaces?.(job, manifest)) ?? []
  if (tablespace !== undefined)
    throw errors.sourceUnfit('Cannot restore in place: the cluster has tablespaces outside its data directory', {
      object: `tablespace ${basename(tablespace)}`,
      next: 'restore to a new instance, or stop the server and restore by hand with pgbackrest restore --tablespace-map-all',
    })
  await requireContinuableArchive(engine, job)
  await planInPlaceRecovery(engine.openArchive(withWalReplicas(job), job.manifest.consistency.systemId), job)

  if ((await readServerState(dataDir)) !== 'hidden' || (await identifyServer(cluster.connection, dataDir))) return []
  return [
    `${dataDir}/postmaster.pid belongs to a server that the worker can neither see nor reach. If that server was killed, remove the file, or the restore fails after staging`,
  ]
}

/**
 * Throws VERSION_UNFIT if the backup is from another major version than the live data directory. After an upgrade, the
 * configured start command runs binaries that cannot read the old files.
 */
async function requireSameMajorVersion(dataDir: string, { source, id, versions }: Manifest): Promise<void> {
  const [live, backup] = [await readDataDirVersion(dataDir), versions['postgresql']].map(
    (version) => version && parseMajorVersion(version),
  )
  if (live === undefined || backup === undefined || live === backup) return
  const message = `Cannot restore ${id} in place: it is a backup of PostgreSQL ${backup}, and ${dataDir} has PostgreSQL ${live}`
  const next = `restore to a new instance, and copy back the data that you need: holdfast restore ${source} ${id}`
  throw errors.versionUnfit(message, { object: dataDir, next })
}

async function stage(engine: PhysicalEngine, job: InPlaceJob) {
  const cluster = await inspectLiveCluster(job)
  const { osUser } = cluster
  const { warnings, earlyEnd, ...staged } = await stageDirectory(
    toSwapTarget(cluster, job.manifest.id),
    job,
    async (dir) => {
      const target = await planInPlaceRecovery(
        engine.openArchive(withWalReplicas(job), job.manifest.consistency.systemId),
        job,
      )
      // The server reads all of its directory after a crash. A new volume belongs to root.
      if (cluster.mountPoint) for (const path of [cluster.dataDir, dirname(dir)]) await giveToPostgres(path, osUser)
      const backup = await engine.openBackup(job, true)
      const restored = await restoreAndReplay({ ...job, dir, stopAt: target.stagingTarget }, backup)
      const { dataDir: path, workDir } = restored.dirs
      const checkNotes = await requireVerified(job, restored.target)
      const needsHold = await inspectSubscriptions(
        { ...restored.target, dataDir: path },
        target.liveRecovery && job.connection,
      )
      await stopInstance({ dataDir: path })
      await giveTreeToPostgres(dir, osUser)

      // A server that the operator starts later cannot get its WAL from the worker.
      const ownCommand = !cluster.service && backup.restoreCommand?.({ dataDir: cluster.dataDir, workDir })
      const restoreCommand = ownCommand
        ? restored.guard(buildStrictRestoreCommand(ownCommand, restored.bundledWalDir), { mayLackNode: true })
        : LIVE_RESTORE_COMMAND
      await installWalExchange(path, osUser)
      const version = job.manifest.versions['postgresql']
      await configureStagedCluster(dir, { osUser, version }, target.liveRecovery ?? restored.recovery, restoreCommand)
      const fileNotes = await describeSiteFiles(cluster.dataDir, path)
      if (await hasCluster(cluster.dataDir)) await keepSiteFiles(cluster.dataDir, path, osUser, { skipLarge: true })

      const serverState = await readServerState(cluster.dataDir)
      const runTrial = async () => {
        job.onProgress({ phase: 'trial start' })
        const serveWal = createLiveWalServer(job, backup.archive, dir)
        return requireStartable({ cluster, target, signal: job.signal }, dir, {
          serveWal,
          isSiteVisible: serverState !== 'hidden',
        })
      }
      const warnings = job.config.trialStart ? await runTrial() : []
      // The trial leaves its last segments behind. A streamed one may be incomplete, and would hide later commits.
      await removeWalExchange(path)
      await installWalExchange(path, osUser)

      const holdsSubscriptions = await needsHold()
      if (holdsSubscriptions) await addSubscriptionHold(path, osUser)
      const { links, notes } = await stageLinks(cluster.dataDir, path, job.signal)
      const stoppedAt = { lsn: restored.stoppedAt.lsn, timeline: restored.stoppedAt.timeline }
      const isServerLocal = serverState === 'local' || cluster.patroniNodes !== undefined
      return {
        path,
        target,
        stoppedAt,
        links,
        holdsSubscriptions,
        isServerLocal,
        notes: [...checkNotes, ...fileNotes, ...notes],
        warnings: [...restored.stopWarnings, ...toWarnings('not-checked', ...warnings)],
        earlyEnd: restored.stoppedEarly && { dataTime: restored.stoppedAt.time ?? job.manifest.consistency.time },
      }
    },
  )
  return {
    database: cluster.dataDir,
    bytes: job.manifest.sizeBytes,
    staged,
    ...earlyEnd,
    warnings: warnings.length > 0 ? warnings : undefined,
  }
}

/** Checks the staged cluster, and returns a note for each check that was skipped. */
async function requireVerified(job: InPlaceJob, instance: RestoredInstance): Promise<string[]> {
  const { source, id } = job.manifest
  const checks = job.config.verify.checks.map(({ name, sql }) => ({ name: name ?? sql, sql }))
  const results = await verify({ ...job, instance, dir: instance.dir, depth: 'restore', checks }, { isTrusted: true })
  requireChecksPassed(
    job.manifest,
    results,
    `holdfast verify ${source} ${id} --depth full; if that fails, use another recovery point`,
  )
  return describeSkippedChecks(results)
}

async function commit(
  engine: PhysicalEngine,
  job: ConfirmedJob<PhysicalSourceConfig>,
  staged: StagedCluster,
): Promise<InPlaceCommitResult> {
  const cluster = await inspectLiveCluster(job)
  const { dataDir } = cluster
  const stagingDir = dirname(staged.path)
  const { systemId } = job.manifest.consistency
  const archive = engine.openArchive(withWalReplicas(job), systemId)
  const serveWal = createLiveWalServer(job, archive, stagingDir)

  const swap = {
    ...toSwapTarget(cluster, job.manifest.id),
    keepSiteFiles: (path: string) => keepSiteFiles(dataDir, path, cluster.osUser),
  }
  // Staging can take hours, so the archive and the server are checked again before the server is stopped.
  const requireConfirmed = async () => {
    await archive.archive(systemId)
    await job.requireConfirmed()
    await requireReplaceableServer(cluster, { isPaused: true })
  }
  const keptAs = await swapDirectory(swap, staged, { ...job, requireConfirmed })
  // The recovery of the new server can take long, and loses no writes.
  const replacedAt = new Date().toISOString()

  const start = (signal: AbortSignal) => {
    const diagnose = () => diagnoseStart({ cluster, target: staged.target, signal }, keptAs)
    return startServer(cluster, systemId, { ...job, signal }, staged.isServerLocal ? diagnose : undefined)
  }
  const started = cluster.service && (await serveWal(dataDir, start))
  await removeWalExchange(dataDir)
  const recovery =
    started && (await finishRecovery(job, openPresentArchive(engine, job), { ...staged, keptAs }, started))
  const warnings =
    recovery?.warnings ??
    toWarnings(
      'not-checked',
      `start the server on ${dataDir}: it finishes its recovery, and then accepts writes. Holdfast has not seen it reach ${staged.target.description}`,
    )
  const subscriptionNote =
    staged.holdsSubscriptions &&
    (started && 'lsn' in started
      ? await disableSubscriptions(cluster)
      : describeHeldSubscriptions('Holdfast has not connected to the server'))

  await openSwapJournal(dataDir, cluster.mountPoint).remove()
  await removeHoldingDirs(dataDir, stagingDir)
  await unlinkShortPath(stagingDir)
  // If the server was not started, its recovery still needs the staging directory. Delete without checking for
  // Holdfast's marker file, which a killed attempt may already have removed.
  if (started) await rm(stagingDir, { recursive: true, force: true, maxRetries: 5 })
  await removeEmptyWorkDir(swap)

  const keptDirs = [keptAs ?? '', ...(staged.links ?? []).map(({ kept }) => kept)]
  const notes = [
    recovery?.isAtTarget &&
      `the server continues from ${staged.target.description}: ${describeBranch(recovery.branch)}`,
    started && 'lsn' in started && `the server accepts writes on timeline ${started.timeline}, since ${started.lsn}`,
    keptAs && `the old cluster is kept at ${keptAs}. To delete it: rm -r ${keptDirs.map(quoteShellArg).join(' ')}`,
    ...staged.notes,
    ...(staged.links ?? []).map(
      ({ name, text, kept }) => `${name} still links to ${text}. The files of the old cluster are in ${kept}`,
    ),
    !started &&
      `once the server accepts writes: rm -r ${quoteShellArg(stagingDir)}, and remove the recovery settings from ${dataDir}/postgresql.auto.conf`,
    started && 'unconfirmed' in started && "when the source's connection works again, run: holdfast doctor",
    !cluster.patroniNodes &&
      'replication slots are not backed up, and old standbys cannot follow: create the slots, and clone each standby again that is not reported as streaming',
    ...describeEmptyTables(job.manifest.omissions),
    ...(engine.describeRestore?.(job.manifest) ?? []),
    ...(await describeReplicationEffects(keptAs, job)),
    subscriptionNote,
  ].filter((note) => typeof note === 'string')
  const dataTime = started && 'lsn' in started && job.options.endOfLog && (await readLastReplayedCommit(job.connection))
  return {
    database: dataDir,
    ...(dataTime && { dataTime }),
    replacedAt,
    keptAs,
    notes,
    warnings: warnings.length > 0 ? warnings : undefined,
  }
}

/** A staged cluster after the swap. `keptAs` is the path of the replaced data directory, if there was one. */
type SwappedCluster = StagedCluster & { keptAs: string | undefined }

/**
 * Removes the recovery settings of the started server, and checks the result of its recovery.
 * @throws TARGET_NOT_REACHED if its timeline did not branch off at the target.
 */
async function finishRecovery(
  job: InPlaceJob,
  archive: WalArchive,
  swapped: SwappedCluster,
  started: ServerStartResult,
) {
  const cluster = getLiveCluster(job)
  const { dataDir, osUser } = cluster
  await removeRecoverySettings(dataDir, osUser)
  // A leftover signal file would make the next start another recovery.
  await rm(join(dataDir, 'recovery.signal'), { force: true })
  await reloadSettings(job)

  const branch = await readBranchPoint(dataDir, await findLiveBinDir(cluster), osUser)
  const shortfall = checkBranchPoint(dataDir, swapped, branch)
  const warnings = [...toWarnings('wal-missing', ...shortfall), ...(await checkRecoveredServer(job, archive, started))]
  return { branch, isAtTarget: shortfall.length === 0, warnings }
}

/**
 * Compares the beginning of the new timeline with the target. Returns a warning if replay ended before the archive's
 * last segment, because that segment may hold only a part of a record.
 *
 * @throws TARGET_NOT_REACHED if replay ended at any other position than the target.
 */
function checkBranchPoint(
  dataDir: string,
  { target, stoppedAt, keptAs }: SwappedCluster,
  branch: BranchPoint | undefined,
): string[] {
  const { liveRecovery, lastSegment: last, description } = target
  if (!liveRecovery && isBranchAt(branch, stoppedAt)) return []
  if (liveRecovery && branch && parseLsn(branch.lsn) >= parseLsn(stoppedAt.lsn)) {
    if (!last) return []
    const reached = getLastReplayedSegment(branch, last.segmentBytes)
    if (reached >= last.name && branch.timeline <= last.timeline) return []
    if (branch.timeline === last.timeline)
      return [`replay ended at ${branch.lsn}, before the end of the archive, ${last.name}`]
  }
  const expected = liveRecovery ? description : `${description} (${stoppedAt.lsn} of timeline ${stoppedAt.timeline})`
  const kept = keptAs ? `, and the old cluster is kept at ${keptAs}` : ''
  throw errors.targetNotReached(
    `The server on ${dataDir} did not recover to ${expected}: ${describeBranch(branch)}. It stays in place, because it may have new writes${kept}`,
    {
      object: dataDir,
      details: { branch },
      next: 'keep clients away from the server. Find the program that changed its recovery settings, such as a cluster manager or service.start, and start the restore again',
    },
  )
}

/** Makes a recovered server ready for clients, and returns warnings. */
async function checkRecoveredServer(
  job: InPlaceJob,
  archive: WalArchive,
  started: ServerStartResult,
): Promise<Warning[]> {
  const { dataDir } = getLiveCluster(job)
  // Replay creates new tablespaces inside the data directory. They remain in it unless the replaced cluster had a
  // location for them.
  const tablespaces = (await readdir(join(dataDir, 'pg_tblspc'), { withFileTypes: true }))
    .filter((entry) => entry.isDirectory())
    .map(
      ({ name: oid }): Warning => ({
        id: 'restored-differently',
        message: `the tablespace ${oid}, which was created after the backup, is now inside the data directory, which pgBackRest does not support: create a new tablespace, move the tables there, and drop the old tablespace`,
      }),
    )
  if ('unconfirmed' in started) {
    const warning = `the server on ${dataDir} has finished its recovery, but Holdfast cannot tell whether it accepts writes and archives`
    return [{ id: 'not-checked', message: `${warning}: ${started.unconfirmed}` }, ...tablespaces]
  }
  const lifted = await liftStandbyNames(job)
  const contents = await listRestoreWarnings(job.connection)
  const warnings: Warning[] = []
  // Without a working archiver, the new writes are not recoverable.
  await switchWalAndAwaitArchive(job, archive).catch((error: unknown) => {
    if (job.signal.aborted) throw error
    warnings.push({ id: 'wal-missing', message: `WAL archiving does not work: ${messageOf(error)}` })
  })
  return [...lifted, ...warnings, ...contents, ...tablespaces]
}

/**
 * Lifts `synchronous_standby_names`, because the old standbys cannot follow the restored server and every commit would
 * hang. Returns a warning, except in a failover group, where the rebuild of the standby restores the setting. Patroni
 * manages it by itself, and postgresql.auto.conf would override Patroni for good.
 */
async function liftStandbyNames(job: InPlaceJob): Promise<Warning[]> {
  const { dataDir, osUser } = getLiveCluster(job)
  const names = await queryValue(job.connection, 'show synchronous_standby_names')
  if (names === '' || job.config.patroni) return []
  await editConfigFile(join(dataDir, 'postgresql.auto.conf'), osUser, (text) => addLiftLines(text, names))
  if (!(await reloadSettings(job)))
    return toWarnings(
      'settings',
      'commits wait for the old standbys until the server reads its settings again; run as a superuser: select pg_reload_conf()',
    )
  if (job.config.group !== undefined) return []
  const fix = `when they stream again, run: alter system set synchronous_standby_names = '${names.replaceAll("'", "''")}'; select pg_reload_conf()`
  return toWarnings('settings', `synchronous_standby_names is lifted, so commits do not wait for standbys; ${fix}`)
}

/** Makes the server read its settings again. Returns false if the worker can neither signal it nor ask it to. */
async function reloadSettings(job: InPlaceJob): Promise<boolean> {
  const { dataDir } = getLiveCluster(job)
  if ((await readServerState(dataDir)) !== 'hidden') return reloadConfigFiles(dataDir).then(() => true)
  const reload = async (client: Client) =>
    (await isServerIn(client, dataDir)) && queryValue<boolean>(client, 'select pg_catalog.pg_reload_conf()')
  return withClient(job.connection, {}, reload).catch(() => false)
}

/**
 * Describes the replication slots and subscriptions that a restore in place affects. Slots are read from the files of
 * the replaced cluster, which may be stopped or damaged. Subscriptions can be listed only if the server is running.
 */
async function describeReplicationEffects(
  replaced: string | undefined,
  job: Job<PhysicalSourceConfig>,
): Promise<string[]> {
  const { connection } = job
  const found = replaced === undefined ? [] : await readdir(join(replaced, 'pg_replslot')).catch(() => [])
  const ofMembers = await listMemberSlots(getLiveCluster(job).patroniNodes ?? [])
  const slots = found.filter((slot) => !ofMembers.includes(slot))
  const subscriptions = await listSubscriptions(connection).then(
    (names) => names.length > 0 && `the subscriptions ${names.join(', ')}`,
    () => 'subscriptions, if the cluster has any,',
  )
  return [
    slots.length > 0 &&
      `the replication slots ${slots.sort().join(', ')} are lost, so create them again and resynchronize their consumers`,
    subscriptions &&
      `${subscriptions} stop, and lose the changes after the recovery target, so they must copy their tables again`,
  ].filter((effect) => effect !== false)
}
