/** Decides where the recovery of a restore in place ends, and writes the server configuration for that recovery. */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import { describeTarget, isInTimelineHistory } from '../../core/pitr-plan.ts'
import type { Manifest } from '../../core/records.ts'
import { listBranchTimelines, newestSegment } from '../../core/wal.ts'
import { run } from '../../process/run.ts'
import { renameDurably, writeSynced } from '../../repository/stores/durable-files.ts'
import { syncFileSystem } from '../kit/scratch-dir.ts'
import type { ReplayStopTarget } from '../job.ts'
import { changeOwner, resolvePostgresUser } from '../../postgres/instance.ts'
import { pitrBaseFromManifest } from './pitr-plan.ts'
import type { WalArchive } from './engine.ts'
import { lstatIfExists } from './data-directory.ts'
import { recoverySettings, type RecoveryStop, type TargetTimeline } from './recovery-settings.ts'
import { bundledWalCommandPrefix, planReplay, RESTORED_SETTINGS, targetTimeline } from './restore.ts'

export interface InPlaceRecoveryTarget {
  /** Description of the target for the restore report. */
  said: string
  /** Where the staged instance stops. By default it stops at the restore point, where its contents can be compared with the manifest. */
  aside?: ReplayStopTarget
  /** Where recovery continues to after the staged directory has replaced the data directory. */
  live?: { stop: RecoveryStop; timeline: number; target: TargetTimeline }
  /** The last segment that has to be replayed. */
  newest?: string
  segmentBytes: number
}

/**
 * Resolves the target of a restore in place. Without `to`, the target is the restore point of the recovery point.
 * @throws TARGET_OUT_OF_RANGE if the backup and the archive cannot reach the target.
 * @throws TARGET_AMBIGUOUS if no single timeline can be chosen.
 */
export async function planInPlaceRecovery(
  engine: Pick<WalArchive, 'archive'>,
  manifest: Manifest,
  to: ReplayStopTarget | undefined,
): Promise<InPlaceRecoveryTarget> {
  if (!to?.latest) {
    const stagingTarget = to && { ...to, timeline: to.timeline ?? (await selectTimeline(engine, manifest, to)) }
    const { archive } = await planReplay(engine, manifest, stagingTarget)
    const description = stagingTarget ? describeTarget(stagingTarget) : `the end of ${manifest.id}, without later writes`
    return { said: description, ...(stagingTarget && { aside: stagingTarget }), segmentBytes: archive.segmentBytes }
  }
  const latest = { latest: true, timeline: await findNewestTimeline(engine, manifest) }
  const { timeline, archive } = await planReplay(engine, manifest, latest)
  const newest = newestSegment(archive, timeline)
  return {
    said: `the end of the archive on timeline ${timeline}${newest === undefined ? '' : `, ${newest}`}`,
    live: { stop: { latest: true }, timeline, target: targetTimeline(timeline, archive) },
    ...(newest !== undefined && { newest }),
    segmentBytes: archive.segmentBytes,
  }
}

/** Returns the timeline for a target. If several timelines qualify, picks the newest, because the cluster actually followed it. */
async function selectTimeline(engine: Pick<WalArchive, 'archive'>, manifest: Manifest, to: ReplayStopTarget): Promise<number> {
  return planReplay(engine, manifest, to).then(
    ({ timeline }) => timeline,
    (error: unknown) => {
      if (error instanceof HoldfastError && error.code === 'TARGET_AMBIGUOUS') return findNewestTimeline(engine, manifest)
      throw error
    },
  )
}

/** Returns the newest timeline that branched off after the restore point, or the timeline of the backup if there is none. */
async function findNewestTimeline(engine: Pick<WalArchive, 'archive'>, manifest: Manifest): Promise<number> {
  const archive = await engine.archive(manifest.consistency.systemId)
  const base = pitrBaseFromManifest(manifest)
  const marked = { ...base, lsnStop: manifest.consistency.lsn ?? base.lsnStop }
  return Math.max(base.timeline, ...listBranchTimelines(archive).filter((timeline) => isInTimelineHistory(marked, timeline, archive)))
}

