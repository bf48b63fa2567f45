/** Restores a logical recovery point to a new, isolated PostgreSQL instance. */
import { statfs } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import { orCancelled } from '../kit/cancelled.ts'
import type { RestoreOutput, RestoredInstance } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import { formatConnection, withClient } from '../../postgres/client.ts'
import { longRunningEnvironment } from '../../postgres/session.ts'
import { databaseArgument } from '../../postgres/conninfo.ts'
import {
  configurePreloadLibraries,
  destroyInstance,
  makePostgresFolder,
  makeScratchFolder,
  resolvePostgresUser,
  scratchSocketDir,
  startInstance,
} from '../../postgres/instance.ts'
import { quoteIdentifier } from '../../postgres/sql.ts'
import { readRecordedSource } from './database-info.ts'
import { loadDatabase, loadRoles } from './load/load.ts'
import { allowCron, hasCron } from './pg-cron.ts'
import type { ResolvedLogicalConfig } from './programs.ts'
import { estimateDumpFraction } from './load/load-archive.ts'

/** Kept small so that WAL files are recycled, because they share the disk with the restored database. */
const WAL_MB = 256

/** Settings for a disposable instance, which trade crash safety for load speed. */
export const LOAD_SETTINGS = {
  fsync: 'off',
  full_page_writes: 'off',
  synchronous_commit: 'off',
  wal_level: 'minimal',
  max_wal_senders: '0',
  autovacuum: 'off',
  shared_buffers: '128MB',
  maintenance_work_mem: '128MB',
  max_wal_size: `${WAL_MB}MB`,
  wal_init_zero: 'off',
  checkpoint_warning: '0',
}
const SCRATCH_SETTINGS = {
  ...LOAD_SETTINGS,
  checkpoint_timeout: '30min',
  max_connections: '30',
  // pg_dump locks every table at once, and there may be tens of thousands.
  max_locks_per_transaction: '2048',
  lc_messages: 'C',
}

/**
 * Creates an isolated instance in `dir` and loads the recovery point into it. Replaces any previous instance there, and removes the
 * instance on failure. With `tables`, loads all definitions but only the rows of those tables.
 *
 * @throws SPACE_SHORT if `dir` has too little free space.
 */
