/** Checks that a cluster archives its WAL, and forces a WAL switch to bring the archive up to date. */
import { errors } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type Client, queryRow, queryValue, withClient } from '../../postgres/connection/client.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import type { SourcePreflightCheck } from '../../driver-kit/job.ts'
import { noteCheck, requiredCheck } from '../../driver-kit/checks.ts'
import type { ArchiverDescription, WalArchive } from './engine.ts'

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
  /** The oldest file that waits to be archived, if the archiver has made no progress for `ARCHIVE_TIMEOUT_MS`. */
  stalledWal?: string
  /** Bytes of WAL written after the last archived segment. */
  pendingBytes?: number
}

const ARCHIVE_HEALTH_SQL = `
  select current_setting('wal_level') as "walLevel", current_setting('archive_mode') as "archiveMode", current_setting('archive_command') as "archiveCommand",
    (select setting::int from pg_settings where name = 'archive_timeout') as "archiveTimeoutSeconds",
    last_archived_wal as "lastArchivedWal", last_archived_time as "lastArchivedAt", last_failed_wal as "lastFailedWal", last_failed_time as "lastFailedAt",
    coalesce(last_failed_time > coalesce(last_archived_time, '-infinity'), false) as failing
  from pg_stat_archiver`

/** Reads the archiving settings and `pg_stat_archiver`. */
export async function readArchiveHealth(client: Client): Promise<ArchiveHealth> {
  const health = Object.fromEntries(
    Object.entries(await queryRow(client, ARCHIVE_HEALTH_SQL))
      .filter(([, value]) => value !== null)
      .map(([key, value]) => [key, value instanceof Date ? value.toISOString() : value]),
  ) as unknown as ArchiveHealth
  const stalledWal = await findStalledWal(client)
  return {
    ...health,
    ...(stalledWal && { stalledWal }),
    pendingBytes: await readPendingWalBytes(client, health.lastArchivedWal),
  }
}

/**
 * `pg_stat_archiver` counts no failure if `archive_command` hangs, is killed, or is not found. Only the waiting files
 * show that. Returns undefined if the role may not list them.
 *
 * @see https://www.postgresql.org/docs/current/continuous-archiving.html#BACKUP-ARCHIVING-WAL
 */
async function findStalledWal(client: Client): Promise<string | undefined> {
  const canList = `select has_function_privilege('pg_catalog.pg_ls_archive_statusdir()', 'execute') and not pg_is_in_recovery()`
  if (!(await queryValue<boolean>(client, canList))) return undefined
  const { rows } = await client.query<{ name: string }>(
    `select left(f.name, -length('.ready')) as name from pg_ls_archive_statusdir() as f, pg_stat_archiver as a
     where f.name like '%.ready' and greatest(f.modification, a.last_archived_time) < now() - $1 * interval '1 millisecond'
     order by f.name limit 1`,
    [ARCHIVE_TIMEOUT_MS],
  )
  return rows[0]?.name
}

/**
 * Returns the reason why a server does not archive its WAL, or undefined if it does. Applies the same checks as the
 * preflight of a backup.
 *
 * @throws SOURCE_UNREACHABLE if the server cannot be reached.
 */
export async function findArchiverFailure(connection: string, expected: ArchiverDescription, signal: AbortSignal) {
  const health = await withClient(connection, { signal }, readArchiveHealth)
  const failed = checkArchiveHealth(health, expected).find(({ required, ok }) => required && !ok)
  // The command can contain credentials, and the status is sent to notification channels.
  return (
    failed &&
    (failed.name.startsWith('archive_command')
      ? `archive_command is not a valid ${expected.program} command`
      : failed.detail)
  )
}

async function readPendingWalBytes(client: Client, wal: string | undefined): Promise<number | undefined> {
  if (!wal || !/^[0-9A-F]{24}$/.test(wal)) return undefined
  const { rows } = await client.query<{ bytes: number }>(
    `select greatest(0, pg_wal_lsn_diff(pg_current_wal_lsn(), '0/0'::pg_lsn) - (('x' || substr($1, 9, 8))::bit(32)::bigint::numeric * 4294967296
      + (('x' || substr($1, 17, 8))::bit(32)::bigint + 1) * (select setting::bigint from pg_settings where name = 'wal_segment_size')))::float8 as bytes
     where not pg_is_in_recovery()`,
    [wal],
  )
  return rows[0]?.bytes
}

/**
 * Returns one preflight check per WAL archiving setting. Each failed check says how to correct the setting.
 */
export function checkArchiveHealth(
  health: ArchiveHealth,
  expected: ArchiverDescription & { rpoSeconds?: number },
): SourcePreflightCheck[] {
  const { walLevel, archiveMode, archiveCommand } = health
  const isReplayable = ['replica', 'logical'].includes(walLevel)
  const isOn = archiveMode !== 'off'
  const problem = findCommandProblem(archiveCommand, expected.program)
  const command = `archive_command is ${problem ?? `"${archiveCommand}"`}`
  return [
    requiredCheck(
      'wal_level',
      isReplayable,
      `wal_level is ${walLevel}`,
      'set wal_level = replica and restart, to allow WAL replay',
    ),
    requiredCheck(
      'archive_mode',
      isOn,
      `archive_mode is ${archiveMode}`,
      'set archive_mode = on and restart, to enable WAL archiving',
    ),
    requiredCheck(
      'archive_command',
      problem === undefined,
      command,
      `set archive_command = '${expected.command}' and reload`,
    ),
    ...(expected.checkCommand && problem === undefined ? [expected.checkCommand(archiveCommand)] : []),
    checkArchiveTimeout(health.archiveTimeoutSeconds, expected.rpoSeconds),
    ...(isOn ? [checkArchiverStatus(health)] : []),
  ]
}

