/**
 * Restores a cluster in place, or onto a host that has no cluster yet.
 *
 * The backup is staged and verified next to the data directory, and then swapped in. The live server finishes the recovery, so that its new
 * timeline is archived from the start.
 */
import { mkdir, readdir, readFile, stat } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { parseLsn, segmentName, segmentNumberAt } from '../../core/wal.ts'
import { writeDurably } from '../../repository/stores/durable-files.ts'
import { requireConfirmed } from '../kit/confirm.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { InPlaceRestore } from '../legacy.ts'
import type { DriverRestoreOptions, UserDefinedCheck } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import { listCollationWarnings } from '../../postgres/preflight.ts'
import { withClient } from '../../postgres/client.ts'
import { destroyInstance, stopInstance } from '../../postgres/instance.ts'
import { parseMajorVersion, readDataDirVersion } from '../../postgres/programs.ts'
import { switchWalAndAwaitArchive } from './archiver.ts'
import { getPhysicalBackup } from './pitr-plan.ts'
import { type RestoreEngine, withWalDelivery } from './engine.ts'
import {
  buildStrictRestoreCommand,
  configureStagedCluster,
  type InPlaceRecoveryTarget,
  planInPlaceRecovery,
  removeRecoverySettings,
} from './recovery-target.ts'
import { readClusterFingerprint, type LiveCluster, inspectDataDirectory, requireStopped } from './data-directory.ts'
import { reloadConfiguration, type ServerStartResult, type WritablePosition } from './service.ts'
import { getStagingDir, cleanUpSwap, swapDataDirectory, type DirectorySwapResult, rollBackSwap } from './directory-swap.ts'
import { type PhysicalRestoreSetup, requireSpace, restoreAndReplay, toRestoreTarget } from './restore.ts'
import { verifyPhysical } from './verify.ts'

export interface PhysicalInPlaceSetup {
  place: LiveCluster
  /** The engine as configured on this host. */
  engine: Pick<RestoreEngine, 'archive' | 'hasWal' | 'tablespaces' | 'serveWal'>
  restoring(manifest: Manifest, source: ArtifactSource): Promise<PhysicalRestoreSetup>
  checks: readonly UserDefinedCheck[]
}

/** File in the staging directory that stores the `InPlaceRecoveryTarget`. */
const RECOVERY_TARGET_FILE = 'holdfast-ending.json'
const NO_PROGRESS_CONTEXT: DriverContext = { signal: new AbortController().signal, onProgress: () => {} }

/** Creates the check, stage, commit and rollback steps of a restore in place, for both physical drivers. */
export function createInPlaceRestore(setup: PhysicalInPlaceSetup): InPlaceRestore {
  return {
    fingerprint: () => readClusterFingerprint(setup.place),
    async check(manifest, confirm, choice) {
      const cluster = setup.place
      const { standby } = await inspectDataDirectory(cluster)
      if (standby)
        throw errors.sourceUnfit(`Cannot restore ${cluster.dataDir} in place: it is a standby, and copies its primary`, {
          object: cluster.dataDir,
          next: 'restore the primary in place, then rebuild this standby',
        })
      await requireConfirmedCluster(cluster, manifest, confirm)
      await requireSameMajorVersion(cluster, manifest)
      await requireSpace(dirname(cluster.dataDir), manifest.sizeBytes, 'move the data directory to a larger disk')
      if (!cluster.service) await requireStopped(cluster)
      await rejectTablespaces(setup.engine, manifest)
      await planInPlaceRecovery(setup.engine, manifest, toRestoreTarget(choice))
    },
    stage: (context, manifest, source, given) => stageRestore(setup, context, manifest, source, given?.choice),
    async commit(manifest, confirm, made = '', filling) {
      const cluster = setup.place
      const context = filling?.context ?? NO_PROGRESS_CONTEXT
      const request = {
        made,
        confirmed: () => requireConfirmedCluster(cluster, manifest, confirm),
        requireCurrent: async () => filling?.requireCurrent?.(),
      }
      const workDir = join(getStagingDir(cluster.dataDir, made), 'engine')
      const done = await withWalDelivery(setup.engine, { workDir, signal: context.signal }, (signal) =>
        swapDataDirectory(cluster, manifest, request, { ...context, signal }),
      )
      return finishRestore(setup, cluster, made, done, context)
    },
    async rollback(manifest) {
      await rollBackSwap(setup.place, NO_PROGRESS_CONTEXT)
      await removeStagingDirs(setup.place, manifest)
    },
  }
}

