import { readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { withClient } from '../postgres-common/connect.ts'

/**
 * Describes the replication slots and subscriptions that a restore in place affects. Slots are read from the files of the replaced cluster,
 * which may be stopped or damaged. Subscriptions can be listed only if the server is running.
 */
export async function describeReplicationEffects(replaced: string | undefined, connection: string): Promise<string[]> {
  const slots = replaced === undefined ? [] : await readdir(join(replaced, 'pg_replslot')).catch(() => [])
  const subscriptions = await withClient(connection, { timeoutMs: 5_000 }, async (client) => {
    const { rows } = await client.query<{ name: string }>(
      `select format('%I in %I', subname, datname) as name from pg_subscription join pg_database d on d.oid = subdbid order by 1`,
    )
    return rows.length > 0 && `the subscriptions ${rows.map(({ name }) => name).join(', ')}`
  }).catch(() => 'subscriptions, if the cluster has any,')
  return [
    slots.length > 0 && `the replication slots ${slots.sort().join(', ')} are lost, so create them again and resynchronize their consumers`,
    subscriptions && `${subscriptions} lose the changes after the restored moment, so drop them, empty their tables and create them again`,
  ].filter((effect) => effect !== false)
}
