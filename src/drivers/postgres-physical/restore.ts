/** Restores a physical backup to an isolated instance and replays WAL up to the target. */
import { copyFile, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { choosePitrBase, describeTarget, goalOf } from '../../core/planning.ts'
import { type Archive, newestSegment, parseLsn, segmentBefore, segmentName, timelineAt } from '../../core/wal.ts'
import { shellWord } from '../../core/shell.ts'
import { until } from '../../process/wait.ts'
import type { ArtifactSource, DriverContext, RestoreChoice, Restored, RestoreTarget } from '../driver.ts'
import { collationWarnings } from '../postgres-common/collations.ts'
import { formatConnection, withClient } from '../postgres-common/connect.ts'
import { destroyInstance, makeFolder, makeScratchFolder, socketDirOf, startInstance, stopInstance } from '../postgres-common/instance.ts'
import { choosePreload } from '../postgres-common/preload.ts'
import { type BackupFacts, backupOf, baseOf } from './bases.ts'
import { readControlData, settingsToFollow } from './controldata.ts'
import { type RestoreEngine, withWal } from './engine.ts'
import { type Guard, installGuard } from './install-guard.ts'
import { hasOwnWal, layOutOwnWal } from './own-wal.ts'
import { COPY_SETTINGS, recoverySettings, type Stop, type TargetTimeline, writeSettings } from './quarantine.ts'
import { awaitStop, followLog, replayFailure, type StoppedAt } from './replay.ts'
import { requireSpace } from './space.ts'

/** The engine, artifacts, programs and credentials for restoring one recovery point. */
export interface Restoring {
  /** Returns the engine. It may keep files in `workDir`, which is removed with the instance. */
  engine(workDir: string): Promise<RestoreEngine>
  /** Reads the artifacts of the recovery point. */
  artifacts: ArtifactSource
  binDir: string
  osUser?: string | undefined
  role: string
  database: string
}

export interface RestoreOptions {
  dir: string
  to?: RestoreTarget | undefined
  /**
   * If true, ends recovery after the stop position is checked, so that the instance can be written to and dumped. By default the instance
   * remains paused and read-only.
   */
  promote?: boolean | undefined
  choice?: RestoreChoice | undefined
}

/** A restored instance, with the recovery parameters that a restore in place needs to continue from it. */
export interface Filled {
  restored: Restored
  engine: RestoreEngine
  stop: Stop
  timeline: TargetTimeline
  ownWal: string | undefined
  guard: Guard
}

const START_MS = 24 * 3600 * 1000
/** Maximum number of restarts. The source may have raised its limits several times between the backup and the target. */
const RAISES = 5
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
  on: Restoring,
  context: DriverContext,
  manifest: Manifest,
  options: RestoreOptions,
): Promise<Restored> {
  const { restored } = await fillCopy(on, context, manifest, { ...options, to: options.to ?? chosen(options.choice) })
  const warnings = await withClient(restored.target.connection, {}, collationWarnings)
  return { ...restored, ...(warnings.length > 0 && { warnings }) }
}

/** Converts the `to` option of a restore to a target. */
export function chosen(choice: RestoreChoice | undefined): RestoreTarget | undefined {
  if (choice?.to === undefined) return undefined
  return choice.to === LATEST ? { latest: true } : { time: choice.to }
}
/** Value of the `to` option that means the end of the archive. */
export const LATEST = 'latest'

/** Restores and replays like `restorePhysical`, and also returns the recovery parameters. */
export async function fillCopy(on: Restoring, context: DriverContext, manifest: Manifest, options: RestoreOptions): Promise<Filled> {
  const { dir, to } = options
  if (to) goalOf(to)
  await requireSpace(dir, manifest.sizeBytes)
  await destroyInstance(dir)
  await makeScratchFolder(dir, on.osUser)
  try {
    return await fill(on, context, manifest, options)
  } catch (error) {
    // The caller also cleans up later, but no untracked server should keep running until then.
    await destroyInstance(dir).catch(() => {})
    throw error
  }
}