async function requireConfirmedCluster(cluster: LiveCluster, manifest: Manifest, confirm: string): Promise<void> {
  const fingerprint = await readClusterFingerprint(cluster)
  const absent = fingerprint.endsWith(':absent')
  const effects = absent || confirm === fingerprint ? [] : await describeReplicationEffects(cluster.dataDir, cluster.connection)
  requireConfirmed(manifest, confirm, {
    fingerprint,
    name: absent ? `the empty location of the cluster` : `the cluster in ${cluster.dataDir}`,
    meaning: absent
      ? 'this is where it belongs'
      : `this is the cluster to replace (${['it loses all writes after the restored moment', ...effects].join('; ')})`,
  })
}

/** Rejects a backup from another major version. After an upgrade, the `service` commands start binaries that cannot read the old files. */
async function requireSameMajorVersion({ dataDir }: LiveCluster, { source, id, versions }: Manifest): Promise<void> {
  const live = await readDataDirVersion(dataDir)
  const taken = versions['postgresql']
  if (live === undefined || taken === undefined || parseMajorVersion(live) === parseMajorVersion(taken)) return
  const of = `it is a backup of PostgreSQL ${parseMajorVersion(taken)}, and ${dataDir} is of PostgreSQL ${parseMajorVersion(live)}`
  throw errors.versionUnfit(`Cannot restore ${id} in place: ${of}`, {
    object: dataDir,
    next: `restore to a new instance, and copy back what you need: holdfast restore ${source} ${id}`,
  })
}

async function stageRestore(
  setup: PhysicalInPlaceSetup,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  choice: DriverRestoreOptions | undefined,
): Promise<{ database: string; stagedId: string; bytes: number }> {
  const cluster = setup.place
  const { dataDir, osUser } = cluster
  await mkdir(dirname(dataDir), { recursive: true, mode: 0o755 })
  await rollBackSwap(cluster, context)
  await removeStagingDirs(cluster, manifest)
  // Each attempt uses its own directory name, so that a stale attempt that resumes cannot write into the new staging directory.
  const dir = `${stagingDirPrefix(dataDir, manifest)}${crypto.randomUUID().slice(0, 4)}`
  try {
    const recoveryTarget = await planInPlaceRecovery(setup.engine, manifest, toRestoreTarget(choice))
    const restoring = await setup.restoring(manifest, source)
    const filled = await restoreAndReplay(restoring, context, manifest, { dir, to: recoveryTarget.aside })
    const { engine, ownWal, guard, restored } = filled
    await verifyStagedCluster(setup, restoring, context, manifest, restored.target)
    await stopInstance({ dataDir: join(dir, 'data') })
    const { stop } = recoveryTarget.live ?? filled
    const timeline = recoveryTarget.live?.target ?? filled.timeline
    const fromArchive = buildStrictRestoreCommand(engine.restoreCommand({ dataDir, workDir: join(dir, 'engine') }), ownWal)
    const restoreCommand = guard(fromArchive, { elsewhere: true })
    await configureStagedCluster(dir, dataDir, { stop, timeline, restoreCommand }, osUser)
    await writeDurably(join(dir, RECOVERY_TARGET_FILE), JSON.stringify(recoveryTarget))
    return { database: dataDir, stagedId: `${basename(dir)}/${(await stat(join(dir, 'data'))).ino}`, bytes: restored.bytes }
  } catch (error) {
    await destroyInstance(dir).catch(() => {})
    throw error
  }
}

