/** Names the sessions of a backup, so that a retry can terminate the sessions that a killed worker left behind. */
import { hash } from 'node:crypto'
import { queryRows } from './client.ts'

/**
 * Returns a name that is stable across the attempts of a run. It includes a hash of the source, because backups of two sources that start
 * in the same second have the same id.
 */
export function buildRunName({ name, connection, config }: { name: string; connection: string; config: object }, id: string): string {
  const source = hash('sha256', JSON.stringify([name, connection, config]))
  return `${id}-${source.slice(0, 8)}`
}

/**
 * Terminates every session whose `application_name` equals one of the names, or starts with one followed by a space. A role needs no
 * privilege to terminate its own sessions.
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
