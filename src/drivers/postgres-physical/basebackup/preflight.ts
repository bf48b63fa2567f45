/** Read-only checks of a cluster before a backup with pg_basebackup. */
import { parseDurationSeconds } from '../../../core/format.ts'
import type { PreflightResult } from '../../job.ts'
import { checkClusterExtensions, checkCollations } from '../../../postgres/preflight.ts'
import { type Client, withClient } from '../../../postgres/client.ts'
import { parseMajorVersion } from '../../../postgres/programs.ts'
import { checkArchiveHealth, readArchiveHealth } from '../archiver.ts'
import { checkDataChecksums, readContentVersions, describeServer, checkFunctionPrivileges } from '../preflight.ts'
import type { BasebackupConfig } from '../config.ts'

type PreflightCheck = PreflightResult['checks'][number]

/** First major version of PostgreSQL that supports incremental backups. */
const FIRST_INCREMENTAL_VERSION = 17

export async function preflight(config: BasebackupConfig, connection: string, signal: AbortSignal): Promise<PreflightResult> {
  return withClient(connection, {}, async (client) => {
    const server = await describeServer(client)
    const command = `holdfast --config /etc/holdfast/holdfast.yaml wal push ${config.wal.archive} "%p"`
    const rpo = config.objectives?.rpo
    const archive = { command, program: 'wal push', ...(rpo !== undefined && { rpoSeconds: parseDurationSeconds(rpo) }) }
    return {
      versions: { postgresql: server.version, ...(await readContentVersions(client)) },
      estimateBytes: server.bytes,
      checks: [
        ...checkArchiveHealth(await readArchiveHealth(client), archive),
        ...(await checkBasebackupSupport(client, config, server.version)),
        checkDataChecksums(server.checksums),
        await checkCollations(client),
        ...(await checkClusterExtensions(client, { connection, binDir: config.binDir, version: server.version }, signal)),
        ...(await checkFunctionPrivileges(client, config.barrier)),
      ],
    }
  })
}

async function checkBasebackupSupport(client: Client, { schedules }: BasebackupConfig, version: string): Promise<PreflightCheck[]> {
  const { rows } = await client.query<{ role: string; may: boolean; senders: number; tablespaces: string[]; summaries: string | null }>(
    `select current_user as role, (select rolsuper or rolreplication from pg_roles where rolname = current_user) as may,
      current_setting('max_wal_senders')::int as senders, current_setting('summarize_wal', true) as summaries,
      array(select spcname::text from pg_tablespace where pg_tablespace_location(oid) <> '') as tablespaces`,
  )
  const [{ role, may, senders, tablespaces, summaries }] = rows as [(typeof rows)[number]]
  const isIncrementalScheduled = schedules.incremental !== undefined
  const incremental = parseMajorVersion(version) >= FIRST_INCREMENTAL_VERSION && summaries === 'on'
  const why =
    parseMajorVersion(version) < FIRST_INCREMENTAL_VERSION
      ? `PostgreSQL ${parseMajorVersion(version)} cannot take them`
      : 'summarize_wal is off'
  return [
    requiredCheck(
      'replication',
      may,
      `the role ${role} may ${may ? '' : 'not '}replicate, as pg_basebackup does`,
      `alter role ${role} replication`,
    ),
    requiredCheck('max_wal_senders', senders > 0, `max_wal_senders is ${senders}`, 'set max_wal_senders = 10 and restart'),
    requiredCheck(
      'tablespaces',
      tablespaces.length === 0,
      tablespaces.length === 0
        ? 'there are no tablespaces outside of the data directory'
        : `the cluster has tablespaces: ${tablespaces.join(', ')}`,
      'use the driver postgres-physical, which backs up tablespaces',
    ),
    {
      ...requiredCheck(
        'incremental backups',
        incremental || !isIncrementalScheduled,
        incremental ? 'incremental backups are possible' : `backups are always full, because ${why}`,
        parseMajorVersion(version) < FIRST_INCREMENTAL_VERSION
          ? 'leave schedules.incremental out'
          : 'alter system set summarize_wal = on; then select pg_reload_conf()',
      ),
      required: false,
      report: 'note',
    },
  ]
}

const requiredCheck = (name: string, ok: boolean, detail: string, next: string): PreflightCheck => ({
  name,
  ok,
  detail,
  required: true,
  ...(!ok && { next }),
})
