/** Connects to one site of a failover group and inspects its processes, role and WAL position. Read-only. */
import type { SiteServer } from '../config/nodes.ts'
import type { FailoverGroupConfig, SiteConfig } from '../config/schema.ts'
import { errors, messageOf } from '../core/errors.ts'
import {
  type Client,
  formatConnection,
  queryRow,
  queryRows,
  queryValue,
  withClient,
} from '../postgres/connection/client.ts'
import { resolvePostgresUser, sandboxPostgres } from '../postgres/instance/isolated-instance.ts'
import { findBinDir, readDataDirVersion, type WithPrograms } from '../postgres/programs.ts'
import { psqlEnvironment } from '../postgres/connection/session-settings.ts'
import { callPeer, probePort } from '../util/network/circuit-breaker.ts'
import type { Command } from '../util/process/command.ts'
import { processesIn } from '../util/process/find-processes.ts'
import type { Endpoint } from '../util/process/sandbox.ts'
import { isStartBlocked, readSiteControlData, type SiteControlData } from './control-data.ts'
import { readEpoch } from './epoch.ts'
import { readFollowedTimeline } from './followed-timeline.ts'
import { readPromotionRecords } from './promotion-records.ts'

/**
 * A configured site with its name, the group's database settings with resolved secrets, and a cancellation signal. For
 * a Patroni cluster, it has the host, the address and the paths of one node.
 */
export interface Site extends WithPrograms<SiteServer> {
  name: string
  /** All nodes, if the site is a Patroni cluster. */
  cluster?: SiteServer[]
  database: FailoverGroupConfig['database']
  /** The slots of the group's WAL receivers, which belong on the primary. */
  streamSlots?: readonly string[]
  signal?: AbortSignal
  /**
   * Set only in a rehearsal, whose restored data is untrusted. `peer` is the other server, and `toolsDir` a directory
   * for programs.
   */
  sandbox?: { peer: Endpoint; toolsDir: string }
}

/**
 * Returns the directory of a site's PostgreSQL programs: the configured `binDir`, or else the installation that matches
 * the version of the data directory. If this host has no data directory for the site, any version is accepted. Does not
 * throw if the programs are missing.
 */
export async function resolveSiteBinDir({ binDir, dataDir }: Pick<SiteConfig, 'binDir' | 'dataDir'>): Promise<string> {
  if (binDir !== undefined) return binDir
  const version = (await readDataDirVersion(dataDir)) ?? (await readDataDirVersion(`${dataDir}.before-rewind`))
  const fitting = findBinDir({ version, server: version !== undefined })
  return fitting.catch(() => `/usr/lib/postgresql/${version ?? 15}/bin`)
}

/** Returns the site as each of its nodes, or only the site itself if it is a single server. */
export const listNodes = <S extends Site>(site: S): S[] =>
  site.cluster?.map((node) => ({ ...site, ...node, binDir: site.binDir })) ?? [site]

/** Returns the `host` and `port` parameters that list every node of a site, for libpq to try in turn. */
export function formatNodeAddresses(site: Site): { host: string; port: string } {
  const nodes = listNodes(site)
  const hasOnePort = nodes.every(({ port }) => port === site.port)
  return {
    host: nodes.map(({ address }) => address).join(),
    port: hasOnePort ? String(site.port) : nodes.map(({ port }) => port).join(),
  }
}

/**
 * Returns the node that accepts writes or streams from the other site. Returns `site` itself if there is none. Never
 * throws.
 */
export async function findLeader<S extends Site>(site: S): Promise<S> {
  if (!site.cluster) return site
  const requireLeader = async (node: S) => {
    const { role } = await withSite(node, (client) => readNodeRole(client, site.database.slot))
    return role === 'replica' ? Promise.reject(new Error(role)) : node
  }
  return Promise.any(listNodes(site).map(requireLeader)).catch(() => site)
}

export interface SiteState {
  /** True if any process uses the data directory, regardless of the PID file. */
  running: boolean
  pids: number[]
  /** The server's role, or `down` if the role query fails. After such a failure, `answer` holds the error message. */
  role: 'primary' | 'standby' | 'down'
  answer?: string
  timeline?: number
  /** The end of WAL on a primary, the replay position on a standby, or the latest checkpoint of a stopped cluster. */
  lsn?: string
  controlState?: string
  walLevel?: string
  systemId?: string
  isFenced: boolean
  epoch: number
  promotedEpoch?: number
}

/** Returns a libpq connection string with the site's address and SSL mode, and the parameters that are defined. */
export function formatSiteConnection(site: Site, parameters: Record<string, string | undefined>): string {
  return formatConnection({ host: site.address, port: String(site.port), sslmode: site.database.sslmode }, parameters)
}

/**
 * Returns the libpq connection string of the group's user. It may contain the password, so never pass it as a
 * command-line argument.
 */
export function siteConnectionString(site: Site, options: { dbname?: string; timeoutSeconds?: number } = {}): string {
  const { user, password, dbname } = site.database
  const timeout = String(options.timeoutSeconds ?? 5)
  const login = { user, dbname: options.dbname ?? dbname, password: password || undefined }
  return formatSiteConnection(site, { ...login, application_name: 'holdfast', connect_timeout: timeout })
}

