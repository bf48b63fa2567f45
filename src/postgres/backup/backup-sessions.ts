/**
 * Helpers for the backups of both PostgreSQL drivers: naming and terminating backup sessions, and recording the current
 * WAL position.
 */
import { hash } from 'node:crypto'
import { queryRows, queryValue, withClient } from '../connection/client.ts'
import { listConfiguredServers, parseConnection } from '../connection/conninfo.ts'

/**
 * Returns the name that identifies the database sessions of one backup. The name is unique per source and backup ID,
 * and stays the same across retries, also if they select another server or get another password.
 */
export function buildRunName(
  { name, connection, config }: { name: string; connection: string; config: object },
  id: string,
): string {
  // Backup IDs are timestamps, so two sources can have the same ID.
  const source = hash(
    'sha256',
    JSON.stringify([name, listConfiguredServers(connection), parseConnection(connection)['dbname'], config]),
  )
  return `${id}-${source.slice(0, 8)}`
}

/**
 * Terminates every session whose `application_name` equals one of the names, or starts with one followed by a space. A
 * role needs no privilege to terminate its own sessions.
 */
export async function terminateNamedSessions(connection: string, applicationNames: readonly string[]): Promise<void> {
  if (applicationNames.length === 0) return
  await queryRows(
    connection,
    `select pg_catalog.pg_terminate_backend(a.pid) from pg_catalog.pg_stat_activity a
       where a.pid <> pg_catalog.pg_backend_pid()
         and exists (select from unnest($1::text[]) as name where pg_catalog.starts_with(a.application_name || ' ', name || ' '))`,
    applicationNames,
  )
}

/**
 * Creates a restore point named `label` and returns `{ lsn, restorePoint }`. On a standby, or if the role lacks the
 * privilege, returns only the current `lsn`.
 */
export async function markWalPosition(connection: string, label: string): Promise<Record<string, string>> {
  return withClient(connection, {}, async (client): Promise<Record<string, string>> => {
    const canCreate =
      "select has_function_privilege('pg_create_restore_point(text)', 'execute') and not pg_is_in_recovery()"
    if (await queryValue<boolean>(client, canCreate))
      return { lsn: await queryValue(client, 'select pg_create_restore_point($1)::text', label), restorePoint: label }
    const position =
      'select (case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_insert_lsn() end)::text'
    return { lsn: (await queryValue<string | null>(client, position)) ?? '' }
  })
}
