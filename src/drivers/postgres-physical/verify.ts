/** Verifies a restored cluster: its replay position, its contents, and the integrity of its pages and indexes. */
import { join } from 'node:path'
import { messageOf } from '../../core/errors.ts'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { parseLsn } from '../../core/wal/lsns.ts'
import { compareContent, runUserChecks } from '../../postgres/verify/verification-checks.ts'
import {
  formatConnection,
  parseConnection,
  queryColumn,
  queryRow,
  queryValue,
  withClient,
} from '../../postgres/connection/client.ts'
import { readSequences } from '../../postgres/verify/content-digests.ts'
import { probeClusterExtensions } from '../../postgres/verify/extension-checks.ts'
import { sandboxPostgres, startInstance, stopInstance } from '../../postgres/instance/isolated-instance.ts'
import { checkCollations } from '../../postgres/backup/collations-and-extensions.ts'
import { longRunningEnvironment } from '../../postgres/connection/session-settings.ts'
import { withReaders } from '../../postgres/backup/snapshot-readers.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import { type RunResult, run } from '../../util/process/run.ts'
import { readJson } from '../../util/filesystem/durable-files.ts'
import { toSuperuserConnection } from '../../postgres/restore/restore-sessions.ts'
import type { VerifyJob } from '../../driver-kit/job.ts'
import type { HealthCheckResult } from '../../core/records/driver-results.ts'
import { equalCheck } from '../../driver-kit/checks.ts'
import type { PhysicalSourceConfig } from './config.ts'
import { checkInvalidDatabases } from './invalid-databases.ts'
import { getPhysicalBackup } from './pitr-bases.ts'
import { promoteRestoredInstance, type ReplayStopPosition } from './replay.ts'
import { readPhysicalContent } from './backup-end-barrier.ts'
import { listInstanceMounts, resolveServerBinDir, STOP_FILE } from './restore.ts'
import { checkVisibilityMaps } from './visibility-maps.ts'
import { selectDigestMethod } from '../../core/points/digest-methods.ts'

type PhysicalVerifyJob = VerifyJob<PhysicalSourceConfig>

/**
 * Verifies a restored cluster. Checks the replay position and the contents, and runs the user's queries, while replay
 * is paused. At depth `full`, also promotes the instance and runs pg_amcheck and pg_visibility, plus pg_checksums if
 * checksums are enabled.
 *
 * @param options - `isTrusted` is true if the cluster will replace the live one.
 */
export async function verify(job: PhysicalVerifyJob, { isTrusted = false } = {}): Promise<VerificationCheck[]> {
  const { connection } = job.instance
  const binDir = await resolveServerBinDir(job)
  const collations = await withClient(connection, {}, checkCollations)
  // Changed collation versions are only a note, because the backup itself is intact. pg_amcheck checks the indexes.
  const collationNote = {
    id: 'collations',
    name: `${collations.name} (informational)`,
    ok: true,
    expected: 'the versions that the indexes were built with',
    actual: collations.detail,
  }
  const checks = [
    ...(collations.ok ? [] : [collationNote]),
    ...(await checkReplayPosition(job)),
    ...(await checkInvalidDatabases(connection, job.instance.kind === 'new-instance')),
    ...(await checkContents(job, binDir)),
    ...(await probeClusterExtensions(await toSuperuserConnection(connection), { signal: job.signal, isTrusted })),
    ...(await runUserChecks(connection, job.checks, job.signal)),
  ]
  // These checks must run last, because pg_amcheck installs an extension and pg_checksums needs a stopped server.
  if (job.depth !== 'full') return checks
  // The instance trusts local connections, so these checks can use a superuser even if the source's role is none.
  const superuser = await queryValue<string | undefined>(
    connection,
    'select rolname from pg_roles where rolsuper and rolcanlogin order by oid',
  )
  const privileged = formatConnection({ ...parseConnection(connection), ...(superuser && { user: superuser }) })
  await promoteRestoredInstance(privileged, job.signal)
  const storage = await withAllDatabasesOpen(privileged, async () => [
    await runAmcheck(privileged, job, binDir, collations),
    superuser ? await checkVisibilityMaps(privileged, job) : MAPS_NOT_CHECKED,
  ])
  return [...checks, ...storage, ...(await checkPageChecksums(job, binDir))]
}

const MAPS_NOT_CHECKED = {
  id: 'visibility-maps',
  name: 'visibility maps (informational)',
  ok: true,
  expected: 'no stale map',
  actual: 'not checked, because no superuser of the cluster may log in',
}

/** Allows connections to every valid database except template0 while `use` runs, so that the checks skip none. */
function withAllDatabasesOpen<T>(connection: string, use: () => Promise<T>): Promise<T> {
  return withClient(connection, {}, async (client) => {
    const closed = await queryColumn(
      client,
      `select datname from pg_database where not datallowconn and datconnlimit <> -2 and datname <> 'template0' and pg_has_role(datdba, 'usage')`,
    )
    const allowConnections = async (isAllowed: boolean) => {
      for (const name of closed)
        await client.query(`alter database ${quoteIdentifier(name)} allow_connections ${isAllowed}`)
    }
    await client.query('set default_transaction_read_only = off')
    await allowConnections(true)
    const result = await use()
    await allowConnections(false)
    return result
  })
}

