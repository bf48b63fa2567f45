import { messageOf } from '../../core/errors.ts'
import { currentWatchdog, progressWatchdog, watchRequest } from '../../process/watchdog.ts'
import { describeConnection, formatConnection, parseConnection, withDatabase } from './words.ts'

/** Runs the statement with `name` as $1 in a new session, and returns the number of rows. */
type SessionQuery = (connection: string, sql: string, name: string) => Promise<number>

let countRows: SessionQuery = async () => 0

export function setSessionQuery(query: SessionQuery): void {
  countRows = query
}

const SESSIONS = `from pg_stat_activity where starts_with(application_name || ' ', $1 || ' ')`

/**
 * Finds sessions whose statement is running and is not waiting for its client or another session. Excludes pg_dump's COPY, whose output is
 * a better sign of progress, and statements younger than 100 ms, which may be polls.
 *
 * @see https://www.postgresql.org/docs/current/monitoring-stats.html#WAIT-EVENT-TABLE
 */
const WORKING_SESSIONS_SQL = `select ${SESSIONS} and state = 'active'
  and coalesce(wait_event_type, '') not in ('Client', 'Lock', 'Activity') and wait_event is distinct from 'SyncRep'
  and query !~ '^COPY .* TO stdout;$' and coalesce(query_start, backend_start) < clock_timestamp() - interval '100 ms'`

/** Matches the names that a backup assigns to the sessions of one attempt: `holdfast <run name> <attempt>`. */
const UNIQUE_NAME = /^holdfast \S+-[0-9a-f]{8} \d+/
/** PostgreSQL truncates names to 63 bytes, and the watchdog id needs 9 of them. */
const NAME_LENGTH = 54

/**
 * Returns the `application_name` for a new session. Under a watchdog the name is unique to the attempt, so that the watchdog can detect the
 * session's activity and terminate it after a stall.
 */
export function sessionName(connection: string, options: { applicationName?: string; database?: string } = {}): string {
  const wanted = options.applicationName ?? parseConnection(connection)['application_name'] ?? 'holdfast'
  const watchdog = currentWatchdog()
  if (!watchdog) return wanted
  const name = UNIQUE_NAME.test(wanted) ? wanted : `${wanted.replace(/[^ -~]/g, '?').slice(0, NAME_LENGTH)} ${watchdog.id}`
  if (!progressWatchdog()) return name
  // Override `application_name`, so that the probe does not match its own session.
  const server = formatConnection({
    ...parseConnection(options.database === undefined ? connection : withDatabase(connection, options.database)),
    application_name: 'holdfast watchdog',
  })
  const resource = { isWorking: () => isWorking(server, name), stop: () => terminateSessions(server, name) }
  watchdog.watch(resource, `${name} ${server}`)
  return name
}

/**
 * Counts activity of the sessions called `name` as progress until `request` settles. For programs that set their own `application_name`.
 */
export function watchSessions<T>(connection: string, name: string, request: Promise<T>): Promise<T> {
  return watchRequest({ isWorking: () => isWorking(connection, name) }, request)
}

const isWorking = async (connection: string, name: string): Promise<boolean> =>
  (await countRows(connection, WORKING_SESSIONS_SQL, name)) > 0

async function terminateSessions(connection: string, name: string): Promise<void> {
  await countRows(connection, `select pg_terminate_backend(pid) ${SESSIONS}`, name).catch((error: unknown) => {
    // A scratch instance or staging database may already have been removed, along with its sessions.
    if (/ENOENT|does not exist|shutting down/.test(messageOf(error))) return
    throw new Error(
      `Its sessions on ${describeConnection(connection)} could not be ended and may still hold locks. End them there with: ` +
        `select pg_terminate_backend(pid) from pg_stat_activity where application_name like '${name}%'`,
    )
  })
}
