/** Checks the sources and their PostgreSQL servers. */
import { join } from 'node:path'
import { TLSSocket } from 'node:tls'
import { isLoopbackOrSocket } from '../../util/network/local-address.ts'
import { listArchiveOwners, listPostgresSources } from '../../config/lookup.ts'
import {
  type Config,
  type FailoverGroupConfig,
  isCluster,
  type PostgresSourceConfig,
  usesPgbackrest,
} from '../../config/schema.ts'
import { applyRestoreLogin } from '../../config/restore-credentials.ts'
import { isDropped } from '../../config/discovery/server-sources.ts'
import { findSourceGroup, listSourceNodes } from '../../config/sites.ts'
import { isAccessiblePath } from '../../util/filesystem/missing-files.ts'
import { isLiteralSecret, resolveSecret } from '../../util/settings/secrets.ts'
import { createSilentContext } from '../../core/progress.ts'
import { formatRestoreLoginHint, RESTORE_ROLE } from '../../core/shell.ts'
import type { HealthCheckResult } from '../../core/records/driver-results.ts'
import {
  type Client,
  type ConnectionParams,
  parseConnection,
  queryRow,
  selectServer,
  withClient,
} from '../../postgres/connection/client.ts'
import { resolveParameters } from '../../postgres/connection/connection-parameters.ts'
import { listDatabases, OWN_DATABASE } from '../../postgres/server/list-databases.ts'
import { type ConnectedSource, findCoverageGaps } from '../../config/database-coverage.ts'
import { adviseOnPartial, adviseOnUnlisted, groupPartialDatabases } from '../status/database-reasons.ts'
import { detectProvider } from '../../postgres/server/providers.ts'
import { run } from '../../util/process/run.ts'
import { parseMajorVersion, findBinDir, readProgramVersion } from '../../postgres/programs.ts'
import { checkSlotWalLimit } from '../../failover/lag-and-slots.ts'
import { listStreamSlots } from '../../temporal/wal-streams.ts'
import { checkServerHealth } from '../../failover/checks/archiver-and-slots.ts'
import { findClusterManager } from '../../failover/checks/cluster-managers.ts'
import { findSiteArchive } from '../../failover/checks/wal-commands.ts'
import { siteConnectionString, resolveSiteBinDir, type Site } from '../../failover/site.ts'
import type { EngineRepository } from '../../driver-kit/description.ts'
import { getTraits } from '../../drivers/registry.ts'
import { readStanzaSettings } from '../../drivers/postgres-physical/pgbackrest/config-file.ts'
import { readServerProblems } from '../status/server-problems.ts'
import { checkSiteLoss } from '../status/site-loss.ts'
import { createConnection } from '../../util/network/temporal-connection.ts'
import type { OpenedServices } from '../../history/opened-services.ts'
import { isPostgresDatabaseEmpty } from './find-server-and-databases.ts'
import type { DoctorRecorder } from './report.ts'
import type { SourceLocations } from './source-locations.ts'
import { backupGrants, fenceGrants, replicationGrants, verifyGrants } from './grants.ts'
import { checkPostgresTls } from './tls.ts'
import { resolveConnection } from '../../postgres/connection/configured-connection.ts'
import {
  getClusterAccess,
  listGroupServers,
  listSiteServers,
  pointToServer,
  type SiteServer,
} from '../../config/nodes.ts'
import { checkMembersListed, getPatroniUrl, type PatroniNode, requireControl } from '../../postgres/patroni/api.ts'
import type { NodeConfig, PatroniConfig } from '../../postgres/patroni/config.ts'
import { formatLoginName, requireLoginAllowed } from '../../postgres/privileges/temporary-login.ts'

const PREFLIGHT_MS = 120_000

