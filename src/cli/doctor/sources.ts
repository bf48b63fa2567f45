/** Checks the sources and their PostgreSQL servers. */
import { access, constants } from 'node:fs/promises'
import { join } from 'node:path'
import { listArchiveOwners } from '../../config/lookup.ts'
import {
  type Config,
  type FailoverGroupConfig,
  isCluster,
  isPostgres,
  type PostgresSourceConfig,
  usesPgbackrest,
} from '../../config/schema.ts'
import { resolveSecret } from '../../config/secrets.ts'
import type { HealthCheckResult } from '../../drivers/job.ts'
import { type Client, type ConnectionParams, formatConnection, parseConnection, withClient } from '../../postgres/client.ts'
import { parseMajorVersion, findBinDir, readProgramVersion } from '../../postgres/programs.ts'
import { checkSlotWalLimit } from '../../failover/replication.ts'
import { checkServerHealth } from '../../failover/checks/server-health.ts'
import { siteConnectionString, resolveSiteBinDir, type Site } from '../../failover/site.ts'
import type { OpenedServices } from '../context.ts'
import { isPostgresDatabaseEmpty } from '../init/find-server.ts'
import type { DoctorRecorder } from './checks.ts'
import { backupGrants, fenceGrants, replicationGrants, verifyGrants } from './grants.ts'
import { checkPostgresTls } from './tls.ts'

const PREFLIGHT_MS = 120_000

/** Runs the preflight checks of each source, which detect problems that would fail or degrade its next backup. */
export async function checkSources(config: Config, findings: DoctorRecorder, services: OpenedServices): Promise<void> {
  const { sources } = config
  checkArchiveOwners(config, findings)
  for (const [name, source] of Object.entries(sources)) {
    if (usesPgbackrest(source) && !(await isReadable(source.pgbackrestConfig))) {
      const detail = `${source.pgbackrestConfig} is not on this machine, so the host was not checked`
      findings.ill(name, 'preflight', detail, `also run holdfast doctor on the host ${source.host}`)
      continue
    }
    await findings.guard(name, 'preflight', async () => {
      const driver = await services.driver(name)
      const signal = AbortSignal.timeout(PREFLIGHT_MS)
      const { versions, checks: found } = await driver.preflight({ signal, onProgress: () => {} })
      findings.well(
        name,
        'versions',
        Object.entries(versions)
          .map(([what, version]) => `${what} ${version}`)
          .join(', '),
      )
      for (const { name: check, ok, detail, next } of found) findings.say(ok, name, check, detail, next ?? `correct ${check} of the source`)
    })
  }
}

/**
 * Reports archives with a `keep` setting that no source uses. Configuration validation allows them, because a host that only archives WAL
 * needs no sources.
 */
function checkArchiveOwners(config: Config, findings: DoctorRecorder): void {
  for (const [name, { keep }] of Object.entries(config.archives)) {
    if (keep === undefined) continue
    const owners = listArchiveOwners(config, name)
    findings.say(
      owners.length > 0,
      `archives.${name}`,
      'keep',
      owners.length > 0
        ? `segments older than ${keep} are deleted with the backups of ${owners.join(', ')}`
        : 'no source uses it, so nothing is ever deleted',
      'set wal.archive of its source to it; after a restore of that source, add it to wal.earlier',
    )
  }
}

async function isReadable(file: string): Promise<boolean> {
  return access(file, constants.R_OK).then(
    () => true,
    () => false,
  )
}

interface SourceCoverage {
  source: string
  words: ConnectionParams
  /** The system identifier, which is the same for every address of a server and for its standbys. */
  server: string
  databases: string[]
  covered: string[]
}

const DATABASES_QUERY = `select system_identifier::text as server, current_database()::text as own,
  array(select datname::text from pg_database where datallowconn and not datistemplate and datconnlimit <> -2 order by 1) as databases
  from pg_control_system()`

/**
 * Reports databases that no source backs up. A user who creates a database on a server with backups may wrongly assume that it is covered.
 */
