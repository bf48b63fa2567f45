/** Adds a replica behind a site of a local failover group. Holdfast does not manage it. */
import { appendFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import type { PairSite } from './pair.ts'
import { freePort } from './ports.ts'
import {
  type Cluster,
  createAccessibleTempDir,
  createPostgresDir,
  formatPostgresSettings,
  openCluster,
  postgresCommand,
} from './postgres.ts'

/**
 * Clones a site, and resolves once the clone streams from it without an archive. The caller must destroy it.
 *
 * @param name - Its name in `pg_stat_replication`.
 * @param settings - Override those of the site in postgresql.conf. A `primary_slot_name` is created on the site.
 */
export async function createReplica(
  upstream: PairSite,
  name: string,
  settings: Record<string, string> = {},
): Promise<Cluster> {
  const { address: host, port: upstreamPort, binDir } = upstream.config
  const dir = await createAccessibleTempDir('holdfast-replica-')
  const replica = openCluster({ dir, address: '127.0.0.1', port: await freePort(), binDir })
  const { dataDir, address, port, socketDir } = replica
  try {
    await createPostgresDir(dataDir)
    await createPostgresDir(socketDir, 0o755)
    const slot = settings['primary_slot_name']
    if (slot) await recreateSlot(upstream, slot)
    const source = `host=${host} port=${upstreamPort} user=postgres`
    await run(postgresCommand('pg_basebackup', ['-D', dataDir, '-d', source, '-c', 'fast', '-R', '-N'], {}, binDir))

    // The site's own overrides would make the clone follow the other site.
    await writeFile(join(dataDir, 'postgresql.auto.conf'), '')
    await appendFile(
      join(dataDir, 'postgresql.conf'),
      formatPostgresSettings({
        listen_addresses: address,
        port: String(port),
        unix_socket_directories: socketDir,
        cluster_name: name,
        primary_conninfo: source,
        restore_command: '',
        ...settings,
      }),
    )
    await replica.start()

    const sql = `select from pg_stat_replication where application_name = '${name}' and replay_lsn is not null`
    await until(async () => (await upstream.query(sql)).length > 0, { timeoutMs: 60_000, label: `${name} to stream` })
    return replica
  } catch (error) {
    await replica.destroy()
    throw error
  }
}

/** The WAL sender of an earlier replica may hold the slot for a moment. */
async function recreateSlot(site: PairSite, slot: string): Promise<void> {
  const existing = `from pg_replication_slots where slot_name = '${slot}'`
  const isFree = async () => (await site.query(`select ${existing} and active`)).length === 0
  await until(isFree, { timeoutMs: 60_000, label: `the slot ${slot} to be free` })
  await site.query(`select pg_drop_replication_slot(slot_name) ${existing}`)
  await site.query(`select pg_create_physical_replication_slot('${slot}', true)`)
}
