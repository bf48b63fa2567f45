/** Decides how far a restore in place replays WAL, and writes the server's recovery settings. */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { hasErrorCode } from '../../core/errors.ts'
import { describeTarget, isInTimelineHistory, toWalTarget } from '../../core/wal/pitr-plan.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { listBranchTimelines, newestSegment, type WalArchiveListing } from '../../core/wal/lsns.ts'
import { giveToPostgres, SCRATCH_SETTINGS_FILE } from '../../postgres/instance/isolated-instance.ts'
import { formatSettings } from '../../postgres/server/server-settings.ts'
import { renameDurably, writeSynced } from '../../util/filesystem/durable-files.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import type { ReplayStopTarget, RestoreJob } from '../../driver-kit/job.ts'
import { preferBundledWal } from './bundled-wal.ts'
import type { WalArchive } from './engine.ts'
import { pitrBaseFromManifest } from './pitr-bases.ts'
import { getTablespaceSettings, type RecoveryStop, recoverySettings, type TargetTimeline } from './recovery-settings.ts'
import { planReplay, RESTORED_SETTINGS, toTargetTimeline } from './restore.ts'

/** The position and timeline at which a server stops WAL replay. */
interface Recovery {
  stop: RecoveryStop
  timeline: TargetTimeline
}

/**
 * Describes how far a restore in place replays WAL. Must be JSON-serializable, because it is passed between activities.
 */
export interface InPlaceRecoveryTarget {
  /** Describes the target in the restore report. */
  description: string
  /**
   * The target at which WAL replay stops on the temporary server that prepares the restored data directory. By default,
   * replay stops at the end of the backup, where the data can be compared with the manifest.
   */
  stagingTarget?: ReplayStopTarget
  /**
   * The recovery settings for the live server, which continues WAL replay after its data directory was replaced. Set
   * only for the target `endOfLog`. For other targets, a temporary server has already replayed all required WAL.
   */
  liveRecovery?: Recovery
  /** The newest WAL segment in the archive, which the live server must reach. Set only for the target `endOfLog`. */
  lastSegment?: { name: string; timeline: number; segmentBytes: number }
}

/**
 * Determines how far a restore in place replays WAL. Without a target, replay stops at the end of the backup.
 * @throws TARGET_OUT_OF_RANGE if the backup and the archive cannot reach the target.
 * @throws TARGET_AMBIGUOUS if no single timeline can be chosen.
 */
export async function planInPlaceRecovery(
  archive: WalArchive,
  { manifest, options }: Pick<RestoreJob<unknown>, 'manifest' | 'options'>,
): Promise<InPlaceRecoveryTarget> {
  const listing = await archive.archive(manifest.consistency.systemId)
  const to = toWalTarget(options)
  if (!to) return { description: `the end of ${manifest.id}, without later writes` }
  if (!to.endOfLog) {
    const stagingTarget = { ...to, timeline: selectTimeline(listing, manifest, to) }
    return { description: describeTarget(stagingTarget), stagingTarget }
  }
  const { timeline } = planReplay(listing, manifest, { ...to, timeline: findNewestTimeline(listing, manifest) })
  const name = newestSegment(listing, timeline)
  return {
    description: `the end of the archive on timeline ${timeline}${name === undefined ? '' : `, ${name}`}`,
    liveRecovery: { stop: to, timeline: toTargetTimeline(timeline, listing) },
    lastSegment: name === undefined ? undefined : { name, timeline, segmentBytes: listing.segmentBytes },
  }
}

/**
 * Returns the timeline that reaches a recovery target. If several timelines qualify, picks the newest, which is the
 * timeline that the cluster actually followed.
 */
function selectTimeline(listing: WalArchiveListing, manifest: Manifest, to: ReplayStopTarget): number {
  try {
    return planReplay(listing, manifest, to).timeline
  } catch (error) {
    if (!hasErrorCode(error, 'TARGET_AMBIGUOUS')) throw error
    return planReplay(listing, manifest, { ...to, timeline: findNewestTimeline(listing, manifest) }).timeline
  }
}

/**
 * Returns the newest timeline in the WAL archive whose history includes the whole backup, up to the restore point that
 * marks its end. Returns the backup's own timeline if no later timeline qualifies.
 */
function findNewestTimeline(listing: WalArchiveListing, manifest: Manifest): number {
  const base = pitrBaseFromManifest(manifest)
  const toRestorePoint = { ...base, lsnStop: manifest.consistency.lsn ?? base.lsnStop }
  const later = listBranchTimelines(listing).filter((timeline) =>
    isInTimelineHistory(toRestorePoint, timeline, listing),
  )
  return Math.max(base.timeline, ...later)
}

export const AUTO_CONF = 'postgresql.auto.conf'
export const STAGING_CONFIG_FILES = ['holdfast.conf', 'holdfast_hba.conf', 'holdfast_ident.conf', SCRATCH_SETTINGS_FILE]
const RECOVERY_BLOCK_BEGIN = '# recovery by Holdfast; these lines are removed when the server accepts writes'
const RECOVERY_BLOCK_END = '# end of recovery by Holdfast'
/**
 * The lines that keep subscriptions from starting. They outlast the recovery block, until the subscriptions are
 * disabled.
 */