async function fill(
  on: Restoring,
  context: DriverContext,
  manifest: Manifest,
  { dir, to, promote: ends }: RestoreOptions,
): Promise<Filled> {
  const backup = backupOf(manifest)
  const place = { dataDir: join(dir, 'data'), workDir: join(dir, 'engine') }
  for (const folder of [place.workDir, join(place.workDir, 'tablespaces')]) await makeFolder(folder, on.osUser)
  const engine = await on.engine(place.workDir)
  await requireSameSet(engine, backup)
  const { stop, timeline, archive, own } = await planStop(engine, manifest, to)
  const followed = targetTimeline(timeline, archive)
  const ownWal = own ? join(place.workDir, 'wal') : undefined
  if (ownWal) await layOutOwnWal(manifest, on.artifacts, ownWal, on.osUser)
  await engine.restore({ label: backup.label, ...place, signal: context.signal, onProgress: context.onProgress })
  await copyFile(join(place.dataDir, 'postgresql.auto.conf'), join(dir, RESTORED_SETTINGS))
  const connection = formatConnection({ host: socketDirOf(dir), port: '5432', user: on.role, dbname: on.database, sslmode: 'disable' })
  const guard = await installGuard(place, on.osUser)
  await choosePreload(place.dataDir, on.binDir, manifest.versions)
  const stoppedAt = await withWal(engine, { workDir: place.workDir, signal: context.signal }, async (signal) => {
    const stopped = await replay(on, engine, { ...context, signal }, { ...place, connection, stop, timeline: followed, ownWal, guard })
    requireReached(stopped, to, archive, timeline)
    const found = { ...stopped, timeline: timelineAt(stopped.lsn, timeline, archive.histories) }
    await writeFile(join(dir, STOP_FILE), JSON.stringify(found))
    if (ends && stopped.paused) await promote(connection, signal)
    return found
  })
  const target = { kind: to ? ('beside' as const) : ('scratch' as const), dir, connection, database: on.database }
  return { restored: { target, stoppedAt, bytes: manifest.sizeBytes }, engine, stop, timeline: followed, ownWal, guard }
}

/**
 * Returns the value for `recovery_target_timeline`. A server that was promoted before it began to archive has no history file in the
 * archive. In that case a plan stays on the timeline of the backup, which is `current`.
 */
export const targetTimeline = (timeline: number, { histories }: Archive): TargetTimeline =>
  timeline === 1 || histories[timeline] ? timeline : 'current'

interface Plan {
  stop: Stop
  timeline: number
  archive: Archive
  /** True if replay needs the WAL that is bundled in the recovery point. */
  own?: boolean
}

/**
 * Decides where replay stops. Without a target it stops at the restore point, or at the end of the backup if the WAL up to the restore
 * point is no longer available.
 */
export async function planStop(engine: Pick<RestoreEngine, 'archive'>, manifest: Manifest, to: RestoreTarget | undefined): Promise<Plan> {
  const { systemId } = manifest.consistency
  const archive = await engine.archive(systemId)
  const base = baseOf(manifest)
  if (to) {
    const choice = choosePitrBase([base], to, archive, systemId === undefined ? {} : { systemId })
    return { stop: to, timeline: choice.timeline, archive }
  }
  const { restorePoint, lsn } = manifest.consistency
  if (restorePoint && lsn) {
    const marked = segmentName(
      { timeline: base.timeline, number: segmentBefore(parseLsn(lsn), archive.segmentBytes) },
      archive.segmentBytes,
    )
    // A backup that is stored in the recovery point bundles all its WAL, so gaps in the archive do not affect it.
    const own = !manifest.reference || !archive.segments.some(({ wal }) => wal === marked)
    if (!own || hasOwnWal(manifest)) return { stop: { name: restorePoint }, timeline: base.timeline, archive, own }
  }
  return { stop: { immediate: true }, timeline: base.timeline, archive, own: !manifest.reference }
}

/** Throws INTEGRITY if the engine's manifest of the backup differs from the digest in the recovery point. */
async function requireSameSet(engine: RestoreEngine, { label, manifestDigest }: BackupFacts): Promise<void> {
  const found = await engine.manifestDigest(label)
  if (found === manifestDigest) return
  throw new HoldfastError('INTEGRITY', `the engine's manifest of ${label} is not the one that was recorded`, {
    object: label,
    details: { expected: manifestDigest, found },
  })
}

interface Replaying {
  dataDir: string
  workDir: string
  connection: string
  stop: Stop
  timeline: TargetTimeline
  /** Directory of the bundled segments, which the archive may no longer have. */
  ownWal: string | undefined
  guard: Guard
}