/** Runs the preflight checks of each source, which detect problems that would fail or degrade its next backup. */
export async function checkSources(
  config: Config,
  recorder: DoctorRecorder,
  services: OpenedServices,
  locations: SourceLocations = {},
): Promise<void> {
  checkArchiveOwners(config, recorder)
  await checkSites(config, recorder, services)
  for (const [name, source] of Object.entries(config.sources)) {
    if (isDropped(config, name)) continue

    // The files, sockets and programs of another host cannot be checked from here.
    const next = `also run holdfast doctor on the host ${source.host}`
    if (locations[name] === 'elsewhere') {
      recorder.record(name, 'preflight', {
        detail: `not checked, because it belongs to the host ${source.host}`,
        next,
        isAdvice: true,
      })
      continue
    }
    const { path } = getTraits(source)
    if (locations[name] === 'unknown' && path && isLiteralSecret(path) && !(await isAccessiblePath(path))) {
      const detail = `not checked: it belongs to the host ${source.host}, and this machine does not have ${path}`
      recorder.fail(name, 'preflight', detail, `${next}; if this is that host, correct the path or its permissions`)
      continue
    }

    // A source whose backups Holdfast stores has one preflight, for its own repository.
    const engines: (EngineRepository | undefined)[] = getTraits(source).engineRepositories ?? [undefined]
    // The checks of the server are the same for every repository, and are reported once.
    const reported = new Set<string>()
    for (const engine of engines) {
      const { repository } = engine ?? source
      const object = repository === source.repository ? name : `${name} in ${repository}`
      if (engine && !(await hasStanza(engine))) {
        const detail = `${engine.pgbackrestConfig} is not on this machine or lacks the stanza ${engine.stanza}, so the host was not checked`
        recorder.fail(object, 'preflight', detail, next)
        continue
      }
      await recorder.guard(object, 'preflight', async () => {
        const driver = await services.driver(name, undefined, undefined, repository)
        const { versions, checks } = await driver.preflight(createSilentContext(AbortSignal.timeout(PREFLIGHT_MS)))
        const versionTexts = Object.entries(versions).map(([component, version]) => `${component} ${version}`)
        if (reported.size === 0) recorder.pass(object, 'versions', versionTexts.join(', '))
        for (const check of checks.filter(
          (check) => check.name === 'stanza' || !reported.has(`${check.name} ${check.ok}`),
        )) {
          reported.add(`${check.name} ${check.ok}`)
          recorder.record(object, check.name, { ...check, next: check.next ?? `correct ${check.name} of the source` })
        }
      })
    }

    // Without a preflight, the server is unreachable or belongs to another host, which was reported above.
    if (reported.size > 0 && getTraits(source).archivesWal)
      await recorder.guard(name, 'server', async () => {
        for (const problem of await readServerProblems(config, services, name))
          if (!reported.has(`${problem.name} false`)) recorder.fail(name, problem.name, problem.detail, problem.next)
      })
  }
}

/**
 * Reports WAL archives that have a retention period (`keepWithin`) but belong to no source, and are therefore never
 * pruned. Configuration validation allows such archives, because a host that only archives WAL needs no sources.
 */
function checkArchiveOwners(config: Config, recorder: DoctorRecorder): void {
  for (const [name, { keepWithin: keep }] of Object.entries(config.archives)) {
    if (keep === undefined) continue
    const owners = listArchiveOwners(config, name)
    const object = `archives.${name}`
    const next =
      'name this archive in wal.archive of its source; after a restore of that source, list it in wal.previousArchives'
    if (owners.length > 0)
      recorder.pass(object, 'keep', `segments older than ${keep} are deleted with the backups of ${owners.join(', ')}`)
    else recorder.fail(object, 'keep', 'no source uses this archive, so it is never pruned', next)
  }
}

/** Returns false for a missing file, and for an unrelated one such as Debian's default pgbackrest.conf. */
const hasStanza = ({ pgbackrestConfig, stanza }: EngineRepository): Promise<boolean> =>
  readStanzaSettings(pgbackrestConfig, stanza).then(
    (settings) => 'pg1-path' in settings,
    () => false,
  )

/** Checks that each source could be restored after the loss of any one site. */
async function checkSites(config: Config, recorder: DoctorRecorder, services: OpenedServices): Promise<void> {
  const connection = createConnection(config.temporal)
  const options = { config, services, client: connection.connected }
  const next =
    'set the site of each repository, and replicate the source to a repository in another site: see docs/two-regions.md'
  for (const check of await checkSiteLoss(options, Object.keys(config.sources)).finally(() => connection.close()))
    recorder.record('sites', check.name, { ...check, next })
}

