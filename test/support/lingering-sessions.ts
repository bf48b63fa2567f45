/** Finds sessions that Holdfast has left open on a PostgreSQL server. */
import type { Cluster } from '../../scripts/toolbox/postgres.ts'
import { becomesTrue } from '../../src/util/concurrency/wait.ts'

/**
 * Returns the name and last query of each session that is still open after 30 s. A backend exits some time after its
 * client.
 */
export async function lingeringSessions(cluster: Cluster): Promise<string[]> {
  const sql = `select application_name || ': ' || query as session from pg_stat_activity where application_name like 'holdfast%'`
  const sessions = async () => (await cluster.query(sql)).map(({ session }) => String(session))
  const haveEnded = await becomesTrue(async () => (await sessions()).length === 0, {
    timeoutMs: 30_000,
    label: 'the sessions to end',
  })
  return haveEnded ? [] : sessions()
}
