/** Read-only checks of a cluster before a physical backup. */
import { parseDurationSeconds } from '../../core/format.ts'
import { type Client, queryRow, withClient } from '../../postgres/connection/client.ts'
import {
  checkClusterExtensions,
  checkCollations,
  readClusterExtensions,
} from '../../postgres/backup/collations-and-extensions.ts'
import { checkConnectionLimits } from '../../postgres/backup/connection-limit.ts'
import type { Job, PreflightResult, SourcePreflightCheck } from '../../driver-kit/job.ts'
import { adviceCheck, requiredCheck, warningCheck } from '../../driver-kit/checks.ts'
import { checkArchiveHealth, readArchiveHealth } from './archiver-health.ts'
import type { PhysicalSourceConfig } from './config.ts'
import type { ClusterSummary, PhysicalEngine } from './engine.ts'
import { checkStreaming } from '../../postgres/replication/stream-slot.ts'

export function preflight(engine: PhysicalEngine, job: Job<PhysicalSourceConfig>): Promise<PreflightResult> {
  const { config, connection, signal } = job
  const rpo = config.objectives?.rpo
  const rpoSeconds = rpo === undefined ? undefined : parseDurationSeconds(rpo)
  const archiver = engine.describeArchiver(config)
  return withClient(connection, { isDirect: true }, async (client) => {
    const server = await describeCluster(client)
    const { versions, checks } = await engine.preflight(job, client, server)
    const extensions = await readClusterExtensions(client, connection, signal)
    // A barrier has one session for its locks, one for its snapshot, and one for pg_dump.
    const limits = config.barrier ? await checkConnectionLimits(client, 3) : undefined
    const checksums = server.hasChecksums
      ? 'data checksums are on'
      : 'data checksums are off, so damaged pages are not detected'
    return {
      versions: {
        postgresql: server.version,
        ...versions,
        ...(await readContentVersions(client, extensions.versions)),
      },
      estimateBytes: server.bytes,
      checks: [
        ...(archiver
          ? checkArchiveHealth(await readArchiveHealth(client), { ...archiver, rpoSeconds })
          : await checkStreaming(client, connection, signal)),
        ...checks,
        ...(limits ? [limits] : []),
        adviceCheck('data_checksums', server.hasChecksums, checksums, 'stop the cluster and run pg_checksums --enable'),
        await checkCollations(client),
        ...(await checkClusterExtensions(
          client,
          extensions,
          { binDir: config.binDir, version: server.version },
          signal,
        )),
        ...(await checkFunctionPrivileges(client, config.barrier)),
      ],
    }
  })
}

/**
 * Reads the version, system identifier, size and related properties of a cluster. Accepts a session or a connection
 * string.
 */
export const describeCluster = (target: Client | string): Promise<ClusterSummary> =>
  queryRow(
    target,
    `select current_setting('server_version') as version, current_setting('data_checksums')::bool as "hasChecksums",
      system_identifier::text as "systemId", (select sum(pg_database_size(oid))::float8 from pg_database) as bytes,
      (select setting::int from pg_settings where name = 'wal_segment_size') as "segmentBytes",
      (select rolname::text from pg_roles where rolsuper and rolcanlogin order by oid limit 1) as superuser
     from pg_control_system()`,
  )

/** Checks that the role may read the size of every database, as {@link describeCluster} does. */
export async function checkSizePrivilege(client: Client): Promise<SourcePreflightCheck> {
  const { role, canSeeSizes } = await queryRow<{ role: string; canSeeSizes: boolean }>(
    client,
    `select quote_ident(current_user) as role,
      pg_has_role('pg_read_all_stats', 'usage') or bool_and(has_database_privilege(d.oid, 'connect')) as "canSeeSizes"
     from pg_database d`,
  )
  const detail = `${role} may ${canSeeSizes ? '' : 'not '}read all database sizes`
  return requiredCheck('sizes', canSeeSizes, detail, `grant pg_read_all_stats to ${role}`)
}

/**
 * Checks that the role may call the server functions that a backup uses. Only `pg_switch_wal` is required. The other
 * functions only enable additional verification checks.
 */
export async function checkFunctionPrivileges(client: Client, barrier: boolean): Promise<SourcePreflightCheck[]> {
  const functions = ['pg_create_restore_point(text)', 'pg_switch_wal()', ...(barrier ? ['pg_export_snapshot()'] : [])]
  const { rows } = await client.query<{ name: string; role: string; isGranted: boolean }>(
    `select name, quote_ident(current_user) as role, has_function_privilege('pg_catalog.' || name, 'execute') as "isGranted" from unnest($1::text[]) as name`,
    [functions],
  )
  return rows.map(({ name, role, isGranted }) => {
    const check = name === 'pg_switch_wal()' ? requiredCheck : warningCheck
    const detail = isGranted ? `${name} may be called` : `the role ${role} may not call ${name}`
    return check(`privilege on ${name}`, isGranted, detail, `grant execute on function ${name} to ${role}`)
  })
}

/**
 * Returns the versions of extensions and collations. Restoring with other collation versions changes the sort order and
 * silently invalidates text indexes.
 *
 * An extension that only other databases use is named `cluster extension NAME`. The status warns if no worker has it,
 * but a restore does not require its library.
 */
async function readContentVersions(
  client: Client,
  clusterExtensions: Record<string, string>,
): Promise<Record<string, string>> {
  const { rows } = await client.query<{ name: string; version: string }>(`
    select 'extension ' || extname as name, extversion as version from pg_extension
    union all select 'collation ' || datcollate, coalesce(to_jsonb(d) ->> 'datcollversion', 'none') from pg_database d where datname = current_database()
    union all select distinct 'collation provider ' || collprovider::text, max(collversion) from pg_collation where collversion is not null group by collprovider`)
  const versions = Object.fromEntries(rows.map(({ name, version }) => [name, version]))
  for (const [name, version] of Object.entries(clusterExtensions))
    if (!(`extension ${name}` in versions)) versions[`cluster extension ${name}`] = version
  return versions
}
