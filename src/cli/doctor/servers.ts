/** Each PostgreSQL server of a source or a pair, in a session: encryption, clock, version, and what the roles may do. */
import { join } from 'node:path'
import { type Config, type FailoverGroupConfig, isCluster, isPostgres, type PostgresSourceConfig } from '../../config/schema.ts'
import { resolveSecret } from '../../config/secrets.ts'
import type { Finding } from '../../drivers/driver.ts'
import { type Client, formatConnection, parseConnection, withClient } from '../../drivers/postgres-common/connect.ts'
import { majorOf, programsFor, versionOf } from '../../drivers/postgres-common/programs.ts'
import { serverFindings } from '../../failover/database/server-findings.ts'
import { connectionOf, programsOfSite, type Site } from '../../failover/database/site.ts'
import { slotBound } from '../../failover/database/slots.ts'
import { examineCoverage } from './coverage.ts'
import type { Findings } from './finding.ts'
import { backupGrants, fenceGrants, replicationGrants, verifyGrants } from './grants.ts'
import { tlsOfPostgres } from './tls.ts'

interface Server {
  /** The name of a source, or of a site in a failover group. */
  object: string
  connection: string
  /** The configured directory of the PostgreSQL programs, if any. */
  binDir: string | undefined
  /** If true, the programs must have the server's major version, because they run on its data files. `pg_dump` may be newer. */
  sameVersion: boolean
  /** Checks the server's WAL archiving and replication slots. */
  state?(): Promise<Finding[]>
  /** Checks the privileges of the roles. Called only on a primary. */
  roles(client: Client, findings: Findings): Promise<void>
}

/** The largest accepted clock offset. A larger offset would shift point-in-time recovery targets. */
const CLOCK_MS = 1_000

/** Connects to the PostgreSQL server of each source and site, and checks its TLS, clock, version and privileges. */
export async function examineServers(config: Config, findings: Findings): Promise<void> {
  await findings.guard('sources', 'connections', async () => {
    for (const [name, source] of Object.entries(config.sources)) {
      if (!isPostgres(source)) continue
      await findings.guard(name, 'connection', async () => {
        for (const server of await serversOfSource(config, name, source)) await examine(server, findings)
      })
    }
  })
  await examineCoverage(config, findings)
  for (const [name, group] of Object.entries(config.failoverGroups)) {
    for (const site of Object.keys(group.sites)) {
      await findings.guard(`${name}/${site}`, 'connection', async () => examine(await serverOfSite(name, group, site), findings))
    }
  }
}

/** Returns the server of a source, or one server per site if the source belongs to a failover group. */
async function serversOfSource({ failoverGroups }: Config, name: string, source: PostgresSourceConfig): Promise<Server[]> {
  const words = parseConnection(await resolveSecret(source.connection))
  const [, pair] = Object.entries(failoverGroups).find(([group, { source: of }]) => group === source.group || of === name) ?? []
  const places = pair
    ? Object.values(pair.sites).map(({ address, port }) => ({ host: address, port: String(port), hostaddr: undefined }))
    : [{}]
  const physical = isCluster(source)
  return places.map((place) => ({
    object: 'host' in place ? `${name} on ${place.host}` : name,
    connection: formatConnection(words, place),
    binDir: source.binDir,
    sameVersion: physical,
    roles: async (client, findings) => {
      const missing = await backupGrants(client, { physical, barrier: isCluster(source) && source.barrier })
      sayGrants(findings, name, 'backup', missing)
      // A logical dump is verified on a separate cluster as a superuser, so it needs no grants.
      sayGrants(findings, name, 'verify', source.driver === 'postgres-physical' ? await verifyGrants(client) : [])
    },
  }))
}