async function verifyStagedCluster(
  { checks }: PhysicalInPlaceSetup,
  by: Pick<PhysicalRestoreSetup, 'binDir' | 'osUser'>,
  context: DriverContext,
  manifest: Manifest,
  target: Parameters<typeof verifyPhysical>[3],
): Promise<void> {
  const found = await verifyPhysical(by, context, manifest, target, { depth: 'restore', checks })
  const failed = found.filter(({ ok }) => !ok)
  if (failed.length === 0) return
  throw errors.verifyFailed(failed.map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`).join('; '), {
    object: `${manifest.source}/${manifest.id}`,
    next: `holdfast verify ${manifest.source} ${manifest.id} --depth full; if that fails, use another recovery point`,
  })
}

/** Rejects backups with external tablespaces, because the replaced cluster's files occupy their locations. */
async function rejectTablespaces(engine: PhysicalInPlaceSetup['engine'], manifest: Manifest): Promise<void> {
  const [first] = await engine.tablespaces(getPhysicalBackup(manifest).label)
  if (first === undefined) return
  throw errors.sourceUnfit('Cannot restore in place: the cluster has tablespaces outside its data directory', {
    object: `tablespace ${basename(first)}`,
    next: 'restore to a new instance, or stop the server and restore by hand with pgbackrest restore --tablespace-map-all',
  })
}

const stagingDirPrefix = (dataDir: string, { id }: Manifest): string => `${dataDir}.${id}-`

async function removeStagingDirs({ dataDir }: LiveCluster, manifest: Manifest): Promise<void> {
  const prefix = basename(stagingDirPrefix(dataDir, manifest))
  const names = await readdir(dirname(dataDir)).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'ENOENT') return [] as string[]
    throw error
  })
  for (const name of names) if (name.startsWith(prefix)) await destroyInstance(join(dirname(dataDir), name))
}

async function finishRestore(
  setup: PhysicalInPlaceSetup,
  cluster: LiveCluster,
  stagedId: string,
  { kept, started }: DirectorySwapResult,
  context: DriverContext,
): Promise<InPlaceCommitResult> {
  const { dataDir, osUser } = cluster
  const stagingDir = getStagingDir(dataDir, stagedId)
  const recoveryTarget = await readFile(join(stagingDir, RECOVERY_TARGET_FILE), 'utf8').then(
    (text) => JSON.parse(text) as InPlaceRecoveryTarget,
    () => undefined,
  )
  const warnings: string[] = []
  if (started) {
    await removeRecoverySettings(dataDir, osUser)
    await reloadConfiguration(cluster)
    warnings.push(
      ...(await collectStartWarnings(setup, cluster, started, recoveryTarget, context)),
      ...(await checkRelocatedTablespaces(dataDir)),
    )
  } else warnings.push(`start the server on ${dataDir}: it finishes its recovery, and then accepts writes`)
  await cleanUpSwap(cluster, stagedId)
  return {
    database: dataDir,
    ...(kept !== undefined && { keptAs: kept }),
    notes: [
      ...(recoveryTarget ? [`it continues from ${recoveryTarget.said}`] : []),
      ...(started && 'lsn' in started ? [`it accepts writes on timeline ${started.timeline}, since ${started.lsn}`] : []),
      ...(kept === undefined ? [] : [`the old cluster is kept at ${kept}. To delete it: rm -r ${quoteShellArg(kept)}`]),
      ...(started
        ? []
        : [
            `when it accepts writes: rm -r ${quoteShellArg(stagingDir)}, and remove the lines about the recovery from ${dataDir}/postgresql.auto.conf`,
          ]),
      ...(started && 'unseen' in started ? ['when the connection of the source works again, check it: holdfast doctor'] : []),
      'replication slots are not backed up, and old standbys cannot follow: create the slots, and clone each standby again that is not reported as streaming',
      ...(await describeReplicationEffects(kept, cluster.connection)),
    ],
    ...(warnings.length > 0 && { warnings }),
  }
}

/**
 * Warns about tablespaces created after the backup. The replaced cluster occupies the locations in the WAL, so replay created them inside
 * the data directory.
 */
async function checkRelocatedTablespaces(dataDir: string): Promise<string[]> {
  const found = await readdir(join(dataDir, 'pg_tblspc'))
  return found.map(
    (stagedId) =>
      `the tablespace ${stagedId}, which was created after the backup, is now inside the data directory, and pgBackRest refuses that: create another one, move its tables there, and drop it`,
  )
}

async function collectStartWarnings(
  setup: PhysicalInPlaceSetup,
  cluster: LiveCluster,
  started: ServerStartResult,
  recoveryTarget: InPlaceRecoveryTarget | undefined,
  context: DriverContext,
): Promise<string[]> {
  if ('lsn' in started) {
    const collations = await withClient(cluster.connection, {}, listCollationWarnings)
    return [
      ...(await checkReplayReachedEnd(cluster, started, recoveryTarget)),
      ...(await checkArchiving(setup, cluster, context)),
      ...collations,
    ]
  }
  return [
    `the server on ${cluster.dataDir} has finished its recovery, but Holdfast cannot tell whether it accepts writes and archives: ${started.unseen}`,
  ]
}

/** Warns if the new timeline branched off before the end of the archive. */
async function checkReplayReachedEnd(
  { dataDir }: LiveCluster,
  { timeline }: WritablePosition,
  recoveryTarget: InPlaceRecoveryTarget | undefined,
): Promise<string[]> {
  if (recoveryTarget?.newest === undefined) return []
  const file = join(dataDir, 'pg_wal', `${timeline.toString(16).toUpperCase().padStart(8, '0')}.history`)
  const history = await readFile(file, 'utf8').catch(() => undefined)
  if (history === undefined)
    return [`Holdfast cannot tell whether replay reached the end of the archive, ${recoveryTarget.newest}: ${file} cannot be read`]
  const [, lsn = '0/0'] = history.trim().split('\n').at(-1)?.split('\t') ?? []
  const last = segmentName(
    { timeline: recoveryTarget.live?.timeline ?? 0, number: segmentNumberAt(parseLsn(lsn) - 1n, recoveryTarget.segmentBytes) },
    recoveryTarget.segmentBytes,
  )
  return last >= recoveryTarget.newest ? [] : [`replay ended at ${lsn}, before the end of the archive, ${recoveryTarget.newest}`]
}

/** Warns if the restored cluster does not archive WAL, because its new writes would not be recoverable. */
async function checkArchiving({ engine }: PhysicalInPlaceSetup, { connection }: LiveCluster, context: DriverContext): Promise<string[]> {
  return switchWalAndAwaitArchive(engine, connection, context).then(
    () => [],
    (error: unknown) => (context.signal.aborted ? Promise.reject(error) : [`it does not archive: ${messageOf(error)}`]),
  )
}

/**
 * Describes the replication slots and subscriptions that a restore in place affects. Slots are read from the files of the replaced cluster,
 * which may be stopped or damaged. Subscriptions can be listed only if the server is running.
 */
async function describeReplicationEffects(replaced: string | undefined, connection: string): Promise<string[]> {
  const slots = replaced === undefined ? [] : await readdir(join(replaced, 'pg_replslot')).catch(() => [])
  const subscriptions = await withClient(connection, { timeoutMs: 5_000 }, async (client) => {
    const { rows } = await client.query<{ name: string }>(
      `select format('%I in %I', subname, datname) as name from pg_subscription join pg_database d on d.oid = subdbid order by 1`,
    )
    return rows.length > 0 && `the subscriptions ${rows.map(({ name }) => name).join(', ')}`
  }).catch(() => 'subscriptions, if the cluster has any,')
  return [
    slots.length > 0 && `the replication slots ${slots.sort().join(', ')} are lost, so create them again and resynchronize their consumers`,
    subscriptions && `${subscriptions} lose the changes after the restored moment, so drop them, empty their tables and create them again`,
  ].filter((effect) => effect !== false)
}