async function checkDatabaseCoverage({ sources, failoverGroups }: Config, findings: DoctorRecorder): Promise<void> {
  const coverages: SourceCoverage[] = []
  for (const [name, source] of Object.entries(sources)) {
    // The connection check has already reported an unreachable server.
    const isUnreachable = findings.all.some(({ object, name: check, ok }) => object === name && check === 'connection' && !ok)
    if (!isPostgres(source) || isUnreachable) continue
    // A failover group has no fixed server, and its physical source covers all databases.
    if (Object.entries(failoverGroups).some(([group, { source: of }]) => group === source.group || of === name)) continue
    await findings.guard(name, 'other databases', async () => {
      const connection = await resolveSecret(source.connection)
      const { rows } = await withClient(connection, {}, (client) =>
        client.query<Pick<SourceCoverage, 'server' | 'databases'> & { own: string }>(DATABASES_QUERY),
      )
      for (const { server, own, databases } of rows) {
        const covered = isCluster(source) ? databases : [own, ...(source.ignoreDatabases ?? [])]
        coverages.push({ source: name, words: parseConnection(connection), server, databases, covered })
      }
    })
  }
  for (const sameServer of Map.groupBy(coverages, ({ server }) => server).values()) {
    const [{ source, words, databases }] = sameServer as [SourceCoverage]
    let uncovered = databases.filter((name) => !sameServer.some(({ covered }) => covered.includes(name)))
    if (uncovered.includes('postgres') && (await isPostgresDatabaseEmpty(words)))
      uncovered = uncovered.filter((name) => name !== 'postgres')
    findings.say(
      uncovered.length === 0,
      source,
      'other databases',
      uncovered.length === 0 ? 'each database of its server has a source, or is ignored' : `no source backs up ${uncovered.join(', ')}`,
      `add a source for each, or add to ${source}: ignoreDatabases: ${JSON.stringify(uncovered)}`,
    )
  }
}

interface ServerTarget {
  /** The name of a source, or of a site in a failover group. */
  object: string
  connection: string
  /** The configured directory of the PostgreSQL programs, if any. */
  binDir: string | undefined
  /** If true, the programs must have the server's major version, because they run on its data files. `pg_dump` may be newer. */
  sameVersion: boolean
  /** Checks the server's WAL archiving and replication slots. */
  state?(): Promise<HealthCheckResult[]>
  /** Checks the privileges of the roles. Called only on a primary. */
  roles(client: Client, findings: DoctorRecorder): Promise<void>
}

/** The largest accepted clock offset. A larger offset would shift point-in-time recovery targets. */
const MAX_CLOCK_OFFSET_MS = 1_000

/** Connects to the PostgreSQL server of each source and site, and checks its TLS, clock, version and privileges. */
export async function checkServers(config: Config, findings: DoctorRecorder): Promise<void> {
  await findings.guard('sources', 'connections', async () => {
    for (const [name, source] of Object.entries(config.sources)) {
      if (!isPostgres(source)) continue
      await findings.guard(name, 'connection', async () => {
        for (const server of await listSourceServers(config, name, source)) await checkServer(server, findings)
      })
    }
  })
  await checkDatabaseCoverage(config, findings)
  for (const [name, group] of Object.entries(config.failoverGroups)) {
    for (const site of Object.keys(group.sites)) {
      await findings.guard(`${name}/${site}`, 'connection', async () => checkServer(await resolveSiteServer(name, group, site), findings))
    }
  }
}

/** Returns the server of a source, or one server per site if the source belongs to a failover group. */
async function listSourceServers({ failoverGroups }: Config, name: string, source: PostgresSourceConfig): Promise<ServerTarget[]> {
  const words = parseConnection(await resolveSecret(source.connection))
  const [, failoverGroup] = Object.entries(failoverGroups).find(([group, { source: of }]) => group === source.group || of === name) ?? []
  const places = failoverGroup
    ? Object.values(failoverGroup.sites).map(({ address, port }) => ({ host: address, port: String(port), hostaddr: undefined }))
    : [{}]
  const physical = isCluster(source)
  return places.map((place) => ({
    object: 'host' in place ? `${name} on ${place.host}` : name,
    connection: formatConnection(words, place),
    binDir: source.binDir,
    sameVersion: physical,
    roles: async (client, findings) => {
      const missing = await backupGrants(client, { physical, barrier: isCluster(source) && source.barrier })
      recordGrants(findings, name, 'backup', missing)
      // A logical dump is verified on a separate cluster as a superuser, so it needs no grants.
      recordGrants(findings, name, 'verify', usesPgbackrest(source) ? await verifyGrants(client) : [])
    },
  }))
}

