/** Reads the timeline of a running server, and its ancestry if the role may see it. */
import type { TimelinePosition } from '../../core/records/schemas.ts'
import { parseHistory, parseSegmentTimeline, type TimelineFork } from '../../core/wal/lsns.ts'
import { type Client, queryRow, queryValue, withClient } from '../connection/client.ts'
import { historyFileName } from './wal-files.ts'

const PRIVILEGES_SQL = `select pg_is_in_recovery() as "isStandby",
  has_function_privilege('pg_control_system()', 'execute') and has_function_privilege('pg_control_checkpoint()', 'execute') as "canReadControl",
  has_function_privilege('pg_read_binary_file(text)', 'execute') as "canReadFiles",
  (select r.rolreplication from pg_roles r where r.rolname = session_user) as "canReplicate"`

// The control file names the previous timeline until the first checkpoint after a promotion.
const PRIMARY_SQL = `select s.system_identifier::text as "systemId", pg_walfile_name(pg_current_wal_insert_lsn()) as wal,
  pg_current_wal_insert_lsn()::text as lsn from pg_control_system() s`

// No function returns the timeline of the replay position, so a standby reports its last restartpoint.
const STANDBY_SQL = `select s.system_identifier::text as "systemId", lpad(to_hex(c.timeline_id), 8, '0') as wal,
  c.checkpoint_lsn::text as lsn from pg_control_system() s, pg_control_checkpoint() c`

/**
 * A managed server may revoke or lack the WAL functions: insufficient privilege, feature not supported, undefined
 * function.
 */
const UNAVAILABLE_SQLSTATES = ['42501', '0A000', '42883']

type Privileges = Record<'isStandby' | 'canReadControl' | 'canReadFiles' | 'canReplicate', boolean>

/**
 * Returns the position of a server in its history, or undefined if the server does not show it to this role. `forks` is
 * absent unless the timeline is 1, or the role has REPLICATION or may execute `pg_read_binary_file(text)`.
 *
 * @param client - A session outside a transaction.
 * @param connection - The connection string of that session, for a replication connection.
 */
export async function readTimelinePosition(
  client: Client,
  connection: string,
  signal: AbortSignal,
): Promise<TimelinePosition | undefined> {
  const { isStandby, canReadControl, canReadFiles, canReplicate } = await queryRow<Privileges>(client, PRIVILEGES_SQL)
  if (!canReadControl) return undefined
  const row = await queryRow<{ systemId: string; wal: string; lsn: string }>(
    client,
    isStandby ? STANDBY_SQL : PRIMARY_SQL,
  ).catch((error) => {
    if (UNAVAILABLE_SQLSTATES.includes(error.code)) return undefined
    throw error
  })
  if (!row) return undefined
  const timeline = parseSegmentTimeline(row.wal)

  const readFile = () =>
    queryValue<Buffer>(client, 'select pg_read_binary_file($1::text)', `pg_wal/${historyFileName(timeline)}`)
  const askWalSender = () =>
    withClient(connection, { signal, isReplication: true }, async (sender) => {
      return (await sender.query<{ content: string | Buffer }>(`TIMELINE_HISTORY ${timeline}`)).rows[0]?.content
    })
  let forks: TimelineFork[] | undefined = timeline === 1 ? [] : undefined
  if (!forks && (canReadFiles || canReplicate)) {
    // The file may have been deleted, and all WAL senders may be in use. The ancestry is then unknown, which is no
    // reason to fail a backup.
    const content = await (canReadFiles ? readFile() : askWalSender()).catch(() => signal.throwIfAborted())
    const parsed = parseHistory(String(content ?? ''))
    if (parsed.length > 0) forks = parsed
  }
  return { systemId: row.systemId, timeline, lsn: row.lsn, forks, isStandby: isStandby || undefined }
}
