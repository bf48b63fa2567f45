/** Checks that a cluster archives its WAL, and forces a WAL switch to bring the archive up to date. */
import { errors, HoldfastError } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import type { HealthCheckResult, SourcePreflightCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type Client, withClient } from '../../postgres/client.ts'
import type { WalArchive } from './engine.ts'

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
  /** Name of the archiving program, which must appear in `archive_command`. */
  program?: string
}

/** Returns one preflight check per archiving setting. Each failed check says how to correct the setting. */
export function checkArchiveHealth(
  health: ArchiveHealth,
  { rpoSeconds, command, program = 'pgbackrest' }: ArchiveExpectations,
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
  if (!archiveCommand.includes(program)) {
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

/** Time that a segment may take to reach the archive before the archiver counts as unhealthy. */
export const ARCHIVE_TIMEOUT_MS = 120_000
/** PostgreSQL runs a failing `archive_command` this many times and then pauses for a minute. */
const MAX_ARCHIVE_FAILURES = 3

/**
 * Switches to a new WAL segment and waits until the finished segment is archived.
 *
 * Commits a small transaction first, because recovery to a time needs a commit after that time and an idle database has none.
 *
 * @returns The name of the finished segment.
 * @throws ARCHIVE_UNHEALTHY if `archive_command` keeps failing or `ARCHIVE_TIMEOUT_MS` passes.
 */
export async function switchWalAndAwaitArchive(
  engine: Pick<WalArchive, 'hasWal'>,
  connection: string,
  { signal, onProgress }: DriverContext,
): Promise<string> {
  return withClient(connection, {}, async (client) => {
    const before = await readArchiverStats(client)
    await client.query(`select pg_logical_emit_message(true, 'holdfast', 'mark')`)
    // The timeline is not read from the control file, which is out of date until the first checkpoint after a promotion.
    const { rows } = await client.query<{ wal: string }>('select pg_walfile_name(pg_switch_wal()) as wal')
    const { wal } = rows[0] as { wal: string }
    const isArchived = async () => {
      onProgress({ phase: `archive ${wal}` })
      const { last, failures, failedWal } = await readArchiverStats(client)
      // `last` is null if the last archived file is not a segment, such as a backup history file. Only the archive can answer then.
      if ((last === null || last >= wal) && (await engine.hasWal(wal))) return true
      if (failures - before.failures >= MAX_ARCHIVE_FAILURES)
        throw notArchivedError(wal, `archive_command failed ${failures - before.failures} times meanwhile, on ${failedWal}`)
      return false
    }
    await until(isArchived, { timeoutMs: ARCHIVE_TIMEOUT_MS, everyMs: 200, what: `${wal} to be archived`, signal }).catch(
      (cause: unknown) => {
        const late = cause instanceof HoldfastError && cause.code === 'PROCESS_TIMEOUT'
        throw late ? notArchivedError(wal, `that took longer than ${ARCHIVE_TIMEOUT_MS / 1000} s`, cause) : cause
      },
    )
    return wal
  })
}

interface ArchiverStats {
  last: string | null
  failures: number
  failedWal: string | null
}

async function readArchiverStats(client: Client): Promise<ArchiverStats> {
  const { rows } = await client.query<ArchiverStats>(`
    select case when last_archived_wal ~ '^[0-9A-F]{24}$' then last_archived_wal end as last, failed_count::int as failures,
      last_failed_wal as "failedWal" from pg_stat_archiver`)
  return rows[0] as ArchiverStats
}

function notArchivedError(wal: string, why: string, cause?: unknown): HoldfastError {
  return errors.archiveUnhealthy(`the WAL segment ${wal} did not reach the archive: ${why}`, {
    object: wal,
    cause,
    next: 'read the log of PostgreSQL for the output of archive_command; run holdfast doctor',
  })
}