function findCommandProblem(command: string, program: string): string | undefined {
  if (command === '' || command === '(disabled)') return 'empty'
  if (/^\s*(\/usr)?(\/bin\/)?(true|false|:|exit 0)\s*$/.test(command))
    return `"${command}", which does not archive anything`
  return command.includes(program) ? undefined : `"${command}", which is not ${program}`
}

function checkArchiveTimeout(seconds: number, rpoSeconds = Infinity): SourcePreflightCheck {
  const detail =
    seconds === 0
      ? 'archive_timeout is 0: a segment is archived only when it is full'
      : `archive_timeout is ${seconds} s`
  const reason =
    rpoSeconds === Infinity
      ? 'while the database is idle, its last writes are not archived'
      : `you may lose at most ${rpoSeconds} s (objectives.rpo)`
  const next = `set archive_timeout = ${Math.max(1, Math.min(60, rpoSeconds))}s and reload: ${reason}`
  return noteCheck('archive_timeout', seconds > 0 && seconds <= rpoSeconds, detail, next)
}

function checkArchiverStatus(health: ArchiveHealth): SourcePreflightCheck {
  const { failing, lastFailedWal, lastFailedAt, lastArchivedWal, lastArchivedAt, pendingBytes } = health
  if (failing || health.stalledWal) {
    const problem = failing
      ? `${lastFailedWal} at ${lastFailedAt}`
      : `${health.stalledWal} has waited for more than ${ARCHIVE_TIMEOUT_MS / 1000} s without progress`
    const detail = `archiving fails: ${problem}; the last archived segment is ${lastArchivedWal ?? 'none'}`
    const next =
      "read the output of archive_command in the PostgreSQL log, then run the command manually as the server's OS user"
    return requiredCheck('archiver', false, detail, next)
  }
  if (!lastArchivedWal)
    return noteCheck('archiver', false, 'nothing has been archived yet', 'run select pg_switch_wal(), then check again')
  const pending = pendingBytes === undefined ? '' : `; ${pendingBytes} bytes of WAL since`
  return requiredCheck('archiver', true, `${lastArchivedWal} was archived at ${lastArchivedAt}${pending}`)
}

/** Time that a segment may take to reach the archive before the archiver counts as unhealthy. */
export const ARCHIVE_TIMEOUT_MS = 120_000
/** Next step to show in an error if the server does not archive its WAL. */
export const ARCHIVER_HINT = 'check the PostgreSQL log for the output of archive_command; run holdfast doctor'
/**
 * Number of `archive_command` failures after which Holdfast stops waiting for a segment. After three failures,
 * PostgreSQL's archiver waits a minute before it retries.
 */
const MAX_ARCHIVE_FAILURES = 3

/**
 * Switches to a new WAL segment and waits until the finished segment is archived.
 *
 * Commits a small transaction first, because recovery to a time needs a commit after that time and an idle database has
 * none.
 *
 * @returns The name of the finished segment.
 * @throws ARCHIVE_UNHEALTHY if `archive_command` keeps failing or `ARCHIVE_TIMEOUT_MS` passes.
 */
export function switchWalAndAwaitArchive(
  job: DriverContext & { connection: string },
  archive: Pick<WalArchive, 'hasWal' | 'isStreamed'>,
): Promise<string> {
  return withClient(job.connection, {}, async (client) => {
    const before = await readArchiverStats(client)
    // The segment must be archived especially when a synchronous standby is down.
    await client.query('set synchronous_commit = local')
    await client.query(`select pg_logical_emit_message(true, 'holdfast', 'mark')`)
    // The timeline is not read from the control file, which is out of date until the first checkpoint after a
    // promotion.
    const wal = await queryValue(client, 'select pg_walfile_name(pg_switch_wal())')
    const notArchivedError = (reason: string) =>
      errors.archiveUnhealthy(`the WAL segment ${wal} did not reach the archive: ${reason}`, {
        object: wal,
        next: archive.isStreamed ? 'see why the WAL is not streamed: holdfast status' : ARCHIVER_HINT,
      })
    // The archiver may first have to work through older segments.
    let backlogPosition = ''
    const isArchived = async () => {
      job.onProgress({ phase: `archive ${wal}` })
      if (archive.isStreamed) return archive.hasWal(wal)
      const { last, failures, failedWal } = await readArchiverStats(client)
      // `last` is null if the last archived file is not a segment, such as a backup history file. Only the archive can
      // answer then.
      if ((last === null || last >= wal) && (await archive.hasWal(wal))) return true
      if (last !== null && last < wal) backlogPosition = last
      const newFailures = failures - before.failures
      if (newFailures >= MAX_ARCHIVE_FAILURES)
        throw notArchivedError(`archive_command failed ${newFailures} times, most recently on ${failedWal}`)
      return false
    }
    if (
      await becomesTrue(isArchived, {
        timeoutMs: ARCHIVE_TIMEOUT_MS,
        everyMs: 200,
        label: `${wal} to be archived`,
        getProgress: () => backlogPosition,
        signal: job.signal,
      })
    )
      return wal
    throw notArchivedError(`timed out after ${ARCHIVE_TIMEOUT_MS / 1000} s`)
  })
}

const readArchiverStats = (client: Client) =>
  queryRow<{ last: string | null; failures: number; failedWal: string | null }>(
    client,
    `select case when last_archived_wal ~ '^[0-9A-F]{24}$' then last_archived_wal end as last, failed_count::int as failures,
      last_failed_wal as "failedWal" from pg_stat_archiver`,
  )