/**
 * Returns the environment for psql. Sets `role` to `none`, which overrides any default role that the database owner has
 * configured.
 */
export const sitePsqlEnvironment = (site: Site) => psqlEnvironment(siteConnectionString(site), { role: 'none' })

/** The GSSENCRequest message. A server answers it with one byte, without a login and without an entry in its log. */
const PROBE_MESSAGE = Buffer.from('0000000804d21630', 'hex')

/**
 * Runs `use` in a session on the site. A statement may take any time, as long as the server answers new connections.
 * @throws SOURCE_UNREACHABLE if the connection fails, or if the server goes silent.
 */
export function withSite<T>(site: Site, use: (client: Client) => Promise<T>): Promise<T> {
  const { address: host, port } = site
  const server = `${host}:${port}`
  const peer = {
    key: `postgres://${server}`,
    probe: (signal: AbortSignal) => probePort({ host, port }, PROBE_MESSAGE, signal),
    createError: () =>
      errors.sourceUnreachable(`Cannot connect to ${server}: the server does not answer`, { object: server }),
  }
  return callPeer(peer, (signal) => withClient(siteConnectionString(site), { signal, isDirect: true }, use))
}

/**
 * Runs one statement in a new session on the site, and returns its rows.
 * @throws SOURCE_UNREACHABLE if the connection fails.
 */
export function querySite<Row extends object>(site: Site, sql: string, ...values: unknown[]): Promise<Row[]> {
  return withSite(site, (client) => queryRows<Row>(client, sql, ...values))
}

/** Returns the operating system user for running PostgreSQL programs on the site. */
export const siteUser = (site: Site): string | undefined => resolvePostgresUser(site.osUser)

/**
 * Returns a command that runs as the site's user. In a rehearsal it runs in a sandbox with `dataDir`, because the
 * server can write its configuration files, which name libraries and commands.
 */
export async function toSiteCommand(
  site: Site,
  command: Command,
  { dataDir = site.dataDir, needsPeer = false } = {},
): Promise<Command> {
  if (!site.sandbox) return { ...command, user: siteUser(site) }
  // A process in the data directory would count as a part of the server.
  const { toolsDir, peer } = site.sandbox
  return sandboxPostgres(command, { dir: toolsDir, writable: [dataDir], peers: needsPeer ? [peer] : [] })
}

/** Lists the PIDs of the processes that use the site's data directory, in ascending order. */
export async function listSitePids(site: { dataDir: string }): Promise<number[]> {
  return (await processesIn(site.dataDir)).map(({ pid }) => pid).sort((a, b) => a - b)
}

/** Returns the state of a site. Must run on the site's host. A server that does not answer is reported as `down`. */
export async function inspectSite(site: Site): Promise<SiteState> {
  const [pids, isFenced, epoch, answer] = await Promise.all([
    listSitePids(site),
    isStartBlocked(site),
    readEpoch(site),
    queryRole(site),
  ])
  const control = await readSiteControlData(site).catch(() => undefined)
  const { promotedEpoch } = await readPromotionRecords(site)
  const state = { ...stateFromControlData(control), ...answer }
  if (state.role !== 'primary' && state.timeline !== undefined)
    state.timeline = await readFollowedTimeline(site, state.timeline, answer.lsn)
  return { running: pids.length > 0, pids, isFenced, epoch, promotedEpoch, ...state }
}

function stateFromControlData(control: SiteControlData | undefined): Partial<SiteState> {
  if (!control) return {}
  const { state, systemId, timeline, checkpointLsn, raw } = control
  return { controlState: state, systemId, timeline, lsn: checkpointLsn, walLevel: raw['wal_level setting'] }
}

const POSITION_SQL = `select pg_is_in_recovery() as standby,
  case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end::text as lsn,
  case when pg_is_in_recovery()
    then (select greatest(min_recovery_end_timeline, (select timeline_id from pg_control_checkpoint()),
      (select received_tli from pg_stat_wal_receiver)) from pg_control_recovery())
    else ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int end as timeline`

async function queryRole(site: Site): Promise<Pick<SiteState, 'role' | 'answer' | 'lsn' | 'timeline'>> {
  try {
    const { standby, lsn, timeline } = await withSite(site, readPosition)
    return { role: standby ? 'standby' : 'primary', lsn: lsn ?? undefined, timeline }
  } catch (error) {
    return { role: 'down', answer: messageOf(error) }
  }
}

interface SitePosition {
  standby: boolean
  lsn: string | null
  timeline: number
}

/**
 * Reads the role, WAL position and timeline in one statement. A standby that is not streaming may report an outdated
 * timeline, which {@link readFollowedTimeline} corrects.
 */
export const readPosition = (client: Client): Promise<SitePosition> => queryRow(client, POSITION_SQL)

/**
 * Reads the role and the timeline of a server.
 *
 * @param slot - For a node of a cluster, the group's slot. A node in recovery is the `standby` of the other site if it
 *   is configured to stream through that slot, and otherwise a `replica` of its own leader.
 */
export async function readNodeRole(client: Client, slot: string | undefined) {
  const { standby, timeline } = await readPosition(client)
  const isReplica = standby && slot !== undefined && (await queryValue(client, 'show primary_slot_name')) !== slot
  return { role: isReplica ? 'replica' : standby ? 'standby' : 'primary', timeline } as const
}