async function replay(on: Restoring, engine: RestoreEngine, context: DriverContext, place: Replaying): Promise<StoppedAt> {
  const { dataDir, connection, stop } = place
  const logFile = `${dataDir}.log`
  let follow = settingsToFollow(await readControlData({ dataDir, binDir: on.binDir, osUser: on.osUser }))
  for (let start = 0; start <= RAISES; start++) {
    await writeSettings(
      dataDir,
      { ...COPY_SETTINGS, ...follow, restore_command: restoreCommand(engine, place), ...recoverySettings(stop, place.timeline) },
      on.osUser,
    )
    const log = followLog(logFile, start === 0 ? 0 : await sizeOf(logFile))
    const instance = { dataDir, binDir: on.binDir, osUser: on.osUser, logFile, timeoutMs: START_MS, signal: context.signal }
    const outcome = await startInstance(instance).then(
      () =>
        awaitStop({
          dataDir,
          connection,
          log,
          toTheEnd: 'latest' in stop && stop.latest === true,
          signal: context.signal,
          onProgress: context.onProgress,
        }),
      async (error: unknown) => {
        const said = await log()
        if (Object.keys(said.raised).length > 0) return { raised: said.raised }
        if (error instanceof HoldfastError && error.code === 'PROCESS_FAILED') throw replayFailure(said, dataDir, error)
        throw error
      },
    )
    if (!('raised' in outcome)) return outcome
    follow = { ...follow, ...outcome.raised }
    await stopInstance({ dataDir })
  }
  throw new HoldfastError('SOURCE_UNFIT', `the source raised its limits more than ${RAISES} times before the target`, {
    object: dataDir,
    details: follow,
    next: 'begin with a later recovery point',
  })
}

function restoreCommand(engine: RestoreEngine, place: Replaying): string {
  return place.guard(`${ownFirst(place.ownWal)}${engine.restoreCommand(place)}`)
}

/** Returns a prefix for `restore_command` that copies a segment from the bundled WAL if it exists there. */
export function ownFirst(ownWal: string | undefined): string {
  if (ownWal === undefined) return ''
  const file = `${shellWord(ownWal).replaceAll('%', '%%')}/%f`
  return `[ -e ${file} ] && exec cp ${file} "%p"; `
}

async function sizeOf(file: string): Promise<number> {
  return (await stat(file).catch(() => ({ size: 0 }))).size
}

/** Throws TARGET_NOT_REACHED if replay went past the target or, for `latest`, ended before the newest archived segment. */
function requireReached(stopped: StoppedAt, to: RestoreTarget | undefined, archive: Archive, timeline: number): void {
  if (!to) return
  const past =
    (to.time !== undefined && stopped.time !== undefined && Date.parse(stopped.time) > Date.parse(to.time)) ||
    (to.lsn !== undefined && parseLsn(stopped.lsn) > parseLsn(to.lsn)) ||
    (to.xid !== undefined && stopped.paused && stopped.xid !== undefined && stopped.xid !== String(BigInt(to.xid) & 0xffff_ffffn))
  if (past) {
    throw new HoldfastError(
      'TARGET_NOT_REACHED',
      `replay went past ${describeTarget(to)}: it stopped ${stopped.reason}, at ${stopped.lsn}`,
      { object: describeTarget(to), details: { stopped } },
    )
  }
  if (!to.latest) return
  // PostgreSQL treats a network failure of `restore_command` as the end of the archive.
  const newest = newestSegment(archive, timeline)
  if (newest && lastReplayed(stopped.reason) < newest) {
    throw new HoldfastError('TARGET_NOT_REACHED', `replay ended ${stopped.reason}, before the end of the archive: ${newest}`, {
      object: newest,
      retryable: true,
      details: { stopped },
    })
  }
}

const lastReplayed = (reason: string) => /[0-9A-F]{24}/.exec(reason)?.[0] ?? ''

/** Promotes an instance that is paused at its recovery target by resuming replay. */
export async function promote(connection: string, signal: AbortSignal): Promise<void> {
  await withClient(connection, {}, async (client) => {
    const recovering = async () =>
      (await client.query<{ recovering: boolean }>('select pg_is_in_recovery() as recovering')).rows[0]?.recovering
    if (!(await recovering())) return
    await client.query('select pg_wal_replay_resume()')
    await until(async () => (await recovering()) === false, { timeoutMs: 600_000, what: 'the copy to end its recovery', signal })
  })
}
