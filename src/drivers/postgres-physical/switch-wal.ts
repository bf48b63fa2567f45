import { HoldfastError } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import type { DriverContext } from '../driver.ts'
import { type Client, withClient } from '../postgres-common/connect.ts'
import type { WalArchive } from './engine.ts'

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
  return new HoldfastError('ARCHIVE_UNHEALTHY', `the WAL segment ${wal} did not reach the archive: ${why}`, {
    object: wal,
    cause,
    next: 'read the log of PostgreSQL for the output of archive_command; run holdfast doctor',
  })
}
