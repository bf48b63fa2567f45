/** Restores a physical backup to an isolated instance and replays WAL up to the target. */
import { copyFile, stat, statfs, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors, HoldfastError } from '../../core/errors.ts'
import { choosePitrBase, describeTarget, parseRecoveryTarget } from '../../core/pitr-plan.ts'
import type { Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { type WalArchiveListing, newestSegment, parseLsn, segmentNumberBefore, segmentName, timelineAt } from '../../core/wal.ts'
import { until } from '../../process/wait.ts'
import type { DriverRestoreOptions, RestoreOutput, ReplayStopTarget } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import { listCollationWarnings } from '../../postgres/preflight.ts'
import { formatConnection, withClient } from '../../postgres/client.ts'
import {
  configurePreloadLibraries,
  destroyInstance,
  makePostgresFolder,
  makeScratchFolder,
  scratchSocketDir,
  startInstance,
  stopInstance,
} from '../../postgres/instance.ts'
import { type PhysicalBackup, getPhysicalBackup, pitrBaseFromManifest } from './pitr-plan.ts'
import { type RestoreEngine, withWalDelivery } from './engine.ts'
import { type RestoreCommandGuard, installGuard } from './install-guard.ts'
import { hasBundledWal, downloadBundledWal } from './bundled-wal.ts'
import {
  getRequiredSettings,
  readControlData,
  recoverySettings,
  type RecoveryStop,
  RESTORED_INSTANCE_SETTINGS,
  type TargetTimeline,
  writeAutoConf,
} from './recovery-settings.ts'
import { awaitReplayStop, followLog, replayFailure, type ReplayStopPosition } from './replay.ts'

/** The engine, artifacts, programs and credentials for restoring one recovery point. */
export interface PhysicalRestoreSetup {
  /** Returns the engine. It may keep files in `workDir`, which is removed with the instance. */
  engine(workDir: string): Promise<RestoreEngine>
  /** Reads the artifacts of the recovery point. */
  artifacts: ArtifactSource
  binDir: string
  osUser?: string | undefined
  role: string
  database: string
}

export interface PhysicalRestoreOptions {
  dir: string
  to?: ReplayStopTarget | undefined
  /**
   * If true, ends recovery after the stop position is checked, so that the instance can be written to and dumped. By default the instance
   * remains paused and read-only.
   */
  promote?: boolean | undefined
  choice?: DriverRestoreOptions | undefined
}

/** A restored instance, with the recovery parameters that a restore in place needs to continue from it. */
export interface ReplayedInstance {
  restored: RestoreOutput
  engine: RestoreEngine
  stop: RecoveryStop
  timeline: TargetTimeline
  ownWal: string | undefined
  guard: RestoreCommandGuard
}

const START_TIMEOUT_MS = 24 * 3600 * 1000
/** Maximum number of restarts. The source may have raised its limits several times between the backup and the target. */
const MAX_SETTING_RESTARTS = 5
/** Path of the original postgresql.auto.conf from the backup, relative to the instance directory. */
export const RESTORED_SETTINGS = join('engine', 'postgresql.auto.conf')
/** File that records where replay stopped, for a verification that starts after the instance was promoted or restarted. */
export const STOP_FILE = 'holdfast-stop.json'

/**
 * Restores a recovery point to a new instance in `options.dir`. Without a target, replay stops at the restore point of the backup.
 *
 * @throws SPACE_SHORT if the disk is too small.
 * @throws TARGET_OUT_OF_RANGE if this backup cannot reach the target.
 * @throws TARGET_NOT_REACHED if replay stops at another position than the target.
 * @throws INTEGRITY if the backup differs from its manifest or replay fails.
 */
export async function restorePhysical(
  setup: PhysicalRestoreSetup,
  context: DriverContext,
  manifest: Manifest,
  options: PhysicalRestoreOptions,
): Promise<RestoreOutput> {
  const { restored } = await restoreAndReplay(setup, context, manifest, { ...options, to: options.to ?? toRestoreTarget(options.choice) })
  const warnings = await withClient(restored.target.connection, {}, listCollationWarnings)
  return { ...restored, ...(warnings.length > 0 && { warnings }) }
}

/** Converts the `to` option of a restore to a target. */
export function toRestoreTarget(choice: DriverRestoreOptions | undefined): ReplayStopTarget | undefined {
  if (choice?.to === undefined) return undefined
  return choice.to === LATEST ? { latest: true } : { time: choice.to }
}
/** Value of the `to` option that means the end of the archive. */
export const LATEST = 'latest'

/** Restores and replays like `restorePhysical`, and also returns the recovery parameters. */
export async function restoreAndReplay(
  setup: PhysicalRestoreSetup,
  context: DriverContext,
  manifest: Manifest,
  options: PhysicalRestoreOptions,
): Promise<ReplayedInstance> {
  const { dir, to } = options
  if (to) parseRecoveryTarget(to)
  await requireSpace(dir, manifest.sizeBytes)
  await destroyInstance(dir)
  await makeScratchFolder(dir, setup.osUser)
  try {
    return await buildInstance(setup, context, manifest, options)
  } catch (error) {
    // The caller also cleans up later, but no untracked server should keep running until then.
    await destroyInstance(dir).catch(() => {})
    throw error
  }
}

async function buildInstance(
  setup: PhysicalRestoreSetup,
  context: DriverContext,
  manifest: Manifest,
  { dir, to, promote: shouldPromote }: PhysicalRestoreOptions,
): Promise<ReplayedInstance> {
  const backup = getPhysicalBackup(manifest)
  const dirs = { dataDir: join(dir, 'data'), workDir: join(dir, 'engine') }
  for (const folder of [dirs.workDir, join(dirs.workDir, 'tablespaces')]) await makePostgresFolder(folder, setup.osUser)
  const engine = await setup.engine(dirs.workDir)
  await requireSameBackup(engine, backup)
  const { stop, timeline, archive, own } = await planReplay(engine, manifest, to)
  const followed = targetTimeline(timeline, archive)
  const ownWal = own ? join(dirs.workDir, 'wal') : undefined
  if (ownWal) await downloadBundledWal(manifest, setup.artifacts, ownWal, setup.osUser)
  await engine.restore({ label: backup.label, ...dirs, signal: context.signal, onProgress: context.onProgress })
  await copyFile(join(dirs.dataDir, 'postgresql.auto.conf'), join(dir, RESTORED_SETTINGS))
  const connection = formatConnection({
    host: scratchSocketDir(dir),
    port: '5432',
    user: setup.role,
    dbname: setup.database,
    sslmode: 'disable',
  })
  const guard = await installGuard(dirs, setup.osUser)
  await configurePreloadLibraries(dirs.dataDir, setup.binDir, manifest.versions)
  const stoppedAt = await withWalDelivery(engine, { workDir: dirs.workDir, signal: context.signal }, async (signal) => {
    const stopped = await replay(setup, engine, { ...context, signal }, { ...dirs, connection, stop, timeline: followed, ownWal, guard })
    requireTargetReached(stopped, to, archive, timeline)
    const found = { ...stopped, timeline: timelineAt(stopped.lsn, timeline, archive.histories) }
    await writeFile(join(dir, STOP_FILE), JSON.stringify(found))
    if (shouldPromote && stopped.paused) await promoteRestoredInstance(connection, signal)
    return found
  })
  const target = { kind: to ? ('new-instance' as const) : ('scratch' as const), dir, connection, database: setup.database }
  return { restored: { target, stoppedAt, bytes: manifest.sizeBytes }, engine, stop, timeline: followed, ownWal, guard }
}

/**
 * Returns the value for `recovery_target_timeline`. A server that was promoted before it began to archive has no history file in the
 * archive. In that case a plan stays on the timeline of the backup, which is `current`.
 */
export const targetTimeline = (timeline: number, { histories }: WalArchiveListing): TargetTimeline =>
  timeline === 1 || histories[timeline] ? timeline : 'current'

interface ReplayPlan {
  stop: RecoveryStop
  timeline: number
  archive: WalArchiveListing
  /** True if replay needs the WAL that is bundled in the recovery point. */
  own?: boolean
}

/**
 * Decides where replay stops. Without a target it stops at the restore point, or at the end of the backup if the WAL up to the restore
 * point is no longer available.
 */
export async function planReplay(
  engine: Pick<RestoreEngine, 'archive'>,
  manifest: Manifest,
  to: ReplayStopTarget | undefined,
): Promise<ReplayPlan> {
  const { systemId } = manifest.consistency
  const archive = await engine.archive(systemId)
  const base = pitrBaseFromManifest(manifest)
  if (to) {
    const choice = choosePitrBase([base], to, archive, systemId === undefined ? {} : { systemId })
    return { stop: to, timeline: choice.timeline, archive }
  }
  const { restorePoint, lsn } = manifest.consistency
  if (restorePoint && lsn) {
    const marked = segmentName(
      { timeline: base.timeline, number: segmentNumberBefore(parseLsn(lsn), archive.segmentBytes) },
      archive.segmentBytes,
    )
    // A backup that is stored in the recovery point bundles all its WAL, so gaps in the archive do not affect it.
    const own = !manifest.reference || !archive.segments.some(({ wal }) => wal === marked)
    if (!own || hasBundledWal(manifest)) return { stop: { name: restorePoint }, timeline: base.timeline, archive, own }
  }
  return { stop: { immediate: true }, timeline: base.timeline, archive, own: !manifest.reference }
}

/** Throws INTEGRITY if the engine's manifest of the backup differs from the digest in the recovery point. */
async function requireSameBackup(engine: RestoreEngine, { label, manifestDigest }: PhysicalBackup): Promise<void> {
  const found = await engine.manifestDigest(label)
  if (found === manifestDigest) return
  throw errors.integrity(`the engine's manifest of ${label} is not the one that was recorded`, {
    object: label,
    details: { expected: manifestDigest, found },
  })
}

interface ReplayOptions {
  dataDir: string
  workDir: string
  connection: string
  stop: RecoveryStop
  timeline: TargetTimeline
  /** Directory of the bundled segments, which the archive may no longer have. */
  ownWal: string | undefined
  guard: RestoreCommandGuard
}

async function replay(
  setup: PhysicalRestoreSetup,
  engine: RestoreEngine,
  context: DriverContext,
  options: ReplayOptions,
): Promise<ReplayStopPosition> {
  const { dataDir, connection, stop } = options
  const logFile = `${dataDir}.log`
  let requiredSettings = getRequiredSettings(await readControlData({ dataDir, binDir: setup.binDir, osUser: setup.osUser }))
  for (let start = 0; start <= MAX_SETTING_RESTARTS; start++) {
    await writeAutoConf(
      dataDir,
      {
        ...RESTORED_INSTANCE_SETTINGS,
        ...requiredSettings,
        restore_command: restoreCommand(engine, options),
        ...recoverySettings(stop, options.timeline),
      },
      setup.osUser,
    )
    const log = followLog(logFile, start === 0 ? 0 : await sizeOf(logFile))
    const instance = { dataDir, binDir: setup.binDir, osUser: setup.osUser, logFile, timeoutMs: START_TIMEOUT_MS, signal: context.signal }
    const outcome = await startInstance(instance).then(
      () =>
        awaitReplayStop({
          dataDir,
          connection,
          log,
          toTheEnd: 'latest' in stop && stop.latest === true,
          signal: context.signal,
          onProgress: context.onProgress,
        }),
      async (error: unknown) => {
        const logged = await log()
        if (Object.keys(logged.raised).length > 0) return { raised: logged.raised }
        if (error instanceof HoldfastError && error.code === 'PROCESS_FAILED') throw replayFailure(logged, dataDir, error)
        throw error
      },
    )
    if (!('raised' in outcome)) return outcome
    requiredSettings = { ...requiredSettings, ...outcome.raised }
    await stopInstance({ dataDir })
  }
  throw errors.sourceUnfit(`the source raised its limits more than ${MAX_SETTING_RESTARTS} times before the target`, {
    object: dataDir,
    details: requiredSettings,
    next: 'begin with a later recovery point',
  })
}

function restoreCommand(engine: RestoreEngine, options: ReplayOptions): string {
  return options.guard(`${bundledWalCommandPrefix(options.ownWal)}${engine.restoreCommand(options)}`)
}

/** Returns a prefix for `restore_command` that copies a segment from the bundled WAL if it exists there. */
export function bundledWalCommandPrefix(bundledWalDir: string | undefined): string {
  if (bundledWalDir === undefined) return ''
  const file = `${quoteShellArg(bundledWalDir).replaceAll('%', '%%')}/%f`
  return `[ -e ${file} ] && exec cp ${file} "%p"; `
}

async function sizeOf(file: string): Promise<number> {
  return (await stat(file).catch(() => ({ size: 0 }))).size
}

/** Throws TARGET_NOT_REACHED if replay went past the target or, for `latest`, ended before the newest archived segment. */
function requireTargetReached(
  stopped: ReplayStopPosition,
  to: ReplayStopTarget | undefined,
  archive: WalArchiveListing,
  timeline: number,
): void {
  if (!to) return
  const past =
    (to.time !== undefined && stopped.time !== undefined && Date.parse(stopped.time) > Date.parse(to.time)) ||
    (to.lsn !== undefined && parseLsn(stopped.lsn) > parseLsn(to.lsn)) ||
    (to.xid !== undefined && stopped.paused && stopped.xid !== undefined && stopped.xid !== String(BigInt(to.xid) & 0xffff_ffffn))
  if (past) {
    throw errors.targetNotReached(`replay went past ${describeTarget(to)}: it stopped ${stopped.reason}, at ${stopped.lsn}`, {
      object: describeTarget(to),
      details: { stopped },
    })
  }
  if (!to.latest) return
  // PostgreSQL treats a network failure of `restore_command` as the end of the archive.
  const newest = newestSegment(archive, timeline)
  if (newest && lastReplayed(stopped.reason) < newest) {
    throw errors.targetNotReached(`replay ended ${stopped.reason}, before the end of the archive: ${newest}`, {
      object: newest,
      retryable: true,
      details: { stopped },
    })
  }
}

const lastReplayed = (reason: string) => /[0-9A-F]{24}/.exec(reason)?.[0] ?? ''

/** Promotes an instance that is paused at its recovery target by resuming replay. */
export async function promoteRestoredInstance(connection: string, signal: AbortSignal): Promise<void> {
  await withClient(connection, {}, async (client) => {
    const recovering = async () =>
      (await client.query<{ recovering: boolean }>('select pg_is_in_recovery() as recovering')).rows[0]?.recovering
    if (!(await recovering())) return
    await client.query('select pg_wal_replay_resume()')
    await until(async () => (await recovering()) === false, { timeoutMs: 600_000, what: 'the copy to end its recovery', signal })
  })
}

/** Extra space for the WAL that replay writes. */
const WAL_HEADROOM_BYTES = 256 * 1024 * 1024

/**
 * Checks that the file system of `dir` has room for `bytes` plus 5% and 256 MiB of WAL. `dir` does not have to exist.
 *
 * @param alternative - Suggestion for the error's hint, in addition to freeing space.
 * @throws SPACE_SHORT if there is too little free space.
 */
export async function requireSpace(dir: string, bytes: number, alternative = 'choose another scratchDir'): Promise<void> {
  const needed = Math.ceil(bytes * 1.05) + WAL_HEADROOM_BYTES
  const found = await statNearestFileSystem(dir)
  const free = found.bavail * found.bsize
  if (free >= needed) return
  throw errors.spaceShort(`${dir} has ${formatMiB(free)} free and the restore needs ${formatMiB(needed)}`, {
    object: dir,
    next: `free ${formatMiB(needed - free)} there, or ${alternative}`,
    details: { free, needed },
  })
}

async function statNearestFileSystem(path: string): Promise<{ bavail: number; bsize: number }> {
  const found = await statfs(path).catch(() => undefined)
  return found ?? statNearestFileSystem(dirname(path))
}

const formatMiB = (bytes: number) => `${Math.ceil(bytes / 1024 / 1024)} MiB`
