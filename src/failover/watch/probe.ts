/** Probes the server of a site over the network, with one short read-only session. */
import type { SiteProbe } from '../../contract/group-watch.ts'
import { messageOf } from '../../core/errors.ts'
import type { HealthCheckResult } from '../../core/records/driver-results.ts'
import { parseHistory, type TimelineFork } from '../../core/wal/lsns.ts'
import { type Client, queryColumn, queryRow, queryValue, withClient } from '../../postgres/connection/client.ts'
import { historyFileName } from '../../postgres/replication/wal-files.ts'
import { epochFolder } from '../epoch.ts'
import { probePort } from '../fence/connection-probes.ts'
import { parsePromotionRecords } from '../promotion-records.ts'
import { listNodes, querySite, readNodeRole, readPosition, type Site, siteConnectionString } from '../site.ts'

/** The time from the start of one probe to the start of the next. */
export const PROBE_INTERVAL_MS = 5_000
const SESSION_TIMEOUT_MS = 4_000

const CAN_LIST_SQL = `pg_has_role('pg_read_server_files', 'usage')
  and has_function_privilege('pg_ls_dir(text, bool, bool)', 'execute') as "canList"`

/**
 * A WAL receiver asks an idle primary for a reply after half of its timeout. Its status is null for a role without
 * `pg_monitor`.
 */
const STATE_SQL = `select current_setting('transaction_read_only')::bool as "isReadOnly",
  exists (select from pg_stat_wal_receiver, cast(current_setting('wal_receiver_timeout') as interval) as timeout
    where status is null or status = 'streaming' and (timeout = '0' or now() < last_msg_receipt_time + timeout / 2 + '5s')) as "isReceiving",
  (select 1000 * extract(epoch from clock_timestamp() - last_msg_receipt_time)::float8 from pg_stat_wal_receiver
    where status = 'streaming') as "silentMs",
  extract(epoch from clock_timestamp() - pg_last_xact_replay_timestamp())::float8 as "replayAgeSeconds",
  (select system_identifier::text from pg_control_system()) as "systemId",
  has_function_privilege('pg_read_file(text)', 'execute') as "canRead",
  ${CAN_LIST_SQL}`

type StateRow = Record<'isReadOnly' | 'isReceiving' | 'canList' | 'canRead', boolean> &
  Record<'silentMs' | 'replayAgeSeconds', number | null> & { systemId: string }

/**
 * Returns the state of a site's server within about five seconds. Never throws. The session is not kept open, because
 * it would delay a smart shutdown, and would not show whether the server still accepts connections.
 */
export async function probeSite(site: Site): Promise<SiteProbe> {
  if (!site.cluster) return probeServer(site)
  const probes = await Promise.all(listNodes(site).map(probeServer))
  const [best] = probes.toSorted((a, b) => STATES_BY_RANK.indexOf(a.state) - STATES_BY_RANK.indexOf(b.state))
  const promotedEpoch = Math.max(...probes.map((probe) => probe.promotedEpoch ?? 0)) || undefined
  // Patroni starts a timeline with each election, so a later timeline does not show that one site replaced the other.
  return { ...(best as SiteProbe), forks: undefined, promotedEpoch }
}

/** A cluster has the first of these states that any of its nodes has. */
const STATES_BY_RANK: SiteProbe['state'][] = [
  'primary',
  'read-only',
  'standby',
  'leaderless',
  'hung',
  'rejecting',
  'unreachable',
  'stopped',
]

async function probeServer(site: Site): Promise<SiteProbe> {
  const signal = AbortSignal.timeout(SESSION_TIMEOUT_MS)
  try {
    return await withClient(siteConnectionString(site), { signal, applicationName: 'holdfast-watch' }, (client) =>
      readState(client, site),
    )
  } catch (error) {
    const isTimeout = signal.aborted
    const port = await probePort(site, PROBE_INTERVAL_MS - SESSION_TIMEOUT_MS)
    if (port !== 'open') return { state: port === 'refused' ? 'stopped' : 'unreachable' }
    return isTimeout ? { state: 'hung' } : { state: 'rejecting', error: messageOf(error).slice(0, 300) }
  }
}

async function readState(client: Client, site: Site): Promise<SiteProbe> {
  const { standby, timeline, lsn } = await readPosition(client)
  const row = await queryRow<StateRow>(client, STATE_SQL)
  const walLsn = lsn ?? undefined
  // The privilege is checked first, because a denied call would add an error to the server log with each probe.
  const readRecords = async () =>
    parsePromotionRecords(
      row.canList ? await queryColumn(client, 'select pg_ls_dir($1, true, false)', epochFolder(site)) : [],
    )
  if (site.cluster && (await readNodeRole(client, site.database.slot)).role === 'replica')
    return { state: 'leaderless', promotedEpoch: (await readRecords()).promotedEpoch }
  if (standby) {
    const ages = { silentMs: row.silentMs ?? undefined, replayAgeSeconds: row.replayAgeSeconds ?? undefined }
    return { state: 'standby', walLsn, ...ages, error: row.isReceiving ? undefined : 'not streaming' }
  }
  const forks = row.canRead ? await readForks(client, timeline) : undefined
  return {
    state: row.isReadOnly ? 'read-only' : 'primary',
    walLsn,
    timeline,
    systemId: row.systemId,
    forks,
    ...(await readRecords()),
  }
}

/** Returns undefined if the history file is missing. Timeline 1 has none. */
async function readForks(client: Client, timeline: number): Promise<TimelineFork[] | undefined> {
  if (timeline === 1) return []
  return queryValue(client, 'select pg_read_file($1)', `pg_wal/${historyFileName(timeline)}`).then(
    parseHistory,
    () => undefined,
  )
}

/**
 * Returns a failed check if the probes may not read the promotion records of a site. Throws if the site does not
 * answer.
 */
export async function checkProbePrivileges(site: Site): Promise<HealthCheckResult[]> {
  const [row] = await querySite<Pick<StateRow, 'canList'>>(site, `select ${CAN_LIST_SQL}`)
  const detail = `${site.database.user} may not list server files, so an old primary would not be fenced when its host returns`
  return row?.canList
    ? []
    : [{ name: `probes of ${site.name}`, ok: false, detail, next: 'run the grants that holdfast doctor prints' }]
}
