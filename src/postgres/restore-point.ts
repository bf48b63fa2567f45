/** Records a server's WAL position at the barrier of a recovery set. */
import { withClient } from './client.ts'

/**
 * Creates a restore point named `label` and returns `{ lsn, restorePoint }`. On a standby, or if the role lacks the privilege, returns only
 * the current `lsn`.
 */
export async function markWalPosition(connection: string, label: string): Promise<Record<string, string>> {
  return withClient(connection, {}, async (client) => {
    const privilege = await client.query<{ may: boolean }>(
      "select has_function_privilege('pg_create_restore_point(text)', 'execute') and not pg_is_in_recovery() as may",
    )
    const canCreateRestorePoint = privilege.rows[0]?.may === true
    const { rows } = await client.query<{ lsn: string }>(
      canCreateRestorePoint
        ? { text: 'select pg_create_restore_point($1)::text as lsn', values: [label] }
        : 'select (case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_insert_lsn() end)::text as lsn',
    )
    return { lsn: rows[0]?.lsn ?? '', ...(canCreateRestorePoint && { restorePoint: label }) }
  })
}
