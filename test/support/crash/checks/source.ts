/** Checks that a run left no sessions, slots, prepared transactions or databases on a source's server. */
import { until } from '../../../../src/util/concurrency/wait.ts'
import type { Row } from '../../../../scripts/toolbox/postgres.ts'

export interface Server {
  query(sql: string): Promise<Row[]>
}

const SESSIONS = `select application_name || ': ' || left(query, 60) as session from pg_stat_activity
  where backend_type = 'client backend' and pid <> pg_backend_pid()`
const OTHERS = `select 'slot ' || slot_name as found from pg_replication_slots where slot_name <> all($slots)
  union all select 'prepared transaction ' || gid from pg_prepared_xacts
  union all select 'database ' || datname from pg_database where datname ~ '_(pre_)?restore_' and datname <> all($databases)`

export interface AllowedObjects {
  slots?: readonly string[]
  databases?: readonly string[]
}

/**
 * Returns the leftovers on a PostgreSQL server. First waits up to 30 s for sessions to end, because a killed client is
 * noticed late.
 */
export async function serverProblems(
  server: Server,
  { slots = [], databases = [] }: AllowedObjects = {},
): Promise<string[]> {
  let sessions: string[] = []
  await until(
    async () => {
      sessions = (await server.query(SESSIONS)).map(({ session }) => `session ${String(session)}`)
      return sessions.length === 0
    },
    { timeoutMs: 30_000, everyMs: 200, label: 'the sessions to end' },
  ).catch(() => {})
  const others = await server.query(
    OTHERS.replace('$slots', sqlTextArray(slots)).replace('$databases', sqlTextArray(databases)),
  )
  return [...sessions, ...others.map(({ found }) => String(found))]
}

const sqlTextArray = (names: readonly string[]) => `array[${names.map((name) => `'${name}'`).join(', ')}]::text[]`