interface SourceCoverage {
  source: string
  params: ConnectionParams
  /** The PostgreSQL system identifier, which is the same for every address of a server and for its standbys. */
  server: string
  databases: string[]
  entry: ConnectedSource
}

const DATABASES_QUERY = `select system_identifier::text as server, current_database()::text as own,
  array(select datname::text from pg_database where datallowconn and not datistemplate and datconnlimit <> -2 order by 1) as databases
  from pg_control_system()`

/**
 * Reports databases that no source backs up. A user who creates a database on a server with backups may wrongly assume
 * that it is covered.
 */
async function checkDatabaseCoverage(
  config: Config,
  recorder: DoctorRecorder,
  locations: SourceLocations,
): Promise<void> {
  const coverages: SourceCoverage[] = []
  for (const [name, source] of listPostgresSources(config)) {
    // The connection check has already reported an unreachable server.
    const isUnreachable = recorder.all.some(
      ({ object, name: check, ok }) => object === name && check === 'connection' && !ok,
    )
    if (isUnreachable || isDropped(config, name) || (await isOnlyOnOtherHost(config, name, source, locations))) continue
    // A failover group has no fixed server, and its physical source covers all databases.
    if (findSourceGroup(config, name) || listSourceNodes(config, name).length > 0) continue
    await recorder.guard(name, 'other databases', async () => {
      const connection = await resolveConnection(source)
      const { server, own, databases } = await queryRow<{ server: string; own: string; databases: string[] }>(
        connection,
        DATABASES_QUERY,
      )
      const reserved = (await detectProvider(connection))?.databases ?? []
      // The source of a discovered database stands for its server source.
      const serverSource = config.discovered?.get(name)?.server ?? ''
      const settings = config.serverSources?.get(serverSource)?.settings
      const entry = settings
        ? { name: serverSource, settings, database: own }
        : { name, settings: source, database: own }
      const needed = databases.filter((database) => !OWN_DATABASE.test(database) && !reserved.includes(database))
      coverages.push({ source: name, entry, params: parseConnection(connection), server, databases: needed })
    })
  }
  for (const sameServer of Map.groupBy(coverages, ({ server }) => server).values()) {
    const [{ source, params, databases }] = sameServer as [SourceCoverage]
    const entries = sameServer.map(({ entry }) => entry)
    let { unlisted: uncovered, partial } = findCoverageGaps(entries, databases)
    for (const [name, names] of groupPartialDatabases(partial))
      recorder.fail(
        name,
        'whole database',
        `only selected schemas or tables of ${names.join(', ')} are backed up`,
        adviseOnPartial(name, names),
      )
    if (uncovered.includes('postgres') && (await isPostgresDatabaseEmpty(params)))
      uncovered = uncovered.filter((name) => name !== 'postgres')
    const next = adviseOnUnlisted(source, uncovered)
    if (uncovered.length === 0)
      recorder.pass(source, 'other databases', 'each database of its server has a source, or is ignored')
    else recorder.fail(source, 'other databases', `no source backs up ${uncovered.join(', ')}`, next)
  }
}

interface ServerTarget {
  /** The name of a source, or of a site in a failover group. */
  object: string
  connection: string
  /** The configured directory of the PostgreSQL programs, if any. */
  binDir: string | undefined
  /**
   * If true, the client programs must have the server's major version, because they work on its data files. Otherwise
   * they may be newer, and may connect through a pooler.
   */
  sameVersion: boolean
  /** Checks the server's WAL archiving and replication slots, and that no other cluster manager controls it. */
  state?(): Promise<HealthCheckResult[]>
  /** Checks the privileges of the database roles that Holdfast uses. Not called for a standby server. */
  roles(client: Client, recorder: DoctorRecorder): Promise<void>
}

/**
 * The largest accepted offset between a server's clock and the local clock. A larger offset would shift point-in-time
 * recovery targets.
 */
const MAX_CLOCK_OFFSET_MS = 1_000