/** Checks the system identifier and that replay stopped exactly at the recorded position. */
async function checkReplayPosition({ manifest, instance }: PhysicalVerifyJob): Promise<VerificationCheck[]> {
  const { consistency } = manifest
  const stop = await readJson<ReplayStopPosition>(join(instance.dir, STOP_FILE))
  const server = await queryRow<{ system: string; lsn: string | null }>(
    instance.connection,
    `select system_identifier::text as system, case when pg_is_in_recovery() then pg_last_wal_replay_lsn()::text end as lsn from pg_control_system()`,
  )
  const lsn = server.lsn ?? stop?.lsn ?? 'unknown'
  const reason = stop?.reason ?? 'unknown'
  const system = equalCheck('system-id', 'database system', consistency.systemId ?? 'unknown', server.system)
  // The restore has already checked a point-in-time target. The recorded position applies only to a restore without a
  // target.
  if (instance.kind === 'new-instance')
    return [
      system,
      {
        id: 'replay-stopped',
        name: 'replay stopped',
        ok: stop !== undefined,
        expected: 'at the target',
        actual: `${reason}, ${lsn}`,
      },
    ]
  if (consistency.restorePoint) {
    const expected = `at restore point "${consistency.restorePoint}"`
    const position = equalCheck('position', 'position', consistency.lsn ?? 'not recorded', lsn)
    return [
      system,
      { id: 'restore-point', name: 'restore point', ok: reason.startsWith(expected), expected, actual: reason },
      position,
    ]
  }
  const end = getPhysicalBackup(manifest).lsnStop ?? consistency.lsn ?? '0/0'
  const ok = lsn !== 'unknown' && parseLsn(lsn) >= parseLsn(end)
  return [
    system,
    { id: 'position', name: 'position', ok, expected: `${end}, the end of the backup, or later`, actual: lsn },
  ]
}

async function checkContents(job: PhysicalVerifyJob, binDir: string): Promise<VerificationCheck[]> {
  const { content } = job.manifest
  const { connection, kind } = job.instance
  if (kind === 'new-instance') return []
  if (!content) return [await checkRelationsOpen(connection)]
  const readContent = selectDigestMethod(job.manifest, { 'sql-2': readPhysicalContent })
  return withReaders(connection, { signal: job.signal }, async ({ clients: [client] }) => {
    // The same pg_dump prints the schema of the source and of the restored instance, so the two are comparable.
    const actual = await readContent(client, { ...job, connection, binDir })
    return compareContent(content, { ...actual, sequences: await readSequences(client) }, { sequences: 'replayed' })
  })
}

/**
 * Checks that every relation can be opened. This is the fallback for a backup that recorded no table contents to
 * compare with.
 */
function checkRelationsOpen(connection: string): Promise<VerificationCheck> {
  const check = {
    id: 'relations',
    name: 'relations (no barrier: contents not compared)',
    expected: 'every relation can be opened',
  }
  const sql = `select count(pg_relation_size(oid))::int as relations from pg_class where relkind in ('r', 'i', 'm', 't')`
  return queryRow<{ relations: number }>(connection, sql).then(
    ({ relations }) => ({ ...check, ok: true, actual: `${relations} relations` }),
    (error: unknown) => ({ ...check, ok: false, actual: messageOf(error) }),
  )
}

async function runAmcheck(
  connection: string,
  job: PhysicalVerifyJob,
  binDir: string,
  collations: HealthCheckResult,
): Promise<VerificationCheck> {
  job.onProgress({ phase: 'amcheck' })
  const env = await withClient(connection, {}, (client) => longRunningEnvironment(client, connection, { writes: true }))
  const args = ['--all', '--install-missing', '--heapallindexed', '--jobs=2']
  const result = await run(
    { program: join(binDir, 'pg_amcheck'), args, env },
    { accept: [0, 1, 2], signal: job.signal },
  )
  const check = toProgramCheck('amcheck', 'amcheck', 'no damage in tables and indexes', result)
  return check.ok || collations.ok ? check : { ...check, actual: `${check.actual}. ${collations.detail}` }
}

async function checkPageChecksums(
  { dir, instance, signal, onProgress }: PhysicalVerifyJob,
  binDir: string,
): Promise<VerificationCheck[]> {
  const dataDir = join(dir, 'data')
  if ((await queryValue(instance.connection, 'show data_checksums')) === 'off') return []
  onProgress({ phase: 'page checksums' })
  await stopInstance({ dataDir })
  const mounts = listInstanceMounts(dir)
  const command = { program: join(binDir, 'pg_checksums'), args: ['--check', '-D', dataDir], env: { LC_ALL: 'C' } }
  const result = await run(await sandboxPostgres(command, { ...mounts, dir: dataDir }), { accept: [0, 1], signal })
  await startInstance({ dataDir, binDir, mounts, signal })
  return [toProgramCheck('page-checksums', 'page checksums', 'no bad page', result)]
}

function toProgramCheck(
  id: string,
  name: string,
  expected: string,
  { exitCode, stdout, stderr }: RunResult,
): VerificationCheck {
  const ok = exitCode === 0
  return {
    id,
    name,
    ok,
    expected,
    actual: ok ? expected : `${stdout}${stderr}`.trim().split('\n').slice(0, 5).join(' '),
  }
}