const AUTO_CONF = 'postgresql.auto.conf'
/** Files that are taken from the replaced data directory if they exist, to preserve ports, addresses and access rules. */
const PRESERVED_CONFIG_FILES = ['postgresql.conf', 'pg_hba.conf', 'pg_ident.conf']
const STAGING_CONFIG_FILES = ['holdfast.conf', 'holdfast_hba.conf', 'holdfast_ident.conf', 'holdfast.preload']
const RECOVERY_BLOCK_BEGIN = '# recovery by Holdfast; these lines are removed when the server accepts writes'
const RECOVERY_BLOCK_END = '# end of recovery by Holdfast'

export interface InPlaceRecoverySettings {
  stop: RecoveryStop
  timeline: TargetTimeline
  restoreCommand: string
}

/**
 * Copies the configuration of the data directory `live` into the staged cluster in `<dir>/data`, adds the recovery settings and syncs to
 * disk.
 */
export async function configureStagedCluster(
  dir: string,
  live: string,
  recovery: InPlaceRecoverySettings,
  osUser: string | undefined,
): Promise<void> {
  const data = join(dir, 'data')
  for (const name of STAGING_CONFIG_FILES) await rm(join(data, name), { force: true })
  for (const name of PRESERVED_CONFIG_FILES)
    if (await lstatIfExists(join(live, name)))
      await run({ program: 'cp', args: ['--archive', '--dereference', '--', join(live, name), join(data, name)] })
  const before = (await lstatIfExists(join(live, AUTO_CONF))) ? join(live, AUTO_CONF) : join(dir, RESTORED_SETTINGS)
  await replaceAutoConf(data, `${stripRecoverySettings(await readFile(before, 'utf8'))}${formatRecoveryBlock(recovery)}`, osUser)
  // The staged instance ran with `fsync = off`.
  await syncFileSystem(data)
}

/** Removes the recovery settings from postgresql.auto.conf after recovery has finished. */
export async function removeRecoverySettings(dataDir: string, osUser: string | undefined): Promise<void> {
  const text = await readFile(join(dataDir, AUTO_CONF), 'utf8')
  if (text.includes(RECOVERY_BLOCK_BEGIN)) await replaceAutoConf(dataDir, stripRecoverySettings(text), osUser)
}

async function replaceAutoConf(dataDir: string, text: string, osUser: string | undefined): Promise<void> {
  const file = join(dataDir, AUTO_CONF)
  // The file gets its owner before its name, so that PostgreSQL can read it after a crash at any step.
  const staged = `${file}.new`
  await rm(staged, { force: true })
  await writeSynced(staged, text, 0o600, 'wx')
  const user = resolvePostgresUser(osUser)
  if (user) await changeOwner(user, staged)
  await renameDurably(staged, file)
}

/** Strips Holdfast's recovery block, the recovery settings added by pgBackRest, and any leftover `recovery_target*` lines. */
export function stripRecoverySettings(text: string): string {
  const own = new RegExp(`${RECOVERY_BLOCK_BEGIN}\n[\\s\\S]*?${RECOVERY_BLOCK_END}\n`, 'g')
  const lines = text
    .replace(own, '')
    .replace(/^# Recovery settings generated by pgBackRest[\s\S]*/m, '')
    .split('\n')
  return lines.filter((line) => !/^\s*recovery_target/.test(line)).join('\n')
}

function formatRecoveryBlock({ stop, timeline, restoreCommand }: InPlaceRecoverySettings): string {
  const settings = {
    ...recoverySettings(stop, timeline),
    recovery_target_action: 'promote',
    restore_command: restoreCommand,
    // Clients must not read intermediate states. It also keeps recovery from stopping if the source had higher limits, such as
    // `max_connections`.
    hot_standby: 'off',
    recovery_end_command: '',
    archive_cleanup_command: '',
  }
  const lines = Object.entries(settings).map(([name, value]) => `${name} = '${value.replaceAll('\\', '\\\\').replaceAll("'", "''")}'\n`)
  return `${RECOVERY_BLOCK_BEGIN}\n${lines.join('')}${RECOVERY_BLOCK_END}\n`
}

/**
 * Builds a `restore_command` in which only exit code 1 (segment not found) ends replay. Every other failure exits with 255 and stops the
 * server. PostgreSQL would otherwise treat the failure as the end of the archive and promote without the remaining WAL.
 */
export function buildStrictRestoreCommand(fromArchive: string, bundledWalDir: string | undefined): string {
  return `${bundledWalCommandPrefix(bundledWalDir)}${fromArchive}; s=$?; [ $s -le 1 ] || exit 255; exit $s`
}