const SUBSCRIPTION_HOLD =
  '# Holdfast holds the restored subscriptions; remove the next line once they are disabled\nmax_logical_replication_workers = 0\n'

/**
 * Removes the configuration of the temporary server from the staged cluster in `<stagingDir>/data`. Its
 * postgresql.auto.conf becomes the backup's, followed by the recovery settings.
 *
 * @param version - The PostgreSQL version of the backup, such as `15.18`.
 */
export async function configureStagedCluster(
  stagingDir: string,
  { osUser, version }: { osUser?: string; version?: string },
  { stop, timeline }: Recovery,
  restoreCommand: string,
): Promise<void> {
  const staged = join(stagingDir, 'data')
  for (const name of [...STAGING_CONFIG_FILES, 'postmaster.opts']) await rm(join(staged, name), { force: true })
  const recovery = formatSettings({
    ...recoverySettings(stop, timeline),
    recovery_target_action: 'promote',
    restore_command: restoreCommand,
    // Clients must not read intermediate states. It also keeps recovery from stopping if the source had higher limits,
    // such as `max_connections`.
    hot_standby: 'off',
    recovery_min_apply_delay: '0',
    recovery_end_command: '',
    archive_cleanup_command: '',
    ...getTablespaceSettings(version),
  })
  const preserved = stripRecoverySettings(await readFile(join(stagingDir, RESTORED_SETTINGS), 'utf8'))
  await replaceAutoConf(
    staged,
    `${endLine(preserved)}${RECOVERY_BLOCK_BEGIN}\n${recovery}${RECOVERY_BLOCK_END}\n`,
    osUser,
  )
}

const endLine = (text: string): string => text.replace(/[^\n]$/, '$&\n')

async function editAutoConf(
  dataDir: string,
  osUser: string | undefined,
  edit: (text: string) => string,
): Promise<void> {
  const text = await readFile(join(dataDir, AUTO_CONF), 'utf8')
  if (edit(text) !== text) await replaceAutoConf(dataDir, edit(text), osUser)
}

/**
 * Puts the settings of the live postgresql.auto.conf, if it exists, before the recovery settings of a staged cluster.
 * Idempotent.
 */
export async function refreshAutoConf(dataDir: string, staged: string, osUser: string | undefined): Promise<void> {
  const live = await readFile(join(dataDir, AUTO_CONF), 'utf8').catch(ifMissing(undefined))
  if (live === undefined) return
  await editAutoConf(
    staged,
    osUser,
    (text) => endLine(stripRecoverySettings(live)) + text.slice(text.indexOf(RECOVERY_BLOCK_BEGIN)),
  )
}

/** Makes a staged cluster start without logical replication workers. */
export const addSubscriptionHold = (staged: string, osUser: string | undefined): Promise<void> =>
  editAutoConf(staged, osUser, (text) => text + SUBSCRIPTION_HOLD)

/** Undoes `addSubscriptionHold`, with effect from the next start. */
export const removeSubscriptionHold = (dataDir: string, osUser: string | undefined): Promise<void> =>
  editAutoConf(dataDir, osUser, (text) => text.replace(SUBSCRIPTION_HOLD, ''))

const RECOVERY_BLOCK = new RegExp(`${RECOVERY_BLOCK_BEGIN}\n[\\s\\S]*?${RECOVERY_BLOCK_END}\n`, 'g')

/** Removes the recovery settings from postgresql.auto.conf after recovery has finished. */
export const removeRecoverySettings = (dataDir: string, osUser: string | undefined): Promise<void> =>
  editAutoConf(dataDir, osUser, (text) => text.replace(RECOVERY_BLOCK, ''))

async function replaceAutoConf(dataDir: string, text: string, osUser: string | undefined): Promise<void> {
  const file = join(dataDir, AUTO_CONF)
  // Set the owner before the rename, so that PostgreSQL can read the file after a crash at any step.
  const staged = `${file}.new`
  await rm(staged, { force: true })
  await writeSynced(staged, text, 0o600, 'wx')
  await giveToPostgres(staged, osUser)
  await renameDurably(staged, file)
}

/**
 * Strips the lines of an earlier restore, the recovery settings added by pgBackRest, and any leftover
 * `recovery_target*` lines.
 */
export function stripRecoverySettings(text: string): string {
  const lines = text
    .replace(RECOVERY_BLOCK, '')
    .replace(SUBSCRIPTION_HOLD, '')
    .replace(/^# Recovery settings generated by pgBackRest[\s\S]*/m, '')
    .split('\n')
  return lines.filter((line) => !/^\s*recovery_target/.test(line)).join('\n')
}

/**
 * Builds a `restore_command` in which only exit code 1 (segment not found) ends replay. Every other failure exits with
 * 255 and stops the server. PostgreSQL would otherwise treat the failure as the end of the archive and promote without
 * the remaining WAL.
 */
export function buildStrictRestoreCommand(fromArchive: string, bundledWalDir: string | undefined): string {
  return preferBundledWal(`${fromArchive}; s=$?; [ $s -le 1 ] || exit 255; exit $s`, bundledWalDir)
}
