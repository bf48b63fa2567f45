/** Read-only checks of a cluster before a backup with pg_basebackup. */
import { seconds } from '../../core/duration.ts'
import type { Preflight } from '../driver.ts'
import { collationFinding } from '../postgres-common/collations.ts'
import { type Client, withClient } from '../postgres-common/connect.ts'
import { clusterExtensionFindings } from '../postgres-common/extensions.ts'
import { majorOf } from '../postgres-common/programs.ts'
import { explainArchive, readArchiveHealth } from '../postgres-physical/archive-health.ts'
import { checksumFinding, contentVersions, describeServer, rightsFindings } from '../postgres-physical/preflight.ts'
import type { BasebackupConfig } from './config.ts'

type Found = Preflight['findings'][number]

/** First major version of PostgreSQL that supports incremental backups. */
const INCREMENTAL = 17

export async function preflight(config: BasebackupConfig, connection: string, signal: AbortSignal): Promise<Preflight> {
  return withClient(connection, {}, async (client) => {
    const server = await describeServer(client)
    const command = `holdfast --config /etc/holdfast/holdfast.yaml wal-push ${config.wal.archive} "%p"`
    const rpo = config.objectives?.rpo
    const archive = { command, program: 'wal-push', ...(rpo !== undefined && { rpoSeconds: seconds(rpo) }) }
    return {
      versions: { postgresql: server.version, ...(await contentVersions(client)) },
      estimateBytes: server.bytes,
      findings: [
        ...explainArchive(await readArchiveHealth(client), archive),
        ...(await backupFindings(client, config, server.version)),
        checksumFinding(server.checksums),
        await collationFinding(client),
        ...(await clusterExtensionFindings(client, { connection, binDir: config.binDir, version: server.version }, signal)),
        ...(await rightsFindings(client, config.barrier)),
      ],
    }
  })
}

async function backupFindings(client: Client, { schedules }: BasebackupConfig, version: string): Promise<Found[]> {
  const { rows } = await client.query<{ role: string; may: boolean; senders: number; tablespaces: string[]; summaries: string | null }>(
    `select current_user as role, (select rolsuper or rolreplication from pg_roles where rolname = current_user) as may,
      current_setting('max_wal_senders')::int as senders, current_setting('summarize_wal', true) as summaries,
      array(select spcname::text from pg_tablespace where pg_tablespace_location(oid) <> '') as tablespaces`,
  )
  const [{ role, may, senders, tablespaces, summaries }] = rows as [(typeof rows)[number]]
  const wanted = schedules.incremental !== undefined
  const incremental = majorOf(version) >= INCREMENTAL && summaries === 'on'
  const why = majorOf(version) < INCREMENTAL ? `PostgreSQL ${majorOf(version)} cannot take them` : 'summarize_wal is off'
  return [
    judged(
      'replication',
      may,
      `the role ${role} may ${may ? '' : 'not '}replicate, as pg_basebackup does`,
      `alter role ${role} replication`,
    ),
    judged('max_wal_senders', senders > 0, `max_wal_senders is ${senders}`, 'set max_wal_senders = 10 and restart'),
    judged(
      'tablespaces',
      tablespaces.length === 0,
      tablespaces.length === 0
        ? 'there are no tablespaces outside of the data directory'
        : `the cluster has tablespaces: ${tablespaces.join(', ')}`,
      'use the driver postgres-physical, which backs up tablespaces',
    ),
    {
      ...judged(
        'incremental backups',
        incremental || !wanted,
        incremental ? 'incremental backups are possible' : `backups are always full, because ${why}`,
        majorOf(version) < INCREMENTAL
          ? 'leave schedules.incremental out'
          : 'alter system set summarize_wal = on; then select pg_reload_conf()',
      ),
      required: false,
      report: 'note',
    },
  ]
}

const judged = (name: string, ok: boolean, detail: string, next: string): Found => ({
  name,
  ok,
  detail,
  required: true,
  ...(!ok && { next }),
})
