/**
 * Turns a restored cluster into a scratch failover group: a primary and a streaming standby on loopback addresses.
 *
 * The group's definition and the servers' configuration files are written from nothing, and take only the listed values
 * from production. A setting that is added to failover groups later therefore cannot lead a rehearsal to a production
 * system.
 */
import { randomBytes, randomInt } from 'node:crypto'
import { rename, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { failoverGroup } from '../../config/sections/failover-groups.ts'
import type { FailoverGroupConfig } from '../../config/schema.ts'
import { findFreePorts } from '../../driver-kit/scratch-server.ts'
import { STAGING_CONFIG_FILES } from '../../drivers/postgres-physical/in-place-recovery.ts'
import { getRequiredSettings, readControlData } from '../../drivers/postgres-physical/recovery-settings.ts'
import { queryColumn, withClient } from '../../postgres/connection/client.ts'
import {
  giveToPostgres,
  ISOLATION_SETTINGS,
  makePostgresFolder,
  stopInstance,
  readScratchSettings,
  selectPreloadSettings,
} from '../../postgres/instance/isolated-instance.ts'
import { formatSettings } from '../../postgres/server/server-settings.ts'
import { quoteIdentifier, quoteLiteral } from '../../postgres/sql/quote.ts'
import { SCRATCH_USER } from '../../util/process/launch.ts'
import { writeDurably } from '../../util/filesystem/durable-files.ts'
import { toSuperuserConnection } from '../../postgres/restore/restore-sessions.ts'
import { raiseEpoch } from '../epoch.ts'
import { runSupervisorCommand } from '../fence/fence-site.ts'
import { reclone } from '../rebuild/reclone.ts'
import { awaitStreaming, createDataDirectory } from '../rebuild/standby.ts'
import type { Site } from '../site.ts'
import { startNameServer } from './name-server.ts'
import { createWritesTable } from './writer.ts'
import { getNoEventTriggersSettings } from '../../postgres/instance/login-triggers.ts'

/** Where and how the servers of a rehearsal run. */
interface ScratchLocation {
  dir: string
  host: string
  binDir: string
  signal: AbortSignal
}

/**
 * Starts the name server of a rehearsal, and returns the definition of the scratch group. The definition contains
 * generated passwords.
 */
export async function defineScratchGroup(
  production: FailoverGroupConfig,
  location: ScratchLocation,
): Promise<FailoverGroupConfig> {
  const { dir, host, binDir } = location
  const toolsDir = join(dir, 'tools')
  await makePostgresFolder(toolsDir, SCRATCH_USER)
  // A DNS record has no port, so the sites share a port and differ by address.
  const network = `127.${randomInt(1, 255)}.${randomInt(256)}`
  const addressOf = (site: string) => `${network}.${site === production.primary ? 1 : 2}`
  const [port = 0] = await findFreePorts(1, addressOf(production.primary))
  // supervisor.ts has the real commands.
  const supervisor = { start: ['false'], stop: ['false'], mask: ['false'], unmask: ['false'] }
  // During a simulated outage, `sites` lacks the primary.
  const sites = [...new Set([...Object.keys(production.sites), production.primary])].map((name) => {
    const dataDir = join(dir, `site-${name}`)
    return [name, { host, address: addressOf(name), port, dataDir, binDir, osUser: SCRATCH_USER, supervisor }]
  })
  const ttl = Math.max(1, ...production.traffic.map(({ ttl }) => ttl))
  const { user, replicationUser, dbname, slot, canary } = production.database
  const password = randomBytes(24).toString('hex')
  const group = failoverGroup.parse({
    database: {
      user,
      replicationUser,
      dbname,
      slot,
      canary,
      password,
      replicationPassword: password,
      sslmode: 'disable',
    },
    primary: production.primary,
    sites: Object.fromEntries(sites),
    fence: [production.fence.find(({ type }) => type === 'stop-instance') ?? { type: 'stop-instance' }],
    traffic: [await startNameServer({ ...location, primaryAddress: addressOf(production.primary), ttl })],
    checks: production.checks.filter((check) => 'sql' in check),
    maxLag: production.maxLag,
    approvals: { count: 0 },
  })
  for (const [name, site] of Object.entries(group.sites)) {
    const peer = { address: `${network}.${name === production.primary ? 2 : 1}`, port }
    Object.assign(site, { sandbox: { peer, toolsDir } } satisfies Partial<Site>)
  }
  return group
}

interface ScratchPair {
  primary: Site
  standby: Site
  /** The running isolated instance that becomes the primary. */
  restored: { dataDir: string; connection: string }
  /** The server settings that are copied from the production primary. */
  settings: Record<string, string>
}

const FIRST_EPOCH = 1

/**
 * Restarts a restored instance as the scratch primary, clones the standby from it, and waits until the standby streams.
 */
export async function startScratchPair({ primary, standby, restored, settings }: ScratchPair): Promise<void> {
  await prepareDatabase(primary, restored.connection)
  await stopInstance(restored)
  await rename(restored.dataDir, primary.dataDir)
  await replaceConfigFiles(primary, settings)
  await raiseEpoch(primary, FIRST_EPOCH)
  await runSupervisorCommand(primary, FIRST_EPOCH, 'start')
  await createDataDirectory(standby)
  await reclone({ site: standby, primary, epoch: FIRST_EPOCH })
  await awaitStreaming(primary, standby, { timeoutMs: 120_000, epoch: FIRST_EPOCH })
}

/** Sets the generated password for the group's own roles, so that the rehearsal also tests their privileges. */
async function prepareDatabase({ database, signal }: Site, connection: string): Promise<void> {
  await withClient(await toSuperuserConnection(connection), { database: database.dbname, signal }, async (client) => {
    await client.query("set default_transaction_read_only = off; set password_encryption = 'scram-sha-256'")
    // An event trigger would run production code, which may call other systems, when a table is created.
    for (const trigger of await queryColumn(client, 'select evtname::text from pg_event_trigger'))
      await client.query(`alter event trigger ${quoteIdentifier(trigger)} disable`)
    for (const role of [database.user, database.replicationUser])
      await client.query(`alter role ${quoteIdentifier(role)} password ${quoteLiteral(database.password ?? '')}`)
    await createWritesTable(client, database.user)
  })
}

async function replaceConfigFiles(
  { dataDir, binDir, osUser, address, port, database }: Site,
  inherited: Record<string, string>,
) {
  const saved = await readScratchSettings(dataDir)
  const settings = {
    ...getRequiredSettings(await readControlData(dataDir, binDir, osUser)),
    ...inherited,
    ...ISOLATION_SETTINGS,
    ...saved,
    ...selectPreloadSettings(saved),
    ...(await getNoEventTriggersSettings(dataDir)),
    listen_addresses: address,
    port: String(port),
    unix_socket_directories: '',
    autovacuum: 'off',
    // Without an archive, pg_rewind and the export of lost writes read all their WAL from pg_wal.
    wal_keep_size: '256MB',
  }
  const roles = [database.user, database.replicationUser].map(quoteIdentifier).join()
  const files = {
    'postgresql.conf': formatSettings(settings),
    'postgresql.auto.conf': '',
    'pg_hba.conf': ['all', 'replication']
      .map((databases) => `host ${databases} ${roles} 127.0.0.0/8 scram-sha-256\n`)
      .join(''),
    'pg_ident.conf': '',
  }
  // pg_rewind fails on a file that the server's user cannot write.
  for (const name of STAGING_CONFIG_FILES) await rm(join(dataDir, name), { force: true })
  for (const [name, text] of Object.entries(files)) {
    const path = join(dataDir, name)
    // Replaces the file instead of writing to it, because a restored symbolic link could point to a file of the
    // production server.
    await writeDurably(path, text)
    await giveToPostgres(path, osUser)
  }
}
