/**
 * PostgreSQL settings for a restored instance: the recovery target, the limits required by the control file, and
 * isolation from the source's configuration.
 */
import { chmod, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { run } from '../../util/process/run.ts'
import type { ReplayStopTarget } from '../../driver-kit/job.ts'
import { giveToPostgres, resolvePostgresUser } from '../../postgres/instance/isolated-instance.ts'
import { parseControlData } from '../../postgres/programs.ts'
import { formatSettings } from '../../postgres/server/server-settings.ts'

/**
 * Where replay stops: at a restore target, or at the end of the backup (`immediate`). Convert a time with `findTimeStop`
 * first.
 */
export type RecoveryStop = (ReplayStopTarget & { isInclusive?: boolean }) | { immediate: true }

/**
 * Value of `recovery_target_timeline`. PostgreSQL accepts a timeline above 1 only if its history file exists. The value
 * `current` means the timeline of the backup, and needs no history file.
 */
export type TargetTimeline = number | 'current'

/** Returns the `recovery_target*` settings that pause replay at `stop`. */
export function recoverySettings(stop: RecoveryStop, timeline: TargetTimeline): Record<string, string> {
  return { ...targetSettings(stop), recovery_target_timeline: String(timeline), recovery_target_action: 'pause' }
}

function targetSettings(stop: RecoveryStop): Record<string, string> {
  if ('immediate' in stop) return { recovery_target: 'immediate' }
  // A record that starts at the LSN is already past the target, and an inclusive target would replay it.
  if (stop.lsn !== undefined)
    return { recovery_target_lsn: stop.lsn, recovery_target_inclusive: stop.isInclusive ? 'on' : 'off' }
  if (stop.xid !== undefined) return { recovery_target_xid: stop.xid }
  if (stop.name !== undefined) return { recovery_target_name: stop.name }
  if (stop.endOfLog) return {}
  throw errors.inputInvalid('the target has no lsn, xid, name or latest', { object: 'target' })
}

/**
 * Replaces postgresql.auto.conf with the given settings, which then apply no matter how the instance is started.
 * Discards the settings that ALTER SYSTEM and pgBackRest wrote to the file.
 */
export async function writeAutoConf(dataDir: string, settings: Record<string, string>, osUser?: string): Promise<void> {
  const file = join(dataDir, 'postgresql.auto.conf')
  await writeFile(file, `# written by Holdfast: an isolated instance\n${formatSettings(settings)}`)
  await chmod(file, 0o600)
  await giveToPostgres(file, osUser)
}

/** Quotes a word for the shell, and escapes `%`, which PostgreSQL expands in `restore_command`. */
export const quoteCommandWord = (word: string): string => quoteShellArg(word).replaceAll('%', '%%')

/** Settings of every restored instance, in addition to its recovery settings. */
export const RESTORED_INSTANCE_SETTINGS = {
  hot_standby: 'on',
  wal_level: 'replica',
  lc_messages: 'C',
  log_timezone: 'UTC',
  log_line_prefix: '%m [%p] ',
  log_min_messages: 'warning',
  // The instance is only read, so background workers must not change or freeze rows, and durability is not needed.
  autovacuum: 'off',
  fsync: 'off',
  wal_keep_size: '0',
  max_logical_replication_workers: '0',
} as const

export type ControlFileFields = Readonly<Record<string, string>>

/** Runs pg_controldata and returns its values by label. The server does not have to be running. */
export async function readControlData(dataDir: string, binDir: string, osUser?: string): Promise<ControlFileFields> {
  const user = resolvePostgresUser(osUser)
  const { stdout } = await run({
    program: join(binDir, 'pg_controldata'),
    args: [dataDir],
    env: { LC_ALL: 'C' },
    user,
    cwd: '/',
  })
  return parseControlData(stdout)
}

/** Settings that must not be lower during recovery than on the primary, mapped to their labels in pg_controldata. */
const PRIMARY_SETTING_LABELS = {
  max_connections: 'max_connections setting',
  max_worker_processes: 'max_worker_processes setting',
  max_wal_senders: 'max_wal_senders setting',
  max_prepared_transactions: 'max_prepared_xacts setting',
  max_locks_per_transaction: 'max_locks_per_xact setting',
  track_commit_timestamp: 'track_commit_timestamp setting',
} as const

/** Returns the settings that a restored instance must take over from the source in order to start and replay WAL. */
export function getRequiredSettings(control: ControlFileFields): Record<string, string> {
  const inherited = Object.entries(PRIMARY_SETTING_LABELS).flatMap(([setting, line]) =>
    control[line] === undefined ? [] : [[setting, control[line]]],
  )
  // Replay on a subscriber tracks each replication origin. The control file does not record the source's limit.
  const originLimit =
    Number(control['pg_control version number']) >= 1800 ? 'max_active_replication_origins' : 'max_replication_slots'
  return {
    ...Object.fromEntries(inherited),
    [originLimit]: '1000',
    ...getWalSizeSettings(Number(control['Bytes per WAL segment'])),
  }
}

/**
 * Returns the setting that lets recovery restart after it has created a tablespace inside the data directory (see
 * wal-guard.mjs).
 *
 * @param version - The PostgreSQL version of the backup, such as `15.18`. Versions before 14.5 have neither the setting
 *   nor the check.
 */
export const getTablespaceSettings = (version = ''): Record<string, string> =>
  /^14\.[0-4]\b/.test(version) ? {} : { allow_in_place_tablespaces: 'on' }

/**
 * Returns higher values for `min_wal_size` and `max_wal_size` if the WAL segments are too large for the defaults.
 * PostgreSQL does not start if either setting is below two segments.
 */
function getWalSizeSettings(segmentBytes: number): Record<string, string> {
  const twoSegmentsMb = (2 * segmentBytes) / 1024 ** 2
  return twoSegmentsMb > 80
    ? { min_wal_size: `${twoSegmentsMb}MB`, max_wal_size: `${Math.max(twoSegmentsMb, 1024)}MB` }
    : {}
}
