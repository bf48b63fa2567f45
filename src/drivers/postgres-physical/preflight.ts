/** Read-only checks of a cluster before a physical backup. */
import { parseDurationSeconds } from '../../core/format.ts'
import type { PgbackrestConfig } from './config.ts'
import type { PreflightResult } from '../job.ts'
import { checkClusterExtensions, checkCollations } from '../../postgres/preflight.ts'
import { type Client, withClient } from '../../postgres/client.ts'
import { checkArchiveHealth, readArchiveHealth } from './archiver.ts'
import type { EngineInfo, PhysicalEngine } from './engine.ts'

type PreflightCheck = PreflightResult['checks'][number]

export async function preflightPhysical(
  config: PgbackrestConfig,
  connection: string,
  engine: PhysicalEngine,
  signal: AbortSignal,
): Promise<PreflightResult> {
  const [version, info] = await Promise.all([engine.version(), engine.info()])
  return withClient(connection, {}, async (client) => {
    const server = await describeServer(client)
    const command = `pgbackrest --config=${config.pgbackrestConfig} --stanza=${config.stanza} archive-push %p`
    const rpo = config.objectives?.rpo
    const rpoSeconds = rpo === undefined ? undefined : parseDurationSeconds(rpo)
    const checks: PreflightCheck[] = [
      ...checkArchiveHealth(await readArchiveHealth(client), { command, ...(rpoSeconds === undefined ? {} : { rpoSeconds }) }),
      checkStanza(info, server.systemId, config.stanza),
      checkDataChecksums(server.checksums),
      await checkCollations(client),
      ...(await checkClusterExtensions(client, { connection, binDir: config.binDir, version: server.version }, signal)),
      ...(await checkFunctionPrivileges(client, config.barrier)),
    ]
    return {
      versions: { postgresql: server.version, [engine.kind]: version, ...(await readContentVersions(client)) },
      estimateBytes: server.bytes,
      checks,
    }
  })
}

export interface ClusterSummary {
  version: string
  systemId: string
  checksums: boolean
  bytes: number
}

/** Reads the version, system identifier, checksum setting and total size in bytes of the cluster. */
export async function describeServer(client: Client): Promise<ClusterSummary> {
  const { rows } = await client.query<{ version: string; systemId: string; checksums: boolean; bytes: string }>(`
    select current_setting('server_version') as version, current_setting('data_checksums')::bool as checksums,
      (select system_identifier::text from pg_control_system()) as "systemId", (select sum(pg_database_size(oid))::text from pg_database) as bytes`)
  const row = rows[0] as (typeof rows)[number]
  return { ...row, bytes: Number(row.bytes) }
}

/** Checks that the stanza exists and belongs to this cluster. The stanza of another cluster would reject its WAL. */
function checkStanza(info: EngineInfo, systemId: string, stanza: string): PreflightCheck {
  const base = { name: 'stanza', required: true }
  if (!info.exists)
    return {
      ...base,
      ok: false,
      detail: `the stanza ${stanza} does not exist`,
      next: `run pgbackrest --stanza=${stanza} stanza-create on the host of the database`,
    }
  if (info.systemId !== systemId) {
    return {
      ...base,
      ok: false,
      detail: `the stanza ${stanza} belongs to the database system ${info.systemId}, but the source is ${systemId}`,
      next: `use another stanza for this cluster; after an upgrade of PostgreSQL run pgbackrest --stanza=${stanza} stanza-upgrade`,
    }
  }
  const full = info.backups.filter((backup) => backup.type === 'full').length
  return { ...base, ok: true, detail: `the stanza ${stanza} holds ${info.backups.length} backups, ${full} of them full` }
}

/** Returns an optional check that data checksums are enabled. */
export function checkDataChecksums(isEnabled: boolean): PreflightCheck {
  return isEnabled
    ? { name: 'data_checksums', required: false, ok: true, detail: 'data checksums are on' }
    : {
        name: 'data_checksums',
        required: false,
        report: 'note',
        ok: false,
        detail: 'data checksums are off, so damaged pages are not noticed',
        next: 'stop the cluster and run pg_checksums --enable',
      }
}

/**
 * Checks the role's privileges on the backup functions. Only `pg_switch_wal` is required. Without the other functions, a verification
 * checks less.
 */
export async function checkFunctionPrivileges(client: Client, barrier: boolean): Promise<PreflightCheck[]> {
  const functions = ['pg_create_restore_point(text)', 'pg_switch_wal()', ...(barrier ? ['pg_export_snapshot()'] : [])]
  const { rows } = await client.query<{ name: string; may: boolean }>(
    `select name, has_function_privilege('pg_catalog.' || name, 'execute') as may from unnest($1::text[]) as name`,
    [functions],
  )
  const { rows: role } = await client.query<{ role: string }>('select current_user as role')
  return rows.map(({ name, may }) => ({
    name: `right to ${name}`,
    required: name === 'pg_switch_wal()',
    ok: may,
    detail: may ? `${name} may be called` : `the role ${role[0]?.role} may not call ${name}`,
    ...(may ? {} : { next: `grant execute on function ${name} to ${role[0]?.role}` }),
  }))
}

/**
 * Returns the versions of extensions and collations. Restoring with other collation versions changes the sort order and silently
 * invalidates text indexes.
 */
export async function readContentVersions(client: Client): Promise<Record<string, string>> {
  const { rows } = await client.query<{ name: string; version: string }>(`
    select 'extension ' || extname as name, extversion as version from pg_extension
    union all select 'collation ' || datcollate, coalesce(to_jsonb(d) ->> 'datcollversion', 'none') from pg_database d where datname = current_database()
    union all select distinct 'collation provider ' || collprovider::text, max(collversion) from pg_collation where collversion is not null group by collprovider`)
  return Object.fromEntries(rows.map(({ name, version }) => [name, version]))
}