async function resolveSiteServer(groupName: string, group: FailoverGroupConfig, name: string): Promise<ServerTarget> {
  const { password, replicationPassword: _, ...database } = group.database
  const config = group.sites[name] as FailoverGroupConfig['sites'][string]
  const binDir = await resolveSiteBinDir(config)
  const site: Site = { ...config, name, binDir, database: { ...database, ...(password && { password: await resolveSecret(password) }) } }
  return {
    object: `${groupName}/${name}`,
    connection: siteConnectionString(site),
    binDir: config.binDir,
    sameVersion: true,
    state: () => checkServerHealth(site),
    roles: async (client, findings) => {
      recordGrants(findings, groupName, 'fence', await fenceGrants(client, { canary: database.canary }))
      recordGrants(findings, groupName, 'rewind', await findMissingRewindGrants(client, site))
      const { ok, detail, next } = await checkSlotWalLimit(site)
      findings.say(ok, groupName, 'slots', detail, next ?? '')
    },
  }
}

/** Function privileges are granted per database. `pg_rewind` can use the configured database or `postgres`, so either one is sufficient. */
async function findMissingRewindGrants(client: Client, site: Site): Promise<string[]> {
  const { replicationUser } = site.database
  const missing = await replicationGrants(client, replicationUser)
  if (missing.length === 0) return []
  const missingInPostgres = await withClient(siteConnectionString(site, { dbname: 'postgres' }), {}, (other) =>
    replicationGrants(other, replicationUser),
  )
  return missingInPostgres.length === 0 ? [] : missing
}

async function checkServer(server: ServerTarget, findings: DoctorRecorder): Promise<void> {
  const { object, connection } = server
  await withClient(connection, {}, async (client) => {
    const sent = Date.now()
    const { rows } = await client.query<{ standby: boolean; now: number; encrypted: boolean; version: string }>(
      `select pg_is_in_recovery() as standby, extract(epoch from clock_timestamp())::float8 as now, split_part(current_setting('server_version'), ' ', 1) as version,
         coalesce((select ssl from pg_stat_ssl where pid = pg_backend_pid()), false) as encrypted`,
    )
    const answered = Date.now()
    const { standby, now, encrypted, version } = rows[0] as (typeof rows)[number]
    const clock = checkClockOffset({ server: now * 1000, sent, answered })
    findings.say(clock.ok, object, 'clock', clock.detail, 'synchronise both clocks with chronyd or systemd-timesyncd')
    const { host = 'localhost', sslmode = process.env['PGSSLMODE'] ?? 'prefer' } = parseConnection(connection)
    const { detail, next } = checkPostgresTls({ host, sslmode, encrypted })
    findings.say(!next, object, 'TLS', detail, next ?? '')
    await findings.guard(object, 'versions', () => checkServerVersion(server, version, findings))
    for (const { name, ok, detail, next } of (await server.state?.()) ?? []) findings.say(ok, object, name, detail, next ?? '')
    if (!standby) await server.roles(client, findings)
  })
}

/**
 * Compares the server's clock with the local clock, allowing an uncertainty of half the round trip. All times are in epoch milliseconds.
 */
export function checkClockOffset({ server, sent, answered }: { server: number; sent: number; answered: number }): {
  ok: boolean
  detail: string
} {
  const offset = server - (sent + answered) / 2
  const uncertainty = (answered - sent) / 2
  const detail = `${Math.abs(offset / 1000).toFixed(2)} s ${offset < 0 ? 'behind' : 'ahead of'} this machine, ± ${(uncertainty / 1000).toFixed(2)} s`
  return { ok: Math.abs(offset) - uncertainty <= MAX_CLOCK_OFFSET_MS, detail }
}

async function checkServerVersion({ object, binDir, sameVersion }: ServerTarget, version: string, findings: DoctorRecorder): Promise<void> {
  const folder = binDir ?? (await findBinDir({ version, newer: !sameVersion, server: true }))
  const programVersion = await readProgramVersion(join(folder, sameVersion ? 'postgres' : 'pg_dump'))
  const isCompatible = sameVersion
    ? parseMajorVersion(programVersion) === parseMajorVersion(version)
    : parseMajorVersion(programVersion) >= parseMajorVersion(version)
  findings.say(
    isCompatible,
    object,
    'versions',
    `the server is PostgreSQL ${version}; the programs are ${programVersion} in ${folder}, ${binDir ? 'which binDir names' : "found by the server's version"}`,
    `remove binDir: the programs of PostgreSQL ${parseMajorVersion(version)} are then found by the server's version`,
  )
}

function recordGrants(findings: DoctorRecorder, object: string, role: string, missing: string[]): void {
  const isComplete = missing.length === 0
  findings.say(
    isComplete,
    object,
    `grants: ${role}`,
    isComplete ? 'the role has all that it needs' : `the role lacks ${missing.length} of them`,
    missing.join('\n'),
  )
}