/** Connects to the PostgreSQL server of each source and site, and checks its TLS, clock, version and privileges. */
export async function checkServers(
  config: Config,
  recorder: DoctorRecorder,
  locations: SourceLocations = {},
): Promise<void> {
  for (const [name, { settings, inventory }] of config.serverSources ?? [])
    await recorder.guard(name, 'databases', async () => {
      const fallbacks = (inventory?.databases ?? []).flatMap(({ database, droppedAt }) => (droppedAt ? [] : database))
      await listDatabases(await resolveConnection(settings), { fallbacks, signal: AbortSignal.timeout(PREFLIGHT_MS) })
      recorder.pass(name, 'databases', 'the login can list the databases of the server')
    })
  for (const [name, source] of listPostgresSources(config)) {
    if (isDropped(config, name) || (await isOnlyOnOtherHost(config, name, source, locations))) continue
    const { nodes, patroni } = getClusterAccess(source)
    for (const node of nodes)
      if (patroni) await checkPatroni(`${name} on ${node.address}`, { ...node, patroni }, recorder)
    await checkPatroniMembers(name, nodes, patroni, recorder)
    await recorder.guard(name, 'connection', async () => {
      for (const server of await listSourceServers(config, name, source)) await checkServer(server, recorder)
      // The sites of a failover group have their own addresses.
      if (!findSourceGroup(config, name) && listSourceNodes(config, name).length === 0)
        await recorder.guard(name, 'restore login', () => checkRestoreLogin(config, name, source, recorder))
    })
  }
  await checkDatabaseCoverage(config, recorder, locations)
  for (const [name, group] of Object.entries(config.failoverGroups)) {
    for (const server of listGroupServers(group)) {
      const object = `${name}/${server.patroni ? server.host : server.site}`
      await recorder.guard(object, 'connection', async () =>
        checkServer({ ...(await resolveSiteServer(config, name, group, server)), object }, recorder),
      )
      if (server.patroni) await checkPatroni(object, { ...server, patroni: server.patroni }, recorder)
    }
    for (const [siteName, site] of Object.entries(group.sites))
      await checkPatroniMembers(`${name}/${siteName}`, listSiteServers(site), site.patroni, recorder)
  }
}

const checkPatroni = (object: string, node: PatroniNode, recorder: DoctorRecorder) =>
  recorder.guard(object, 'Patroni', async () => {
    await requireControl(node)
    recorder.pass(object, 'Patroni', `${getPatroniUrl(node)} accepts changes from this machine`)
  })

/**
 * Reports members of a Patroni cluster that `nodes` omits. If no node answers, {@link checkPatroni} has reported that
 * already.
 */
async function checkPatroniMembers(
  object: string,
  listed: NodeConfig[],
  patroni: PatroniConfig | undefined,
  recorder: DoctorRecorder,
) {
  if (!patroni) return
  const nodes = listed.map((node) => ({ ...node, patroni }))
  const next =
    'list every member under nodes, and run a worker on each: Holdfast cannot back up, stop or fence any other member'
  await Promise.any(nodes.map((node) => checkMembersListed(node, nodes))).then(
    (problem) =>
      recorder.record(object, 'Patroni members', {
        ok: !problem,
        detail: problem ?? 'no unlisted member was found',
        next,
      }),
    () => {},
  )
}

/**
 * Returns true if a source belongs to another machine, and its connection needs a socket, a loopback address or a
 * secret there.
 */
async function isOnlyOnOtherHost(
  config: Config,
  name: string,
  source: PostgresSourceConfig,
  locations: SourceLocations,
): Promise<boolean> {
  if (locations[name] !== 'elsewhere' || findSourceGroup(config, name) || listSourceNodes(config, name).length > 0)
    return false
  // The key for a bastion may exist only there.
  if (source.ssh) return true
  const params = await resolveConnection(source)
    .then(parseConnection)
    .catch((): ConnectionParams => ({}))
  return isLoopbackOrSocket(params['hostaddr'] ?? params['host'] ?? '')
}

/**
 * Tests `restore.connection` before an emergency needs it. A missing right is only a hint, because a run can bring its
 * own login.
 */
