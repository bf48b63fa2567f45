/** Checks the WAL archiver and the replication slots of a running site. */
import { messageOf } from '../../core/errors.ts'
import type { HealthCheckResult } from '../../core/records/driver-results.ts'
import type { StanzaRepositories } from '../../drivers/postgres-physical/pgbackrest/wal-commands.ts'
import { queryRow } from '../../postgres/connection/client.ts'
import { checkIdleSlots } from '../lag-and-slots.ts'
import { type Site, siteConnectionString } from '../site.ts'
import { checkProbePrivileges } from '../watch/probe.ts'
import { checkWalCommands } from './wal-commands.ts'

/**
 * Checks the archiver, the commands that use `archive`, idle replication slots, and the privileges of the probes. A
 * failed query is reported as a failed check.
 */
export async function checkServerHealth(site: Site, archive?: StanzaRepositories): Promise<HealthCheckResult[]> {
  const asFailedCheck = (name: string) => (error: unknown) => ({
    name: `${name} of ${site.name}`,
    ok: false,
    detail: `does not answer: ${messageOf(error)}`,
    next: 'grant pg_monitor to the user of the failover group',
  })
  const checks = await Promise.all([
    checkSiteArchiver(site).catch(asFailedCheck('archive')),
    checkWalCommands(site, archive).catch(asFailedCheck('WAL commands')),
    checkIdleSlots(site).catch(asFailedCheck('slots')),
    checkProbePrivileges(site).catch(asFailedCheck('probes')),
  ])
  return checks.flat()
}

interface ArchiverRow {
  mode: string
  configured: boolean
  /**
   * True if the server archives WAL in its current role. A standby with `archive_mode = on` archives nothing, and its
   * archiver statistics date from its time as a primary.
   */
  sends: boolean
  failing: boolean
  failedWal: string | null
  failedAt: Date | null
  count: number
  seconds: number
  /** True if the segment that cannot be archived belongs to an earlier timeline. */
  old: boolean
}

const ARCHIVER_SQL = `
  select current_setting('archive_mode') as mode,
    current_setting('archive_command') not in ('', '(disabled)') or coalesce(current_setting('archive_library', true), '') <> '' as configured,
    current_setting('archive_mode') = 'always' or (current_setting('archive_mode') = 'on' and not pg_is_in_recovery()) as sends,
    coalesce(last_failed_time > coalesce(last_archived_time, '-infinity'), false) as failing,
    last_failed_wal as "failedWal", last_failed_time as "failedAt", waiting.count, waiting.seconds,
    coalesce(not pg_is_in_recovery() and left(last_failed_wal, 8) <
      case when not pg_is_in_recovery() then left(pg_walfile_name(pg_current_wal_lsn()), 8) end, false) as old
  from pg_stat_archiver, (
    select count(*)::int as count, coalesce(extract(epoch from clock_timestamp() - min(modification)), 0)::int as seconds
    from pg_ls_archive_statusdir() where name like '%.ready') as waiting`

/**
 * How long a WAL segment may wait before the archiver counts as behind. Some delay is normal, because a busy server
 * always has a segment waiting.
 */
const MAX_ARCHIVE_DELAY_SECONDS = 60

export async function checkSiteArchiver(site: Site): Promise<HealthCheckResult> {
  const row = await queryRow<ArchiverRow>(siteConnectionString(site), ARCHIVER_SQL)
  const name = `archive of ${site.name}`
  const failed = (detail: string, next: string): HealthCheckResult => ({ name, ok: false, detail, next })
  if (row.mode === 'off') return { name, ok: true, detail: 'archive_mode is off' }
  if (!row.configured)
    return failed(
      `archive_mode is ${row.mode} and archive_command is empty: WAL is kept until the disk is full`,
      'set archive_command',
    )
  if (!row.sends) return { name, ok: true, detail: 'archiving starts when the site becomes the primary' }
  const backlog = `${row.count} WAL segments wait to be archived, the oldest for ${row.seconds} s`
  if (row.failing)
    return failed(
      `archiving ${row.failedWal} fails: last tried at ${row.failedAt?.toISOString()}; ${backlog}`,
      archiverFailureHint(row, site),
    )
  if (row.count > 0 && row.seconds > MAX_ARCHIVE_DELAY_SECONDS)
    return failed(
      backlog,
      'find out why archive_command is slow: until it has caught up, the newest writes cannot be recovered',
    )
  return { name, ok: true, detail: row.count === 0 ? 'the archive has every finished segment' : backlog }
}

function archiverFailureHint({ failedWal, old }: ArchiverRow, { dataDir }: Pick<Site, 'dataDir'>): string {
  const log = 'read the output of archive_command in the PostgreSQL server log'
  if (!old) return log
  const status = `${dataDir}/pg_wal/archive_status/${failedWal}`
  return `${log}. If the archive has a different file with this name, the archived file is complete and predates a failover. Mark the segment as archived: mv ${status}.ready ${status}.done`
}