async function serverOfSite(groupName: string, group: FailoverGroupConfig, name: string): Promise<Server> {
  const { password, replicationPassword: _, ...database } = group.database
  const config = group.sites[name] as FailoverGroupConfig['sites'][string]
  const binDir = await programsOfSite(config)
  const site: Site = { ...config, name, binDir, database: { ...database, ...(password && { password: await resolveSecret(password) }) } }
  return {
    object: `${groupName}/${name}`,
    connection: connectionOf(site),
    binDir: config.binDir,
    sameVersion: true,
    state: () => serverFindings(site),
    roles: async (client, findings) => {
      sayGrants(findings, groupName, 'fence', await fenceGrants(client, { canary: database.canary }))
      sayGrants(findings, groupName, 'rewind', await rewindMissing(client, site))
      const { ok, detail, next } = await slotBound(site)
      findings.say(ok, groupName, 'slots', detail, next ?? '')
    },
  }
}

/** Function privileges are granted per database. `pg_rewind` can use the configured database or `postgres`, so either one is sufficient. */
async function rewindMissing(client: Client, site: Site): Promise<string[]> {
  const { replicationUser } = site.database
  const missing = await replicationGrants(client, replicationUser)
  if (missing.length === 0) return []
  const elsewhere = await withClient(connectionOf(site, { dbname: 'postgres' }), {}, (other) => replicationGrants(other, replicationUser))
  return elsewhere.length === 0 ? [] : missing
}

async function examine(server: Server, findings: Findings): Promise<void> {
  const { object, connection } = server
  await withClient(connection, {}, async (client) => {
    const sent = Date.now()
    const { rows } = await client.query<{ standby: boolean; now: number; encrypted: boolean; version: string }>(
      `select pg_is_in_recovery() as standby, extract(epoch from clock_timestamp())::float8 as now, split_part(current_setting('server_version'), ' ', 1) as version,
         coalesce((select ssl from pg_stat_ssl where pid = pg_backend_pid()), false) as encrypted`,
    )
    const answered = Date.now()
    const { standby, now, encrypted, version } = rows[0] as (typeof rows)[number]
    const clock = clockOffset({ server: now * 1000, sent, answered })
    findings.say(clock.ok, object, 'clock', clock.detail, 'synchronise both clocks with chronyd or systemd-timesyncd')
    const { host = 'localhost', sslmode = process.env['PGSSLMODE'] ?? 'prefer' } = parseConnection(connection)
    const { detail, next } = tlsOfPostgres({ host, sslmode, encrypted })
    findings.say(!next, object, 'TLS', detail, next ?? '')
    await findings.guard(object, 'versions', () => examineVersion(server, version, findings))
    for (const { name, ok, detail, next } of (await server.state?.()) ?? []) findings.say(ok, object, name, detail, next ?? '')
    if (!standby) await server.roles(client, findings)
  })
}

/**
 * Compares the server's clock with the local clock, allowing an uncertainty of half the round trip. All times are in epoch milliseconds.
 */
export function clockOffset({ server, sent, answered }: { server: number; sent: number; answered: number }): {
  ok: boolean
  detail: string
} {
  const offset = server - (sent + answered) / 2
  const doubt = (answered - sent) / 2
  const detail = `${Math.abs(offset / 1000).toFixed(2)} s ${offset < 0 ? 'behind' : 'ahead of'} this machine, ± ${(doubt / 1000).toFixed(2)} s`
  return { ok: Math.abs(offset) - doubt <= CLOCK_MS, detail }
}

async function examineVersion({ object, binDir, sameVersion }: Server, version: string, findings: Findings): Promise<void> {
  const folder = binDir ?? (await programsFor({ version, newer: !sameVersion, server: true }))
  const own = await versionOf(join(folder, sameVersion ? 'postgres' : 'pg_dump'))
  const fits = sameVersion ? majorOf(own) === majorOf(version) : majorOf(own) >= majorOf(version)
  findings.say(
    fits,
    object,
    'versions',
    `the server is PostgreSQL ${version}; the programs are ${own} in ${folder}, ${binDir ? 'which binDir names' : "found by the server's version"}`,
    `remove binDir: the programs of PostgreSQL ${majorOf(version)} are then found by the server's version`,
  )
}

function sayGrants(findings: Findings, object: string, role: string, missing: string[]): void {
  const well = missing.length === 0
  findings.say(
    well,
    object,
    `grants: ${role}`,
    well ? 'the role has all that it needs' : `the role lacks ${missing.length} of them`,
    missing.join('\n'),
  )
}