async function checkRestoreLogin(
  { access }: Config,
  name: string,
  source: PostgresSourceConfig,
  recorder: DoctorRecorder,
): Promise<void> {
  // A whole cluster is restored without a superuser.
  const loadsDumps = !isCluster(source)
  if (!loadsDumps && !source.restore) return

  const { config, secret } = await applyRestoreLogin(access, source, { source: name })
  const sql = `select current_user::text as role, rolsuper or rolcreatedb and pg_has_role(datdba, 'usage') as ok,
      rolsuper as "isSuperuser", datname::text as database
    from pg_roles, pg_database where rolname = current_user and datname = current_database()`
  const connection = await selectServer(await resolveConnection(config, secret), { role: 'prefer-primary' })
  type Login = { role: string; ok: boolean; isSuperuser: boolean; database: string }
  const { role, ok, isSuperuser, database } = await queryRow<Login>(connection, sql)

  // A superuser never loads a dump itself.
  if (isSuperuser && loadsDumps) await requireLoginAllowed(connection, formatLoginName(database))

  const detail = ok
    ? `restores log in as ${role}`
    : `${role} lacks CREATEDB or the owner's rights, so it cannot restore the database in place`
  recorder.record(name, 'restore login', {
    ok,
    detail,
    next: formatRestoreLoginHint(RESTORE_ROLE, name),
    isAdvice: true,
  })
}

/** Returns the server of a source, or one server per site if the source belongs to a failover group. */
async function listSourceServers(config: Config, name: string, source: PostgresSourceConfig): Promise<ServerTarget[]> {
  const connection = await resolveConnection(source)
  const failoverGroup = findSourceGroup(config, name)
  const servers = failoverGroup ? listGroupServers(failoverGroup) : listSourceNodes(config, name)
  const physical = isCluster(source)
  return (servers.length > 0 ? servers : [undefined]).map((server) => ({
    object: server ? `${name} on ${server.address}` : name,
    connection: server ? pointToServer(connection, server) : connection,
    binDir: source.binDir,
    sameVersion: physical,
    roles: async (client, recorder) => {
      const missing = await backupGrants(client, { physical, barrier: physical && source.barrier })
      recordGrants(recorder, name, 'backup', missing)
      // A logical dump is verified on a separate cluster as a superuser, so it needs no grants.
      recordGrants(recorder, name, 'verify', usesPgbackrest(source) ? await verifyGrants(client) : [])
    },
  }))
}

async function resolveSiteServer(
  config: Config,
  groupName: string,
  group: FailoverGroupConfig,
  { site: name, ...siteConfig }: SiteServer & { site: string },
): Promise<Omit<ServerTarget, 'object'>> {
  const { password, replicationPassword: _, ...database } = group.database
  const binDir = await resolveSiteBinDir(siteConfig)
  const site: Site = {
    ...siteConfig,
    name,
    binDir,
    database: { ...database, ...(password && { password: await resolveSecret(password) }) },
    streamSlots: listStreamSlots(config, groupName),
  }
  return {
    connection: siteConnectionString(site),
    binDir: siteConfig.binDir,
    sameVersion: true,
    async state() {
      const manager = await findClusterManager(site, true)
      return [
        ...(await checkServerHealth(site, findSiteArchive(config, group, site))),
        { name: 'cluster manager', ok: !manager, detail: 'no other cluster manager found', ...manager },
      ]
    },
    roles: async (client, recorder) => {
      recordGrants(recorder, groupName, 'fence', await fenceGrants(client, { canary: database.canary }))
      recordGrants(recorder, groupName, 'rewind', await findMissingRewindGrants(client, site))
      recorder.record(groupName, 'slots', await checkSlotWalLimit(site))
    },
  }
}

/**
 * Returns the grants that the replication user lacks for `pg_rewind`. Function privileges are granted per database, and
 * having them in either the configured database or `postgres` is sufficient.
 */
async function findMissingRewindGrants(client: Client, site: Site): Promise<string[]> {
  const { replicationUser } = site.database
  const missing = await replicationGrants(client, replicationUser)
  if (missing.length === 0) return []
  const missingInPostgres = await withClient(siteConnectionString(site, { dbname: 'postgres' }), {}, (other) =>
    replicationGrants(other, replicationUser),
  )
  return missingInPostgres.length === 0 ? [] : missing
}

