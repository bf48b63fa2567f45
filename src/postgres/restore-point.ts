/** Records a server's WAL position at the barrier of a recovery set. */
import { queryValue, withClient } from './client.ts'

/**
 * Creates a restore point named `label` and returns `{ lsn, restorePoint }`. On a standby, or if the role lacks the privilege, returns only
 * the current `lsn`.
 */
export async function markWalPosition(connection: string, label: string): Promise<Record<string, string>> {
  return withClient(connection, {}, async (client): Promise<Record<string, string>> => {
    const canCreate = "select has_function_privilege('pg_create_restore_point(text)', 'execute') and not pg_is_in_recovery()"
    if (await queryValue<boolean>(client, canCreate))
      return { lsn: await queryValue(client, 'select pg_create_restore_point($1)::text', label), restorePoint: label }
    const position = 'select (case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_insert_lsn() end)::text'
    return { lsn: (await queryValue<string | null>(client, position)) ?? '' }
  })
}
