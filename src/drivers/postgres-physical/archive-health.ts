/** Checks that a cluster archives its WAL, and forces a WAL switch to bring the archive up to date. */
import { type Client, withClient } from '../postgres-common/connect.ts'
import type { HealthCheckResult, SourcePreflightCheck } from '../driver.ts'

export interface ArchiveHealth {
  walLevel: string
  archiveMode: string
  archiveCommand: string
  archiveTimeoutSeconds: number
  lastArchivedWal?: string
  lastArchivedAt?: string
  lastFailedWal?: string
  lastFailedAt?: string
  /** True if the latest archiving attempt failed. */
  failing: boolean
  /** Time since the last file was archived, by the server's clock. */
  ageSeconds?: number
  /** Bytes of WAL written after the last archived segment. */
  pendingBytes?: number
}

const ARCHIVE_HEALTH_SQL = `
  select current_setting('wal_level') as "walLevel", current_setting('archive_mode') as "archiveMode", current_setting('archive_command') as "archiveCommand",
    (select setting::int from pg_settings where name = 'archive_timeout') as "archiveTimeoutSeconds",
    last_archived_wal as "lastArchivedWal", last_archived_time as "lastArchivedAt", last_failed_wal as "lastFailedWal", last_failed_time as "lastFailedAt",
    coalesce(last_failed_time > coalesce(last_archived_time, '-infinity'), false) as failing,
    extract(epoch from clock_timestamp() - last_archived_time)::float8 as "ageSeconds"
  from pg_stat_archiver`

/** Connects to the cluster and calls `readArchiveHealth`. */
export async function fetchArchiveHealth(connection: string): Promise<ArchiveHealth> {
  return withClient(connection, {}, readArchiveHealth)
}

/** Reads the archiving settings and `pg_stat_archiver`. */
export async function readArchiveHealth(client: Client): Promise<ArchiveHealth> {
  const { rows } = await client.query(ARCHIVE_HEALTH_SQL)
  const found = Object.fromEntries(
    Object.entries(rows[0] as Record<string, unknown>)
      .filter(([, value]) => value !== null)
      .map(([key, value]) => [key, value instanceof Date ? value.toISOString() : value]),
  ) as unknown as ArchiveHealth
  const pendingBytes = await readPendingWalBytes(client, found.lastArchivedWal)
  return pendingBytes === undefined ? found : { ...found, pendingBytes }
}

async function readPendingWalBytes(client: Client, wal: string | undefined): Promise<number | undefined> {
  if (!wal || !/^[0-9A-F]{24}$/.test(wal)) return undefined
  const { rows } = await client.query<{ bytes: string }>(
    `
    select greatest(0, pg_wal_lsn_diff(pg_current_wal_lsn(), '0/0'::pg_lsn) - (('x' || substr($1, 9, 8))::bit(32)::bigint::numeric * 4294967296
      + (('x' || substr($1, 17, 8))::bit(32)::bigint + 1) * (select setting::bigint from pg_settings where name = 'wal_segment_size')))::text as bytes
    where not pg_is_in_recovery()`,
    [wal],
  )
  return rows[0] ? Number(rows[0].bytes) : undefined
}

export interface ArchiveExpectations {
  rpoSeconds?: number
  /** The `archive_command` to recommend. */
  command: string
  /** Name of the archiving program. Its first word must appear in `archive_command`. */
  program?: string
}

/** Returns one preflight check per archiving setting. Each failed check says how to correct the setting. */
export function checkArchiveHealth(
  health: ArchiveHealth,
  { rpoSeconds, command, program = 'pgbackrest archive-push' }: ArchiveExpectations,
): (HealthCheckResult & { required: boolean })[] {
  const mode = health.archiveMode !== 'off'
  return [
    requiredCheck(
      'wal_level',
      ['replica', 'logical'].includes(health.walLevel),
      `wal_level is ${health.walLevel}`,
      'set wal_level = replica and restart: minimal WAL cannot be replayed',
    ),
    requiredCheck(
      'archive_mode',
      mode,
      `archive_mode is ${health.archiveMode}`,
      'set archive_mode = on and restart: without it no WAL leaves the host',
    ),
    checkArchiveCommand(health, command, program),
    checkArchiveTimeout(health, rpoSeconds),
    ...(mode ? [checkArchiverStatus(health)] : []),
  ]
}

function checkArchiveCommand(
  { archiveCommand }: ArchiveHealth,
  command: string,
  program: string,
): HealthCheckResult & { required: boolean } {
  const name = 'archive_command'
  if (archiveCommand === '' || archiveCommand === '(disabled)')
    return requiredCheck(name, false, 'archive_command is empty', `set archive_command = '${command}' and reload`)
  if (/^\s*(\/usr)?(\/bin\/)?(true|false|:|exit 0)\s*$/.test(archiveCommand)) {
    return requiredCheck(
      name,
      false,
      `archive_command is "${archiveCommand}", which does not archive anything`,
      `set archive_command = '${command}' and reload`,
    )
  }
  if (!archiveCommand.includes(program.split(' ')[0] ?? '')) {
    return requiredCheck(
      name,
      false,
      `archive_command is "${archiveCommand}", which is not ${program}`,
      `set archive_command = '${command}' and reload`,
    )
  }
  return requiredCheck(name, true, `archive_command is "${archiveCommand}"`)
}

function checkArchiveTimeout({ archiveTimeoutSeconds: seconds }: ArchiveHealth, rpoSeconds: number | undefined): SourcePreflightCheck {
  const detail = seconds === 0 ? 'archive_timeout is 0: a segment is archived only when it is full' : `archive_timeout is ${seconds} s`
  const ok = rpoSeconds === undefined ? seconds > 0 : seconds > 0 && seconds <= rpoSeconds
  const goal = rpoSeconds === undefined ? '60s' : `${Math.max(1, Math.min(60, rpoSeconds))}s`
  const why =
    rpoSeconds === undefined
      ? 'while the database is idle, its last writes are not archived'
      : `you may lose at most ${rpoSeconds} s (objectives.rpo)`
  return {
    ...requiredCheck('archive_timeout', ok, detail, `set archive_timeout = ${goal} and reload: ${why}`),
    required: false,
    report: 'note',
  }
}

function checkArchiverStatus(health: ArchiveHealth): SourcePreflightCheck {
  const { failing, lastFailedWal, lastFailedAt, lastArchivedWal, lastArchivedAt } = health
  if (failing) {
    return requiredCheck(
      'archiver',
      false,
      `archiving fails: ${lastFailedWal} at ${lastFailedAt}; the last archived segment is ${lastArchivedWal ?? 'none'}`,
      'read the output of archive_command in the log of PostgreSQL, then run it by hand as the user of the server',
    )
  }
  if (!lastArchivedWal)
    return {
      ...requiredCheck('archiver', false, 'nothing has been archived yet', 'run select pg_switch_wal(), then check again'),
      required: false,
      report: 'note',
    }
  return requiredCheck(
    'archiver',
    true,
    `${lastArchivedWal} was archived at ${lastArchivedAt}${health.pendingBytes === undefined ? '' : `; ${health.pendingBytes} bytes of WAL since`}`,
  )
}

function requiredCheck(name: string, ok: boolean, detail: string, next?: string): HealthCheckResult & { required: boolean } {
  return { name, ok, detail, required: true, ...(ok || next === undefined ? {} : { next }) }
}