async function checkServer(server: ServerTarget, recorder: DoctorRecorder): Promise<void> {
  const { object } = server
  const connection = await selectServer(server.connection, { role: server.sameVersion ? 'primary' : undefined })
  await withClient(connection, { isDirect: server.sameVersion }, async (client) => {
    const sent = Date.now()
    const { rows } = await client.query<{ standby: boolean; now: number; version: string }>(
      `select pg_is_in_recovery() as standby, extract(epoch from clock_timestamp())::float8 as now, split_part(current_setting('server_version'), ' ', 1) as version`,
    )
    const answered = Date.now()
    const { standby, now, version } = rows[0] as (typeof rows)[number]
    const clock = checkClockOffset({ server: now * 1000, sent, answered })
    recorder.record(object, 'clock', { ...clock, next: 'synchronise both clocks with chronyd or systemd-timesyncd' })
    const {
      host = 'localhost',
      sslmode = 'prefer',
      holdfast_ssh: bastion,
    } = resolveParameters(parseConnection(connection))
    // Behind a pooler, pg_stat_ssl would describe the pooler's connection.
    const encrypted = client.connection.stream instanceof TLSSocket
    recorder.record(object, 'TLS', checkPostgresTls({ host, sslmode, encrypted, hasBastion: bastion !== undefined }))
    await recorder.guard(object, 'versions', () => checkServerVersion(server, version, recorder))
    for (const check of (await server.state?.()) ?? []) recorder.record(object, check.name, check)
    if (!standby) await server.roles(client, recorder)
  })
}

/**
 * Compares the server's clock with the local clock, allowing an uncertainty of half the round trip. All times are in
 * epoch milliseconds.
 */
export function checkClockOffset({ server, sent, answered }: { server: number; sent: number; answered: number }) {
  const offset = server - (sent + answered) / 2
  const uncertainty = (answered - sent) / 2
  const detail = `${Math.abs(offset / 1000).toFixed(2)} s ${offset < 0 ? 'behind' : 'ahead of'} this machine, ± ${(uncertainty / 1000).toFixed(2)} s`
  return { ok: Math.abs(offset) - uncertainty <= MAX_CLOCK_OFFSET_MS, detail }
}

async function checkServerVersion(server: ServerTarget, version: string, recorder: DoctorRecorder): Promise<void> {
  const { object, binDir, sameVersion } = server
  const folder = binDir ?? (await findBinDir({ version, newer: !sameVersion, server: true }))
  const programVersion = await readProgramVersion(join(folder, sameVersion ? 'postgres' : 'pg_dump'))
  const programMajor = parseMajorVersion(programVersion)
  const serverMajor = parseMajorVersion(version)
  recorder.record(object, 'versions', {
    ok: sameVersion ? programMajor === serverMajor : programMajor >= serverMajor,
    detail: `the server is PostgreSQL ${version}; the programs are ${programVersion} in ${folder}, ${binDir ? 'which binDir names' : "found by the server's version"}`,
    next: `remove binDir: the programs of PostgreSQL ${serverMajor} are then found by the server's version`,
  })
  await checkLibpqSupport(server, folder, recorder)
}

/**
 * Reports security parameters that the programs would ignore. Their libpq may be newer than they are, so this asks the
 * library itself.
 */
async function checkLibpqSupport(
  { object, connection }: ServerTarget,
  binDir: string,
  recorder: DoctorRecorder,
): Promise<void> {
  const params = resolveParameters(parseConnection(connection))
  const used = ['require_auth', 'sslcertmode'].filter((keyword) => keyword in params).join(' and ')
  if (!used) return
  // libpq 16 introduced both parameters. It rejects the invalid value before it connects.
  const env = { PGREQUIREAUTH: 'invalid', PGHOST: '/nonexistent', PGHOSTADDR: '' }
  const { stderr } = await run({ program: join(binDir, 'pg_dump'), args: ['--no-password'], env }, { accept: [1] })
  const ok = stderr.includes('require_auth')
  const detail = `the programs in ${binDir} ${ok ? 'enforce' : 'have a libpq older than 16, which ignores'} ${used}`
  recorder.record(object, 'libpq', {
    ok,
    detail,
    next: 'install a newer libpq5 from apt.postgresql.org, or rely on channel_binding=require',
  })
}

function recordGrants(recorder: DoctorRecorder, object: string, role: string, missing: string[]): void {
  if (missing.length === 0) recorder.pass(object, `grants: ${role}`, 'the role has all required privileges')
  else
    recorder.fail(
      object,
      `grants: ${role}`,
      `the role lacks ${missing.length} of the required grants`,
      missing.join('\n'),
    )
}
