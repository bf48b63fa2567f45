import { setTimeout as delay } from 'node:timers/promises'
import { HoldfastError } from '../../core/errors.ts'
import type { DriverContext } from '../driver.ts'
import { withClient } from '../postgres-common/connect.ts'
import { terminateNamedSessions } from '../postgres-logical/capture.ts'
import { ARCHIVE_TIMEOUT_MS } from '../postgres-physical/switch-wal.ts'
import { asPolling } from '../../process/watchdog.ts'

/**
 * Terminates the WAL sender named `sender` if it waits for an archiver that makes no progress. At the end of a backup, pg_basebackup waits
 * until its WAL is archived, and PostgreSQL has no timeout for that wait.
 *
 * Archiver failures are not counted: PostgreSQL retries after a minute, and a backup that took hours is worth that wait.
 *
 * @returns The error to report, or undefined once `signal` aborts.
 */
export async function watchArchiver(
  connection: string,
  sender: string,
  { signal, onProgress }: DriverContext,
): Promise<HoldfastError | undefined> {
  let last: { archived: string; at: number } | undefined
  while (await delay(last ? 1_000 : 5_000, true, { signal }).catch(() => false)) {
    // A refused connection must not fail a running backup, so ignore the error and poll again.
    const archived = await asPolling(() => readArchivedCountIfWaiting(connection, sender)).catch(() => undefined)
    if (archived === undefined || signal.aborted) continue
    if (archived !== last?.archived) last = { archived, at: performance.now() }
    onProgress({ phase: 'wait for the archive' })
    if (performance.now() - last.at < ARCHIVE_TIMEOUT_MS) continue
    const isEnded = await terminateNamedSessions(connection, [sender]).then(
      () => true,
      () => false,
    )
    if (isEnded) return archiverStalledError()
  }
  return undefined
}

/** Returns the number of files that the server has archived, or undefined if the WAL sender is not waiting for the archiver. */
async function readArchivedCountIfWaiting(connection: string, sender: string): Promise<string | undefined> {
  const { rows } = await withClient(connection, {}, (client) =>
    client.query<{ archived: string }>(
      `select archived_count::text as archived from pg_stat_archiver, pg_stat_activity
       where application_name = $1 and wait_event = 'BackupWaitWalArchive'`,
      [sender],
    ),
  )
  return rows[0]?.archived
}

const archiverStalledError = () =>
  new HoldfastError('ARCHIVE_UNHEALTHY', `Cannot finish the backup: PostgreSQL has archived no WAL for ${ARCHIVE_TIMEOUT_MS / 1000} s`, {
    object: 'archive_command',
    next: 'read the log of PostgreSQL for the output of archive_command; run holdfast doctor',
  })