export async function restoreScratch(
  config: ResolvedLogicalConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, tables }: { dir: string; tables?: readonly string[] | undefined },
): Promise<RestoreOutput> {
  await destroyInstance(dir)
  await makeScratchFolder(dir, config.osUser)
  try {
    await requireSpace(dir, manifest, tables ? await estimateDumpFraction(manifest, source, tables) : 1)
    const { connection, database } = await initScratchInstance(config, manifest, dir, context)
    const dump = join(dir, 'dump')
    await makePostgresFolder(dump, config.osUser)
    const load = { config, manifest, source, connection, database, dir: dump, jobs: config.jobs, quarantined: true, tables }
    context.onProgress({ phase: 'roles' })
    const warnings = await loadRoles(load, context, { tablespaces: true })
    warnings.push(...(await loadDatabase(load, context, () => restoreSearchPath(connection, manifest))))
    await removeDump(dump)
    const target: RestoredInstance = {
      kind: 'scratch',
      dir,
      connection: formatConnection({ ...scratchConnectionParams(dir, manifest), dbname: database }),
      database,
    }
    context.onProgress({ phase: 'analyze' })
    if (!tables) warnings.push(...(await analyze(config, target, context.signal)))
    return { target, bytes: await readDatabaseSize(target.connection), ...(warnings.length > 0 && { warnings }) }
  } catch (error) {
    await destroyInstance(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

/** A script or a dump of selected tables has no database settings, but retried statements need the search path. */
async function restoreSearchPath(connection: string, manifest: Manifest): Promise<void> {
  const { name, searchPath } = readRecordedSource(manifest).database
  if (!searchPath) return
  await withClient(connection, {}, async (client) => {
    await client.query(`select set_config('search_path', $1, false)`, [searchPath])
    await client.query(`alter database ${quoteIdentifier(name)} set search_path from current`)
  })
}

/** Runs ANALYZE, because checks can be very slow without planner statistics. Returns a failure as a warning. */
async function analyze(
  { binDir }: ResolvedLogicalConfig,
  { connection, database }: RestoredInstance,
  signal: AbortSignal,
): Promise<string[]> {
  const args = ['--analyze-only', '--quiet', '--no-password', '--jobs=2', `--dbname=${databaseArgument(database)}`]
  const env = await withClient(connection, {}, (client) => longRunningEnvironment(client, connection))
  const { stderr } = await run({ program: join(binDir, 'vacuumdb'), args, env }, { signal, accept: [0, 1] })
  // ANALYZE can fail if an index function needs the database's search path, which is not safe to use as a superuser.
  const slow = /^vacuumdb: error: .*$/m.exec(stderr)?.[0]
  return slow ? [`queries on the copy may be slow, because it has no statistics: ${slow}`] : []
}

async function readDatabaseSize(connection: string): Promise<number> {
  return withClient(connection, {}, async (client) =>
    Number((await client.query<{ bytes: string }>('select pg_database_size(current_database())::text as bytes')).rows[0]?.bytes),
  )
}

/** Starts the instance in a scratch folder, unless it is already running. */
export async function startScratchInstance(config: ResolvedLogicalConfig, dir: string, signal?: AbortSignal): Promise<void> {
  await startInstance({
    dataDir: join(dir, 'data'),
    binDir: config.binDir,
    osUser: config.osUser,
    settings: SCRATCH_SETTINGS,
    ...(signal ? { signal } : {}),
  })
}

async function initScratchInstance(
  config: ResolvedLogicalConfig,
  manifest: Manifest,
  dir: string,
  context: DriverContext,
): Promise<{ connection: string; database: string }> {
  context.onProgress({ phase: 'instance' })
  const { bootstrapRole, name } = readRecordedSource(manifest).database
  await run(
    {
      // Use the source's bootstrap superuser, so that system objects have the same owner.
      program: join(config.binDir, 'initdb'),
      args: ['-D', join(dir, 'data'), '-U', bootstrapRole, '-A', 'trust', '-N', '-E', 'UTF8', '--locale=C', '--no-instructions'],
      user: resolvePostgresUser(config.osUser),
      cwd: dir,
    },
    { signal: context.signal },
  )
  if (hasCron(manifest)) await allowCron(join(dir, 'data'), name)
  await configurePreloadLibraries(join(dir, 'data'), config.binDir, manifest.versions, ['pg_cron'])
  await startScratchInstance(config, dir, context.signal)
  // The restored database settings may include a `temp_file_limit` that is too low to build an index. It is lifted only here, because on a
  // live server it protects the disk.
  const connection = formatConnection({ ...scratchConnectionParams(dir, manifest), dbname: 'template1', options: '-c temp_file_limit=-1' })
  if (name === 'postgres') await withClient(connection, {}, (client) => client.query('drop database postgres'))
  return { connection, database: name }
}

function scratchConnectionParams(dir: string, manifest: Manifest): Record<string, string> {
  return { host: scratchSocketDir(dir), port: '5432', user: readRecordedSource(manifest).database.bootstrapRole }
}

async function removeDump(dump: string): Promise<void> {
  await run({ program: 'rm', args: ['-rf', '--', dump] })
}

/** Requires space for the database plus 10 %, its WAL, and the downloaded dump. */
async function requireSpace(dir: string, manifest: Manifest, share: number): Promise<void> {
  const { bavail, bsize } = await statfs(dir)
  const database = readRecordedSource(manifest).database.bytes * share
  const need = Math.ceil(database * 1.1 + Math.min(database, WAL_MB * 1024 ** 2) + manifest.sizeBytes * share)
  if (bavail * bsize >= need) return
  throw errors.spaceShort(`Cannot restore into ${dir}: it has ${bavail * bsize} bytes free, and the restore needs about ${need}`, {
    object: dir,
  })
}
