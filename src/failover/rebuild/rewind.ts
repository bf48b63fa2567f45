/**
 * Turns the old primary into a standby with pg_rewind after a failover.
 *
 * The data directory is renamed while pg_rewind runs, so that the service manager cannot start PostgreSQL on partly
 * rewound data. The last step renames it back, unless a newer failover has started in the meantime.
 */
import { appendFile, readdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { type Client, queryColumn, queryValue } from '../../postgres/connection/client.ts'
import { UNSET_LIBPQ_VARIABLES } from '../../postgres/connection/connection-parameters.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import { run } from '../../util/process/run.ts'
import { renameDurably } from '../../util/filesystem/durable-files.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { isShutDownBefore, readSiteControlData } from '../control-data.ts'
import { runUnderEpoch } from '../epoch.ts'
import { formatSiteConnection, type Site, siteConnectionString, toSiteCommand } from '../site.ts'
import { copyDataDirectory, type DivergencePoint, ensureOldDataCopy, removeFolder } from './old-data-dir.ts'
import { giveTreeToPostgres } from '../../postgres/instance/isolated-instance.ts'
import { formatSettings } from '../../postgres/server/server-settings.ts'
import { makeStartableAsPrimary, markRebuildBegun, type RebuildPaths } from './progress-file.ts'
import type { ArchiveReader } from '../../driver-kit/capabilities.ts'
import { provideRecycledWal } from './recycled-wal.ts'
import { ensurePlaceholderDir, type RebuildRequest, type RebuildResult, runRebuild } from './shared-steps.ts'

export interface RewindRequest extends RebuildRequest {
  /** Provides the command that fetches WAL that the site has recycled. Defaults to the site's own `restore_command`. */
  withRestoreCommand?(use: (restoreCommand: string, signal?: AbortSignal) => Promise<unknown>): Promise<unknown>
  /** Has the WAL that the primary has recycled, for a site without a `restore_command`. */
  archive?: ArchiveReader
}

/**
 * Copies the old data directory, rewinds the site and starts it as a standby. Safe to retry after an interruption at
 * any step.
 *
 * @throws REWIND_FAILED if the site cannot be rewound, or its WAL is gone. Use `reclone` then. The old data is preserved.
 * @throws SOURCE_UNFIT if no configured role has the privileges that pg_rewind needs.
 */
export async function rewind(request: RewindRequest): Promise<RebuildResult> {
  const { site, primary, fork } = request
  if (!fork) throw rewindError(site, `its data is missing, or its timeline is unrelated to ${primary.name}`)
  return runRebuild(request, 'rewind', async (paths) => {
    request.onProgress?.('copying the old data directory')
    await ensureOldDataCopy(site, fork, request.isDisposable).catch(throwAsRewindFailure)
    const progress = await markRebuildBegun(paths, 'rewind')
    await prepareTarget(site, paths)
    request.onProgress?.('rewinding')
    const start = (restoreCommand?: string, signal = site.signal) =>
      runRewind({ ...request, site: { ...site, signal } }, fork, paths.rebuild, restoreCommand)
    await (request.withRestoreCommand?.(start) ?? start())
    return progress
  })
}

const rewindError = (site: Site, reason: string) =>
  errors.rewindFailed(`Cannot rewind site ${site.name}: ${reason}`, { object: site.dataDir })

/**
 * Moves the old primary's data directory to `paths.rebuild`, where pg_rewind will modify it. A retry discards
 * `paths.rebuild`, which may be partly rewound, and refills it from the unmodified copy in `paths.kept`.
 */
async function prepareTarget(site: Site, paths: RebuildPaths): Promise<void> {
  await removeFolder(paths.rebuild)
  const old = await readdir(paths.data).catch(ifMissing<string[]>([]))
  if (old.length > 0) {
    await renameDurably(paths.data, paths.rebuild)
  } else {
    const spaces = await readdir(join(paths.kept, 'pg_tblspc')).catch(ifMissing<string[]>([]))
    if (spaces.length > 0)
      throw rewindError(site, `an earlier attempt was interrupted, and the tablespaces are outside ${paths.kept}`)
    await copyDataDirectory(paths.kept, paths.rebuild, site.signal)
    // An export of lost writes that was killed leaves the copy with another owner.
    await giveTreeToPostgres(paths.rebuild, site.osUser)
  }
  await ensurePlaceholderDir(paths)
  await makeStartableAsPrimary({ dataDir: paths.rebuild })
}

async function runRewind(
  request: RewindRequest,
  fork: DivergencePoint,
  target: string,
  restoreCommand?: string,
): Promise<void> {
  const { site, primary, epoch } = request
  const control = await readSiteControlData({ ...site, dataDir: target })
  if (control.raw['wal_log_hints setting'] !== 'on' && control.raw['Data page checksum version'] === '0')
    throw rewindError(site, 'it has neither data checksums nor wal_log_hints')
  const config = await writeTargetConfig(site, target)
  const hasOwnCommand = await hasRestoreCommand(site, target, config)
  if (restoreCommand)
    await appendFile(join(target, 'postgresql.auto.conf'), formatSettings({ restore_command: restoreCommand }))
  const { connection, env: login } = await selectSourceConnection(primary)
  const env = { ...UNSET_LIBPQ_VARIABLES, ...login, LC_ALL: 'C' }
  const options = [...(hasOwnCommand || restoreCommand ? ['-c'] : []), ...config.map((file) => `--config-file=${file}`)]
  const args = ['-R', '-D', target, `--source-server=${connection}`, ...options]
  const command = await toSiteCommand(
    site,
    { program: join(site.binDir, 'pg_rewind'), args, env, cwd: target },
    { dataDir: target, needsPeer: true },
  )
  const { stdout, stderr } = await runUnderEpoch(site, epoch, command, { waitMs: 30_000 }).catch(throwAsRewindFailure)
  if (/no rewind required/.test(stdout + stderr)) await requireAncestor(site, fork, target)
  if (!hasOwnCommand) await provideRecycledWal(request, target, request.archive)
}

/**
 * Throws REWIND_FAILED unless the old primary shut down cleanly before the new primary's timeline branched off. Used to
 * double-check pg_rewind when it reports "no rewind required".
 */
async function requireAncestor(site: Site, fork: DivergencePoint, target: string): Promise<void> {
  const control = await readSiteControlData({ ...site, dataDir: target })
  if (isShutDownBefore(control, fork.lsn)) return
  throw errors.rewindFailed(
    `pg_rewind says "no rewind required", but site ${site.name} (${control.state}, checkpoint at ${control.checkpointLsn}) left timeline ${fork.timeline} after ${fork.lsn}`,
    { object: site.dataDir },
  )
}

/**
 * Writes a PostgreSQL configuration file that includes the site's configuration but sets `data_directory` to `target`.
 * Returns the file's path in a list. Returns an empty list if the site has no `configDir`, because the configuration is
 * then inside `target` already.
 */
async function writeTargetConfig(site: Site, target: string): Promise<string[]> {
  if (!site.configDir) return []
  const file = join(target, 'holdfast.conf')
  await writeFile(file, formatSettings({ include: join(site.configDir, 'postgresql.conf'), data_directory: target }))
  return [file]
}

async function hasRestoreCommand(site: Site, target: string, config: string[]): Promise<boolean> {
  const args = ['-D', target, ...config.flatMap((file) => ['-c', `config_file=${file}`]), '-C', 'restore_command']
  const command = await toSiteCommand(
    site,
    { program: join(site.binDir, 'postgres'), args, cwd: target },
    { dataDir: target },
  )
  const { stdout } = await run(command).catch(throwAsRewindFailure)
  return stdout.trim() !== ''
}

/**
 * Finds a role and database with the grants that pg_rewind needs. Prefers the replication role to the group's user. The
 * password is passed in the environment.
 */
async function selectSourceConnection(primary: Site): Promise<{ connection: string; env: Record<string, string> }> {
  const { user, password, replicationUser, replicationPassword, dbname } = primary.database
  const missing: string[] = []
  for (const role of [
    { name: replicationUser, password: replicationPassword },
    { name: user, password },
  ]) {
    for (const database of new Set([dbname, 'postgres'])) {
      const grants = await listMissingRewindGrants(siteConnectionString(primary, { dbname: database }), role.name)
      missing.push(...grants)
      if (grants.length > 0) continue
      const connection = formatSiteConnection(primary, { user: role.name, dbname: database })
      return { connection, env: role.password ? { PGPASSWORD: role.password } : {} }
    }
  }
  throw errors.sourceUnfit(
    `Cannot rewind from site ${primary.name}: the role ${replicationUser} lacks permissions that pg_rewind needs`,
    {
      object: replicationUser,
      next: missing.slice(0, 4).join(' '),
    },
  )
}

/**
 * Rethrows PROCESS_FAILED and SOURCE_UNFIT errors as REWIND_FAILED, which tells the caller to rebuild the standby from
 * a full copy of the primary. Other errors are rethrown unchanged.
 */
function throwAsRewindFailure(cause: unknown): never {
  if (!hasErrorCode(cause, 'PROCESS_FAILED', 'SOURCE_UNFIT')) throw cause
  throw errors.rewindFailed(cause.message, { object: cause.object, cause, details: cause.details })
}

/** The functions that pg_rewind calls on the source server. */
const REWIND_FUNCTIONS = [
  'pg_ls_dir(text, boolean, boolean)',
  'pg_stat_file(text, boolean)',
  'pg_read_binary_file(text)',
  'pg_read_binary_file(text, bigint, bigint, boolean)',
]

const MISSING_GRANTS_SQL = `select f.name from unnest($2::text[]) as f(name)
  where not has_function_privilege($1::name, ('pg_catalog.' || f.name)::regprocedure, 'execute')`

/**
 * Returns the GRANT statements that `role` (default: the current user) still needs for pg_rewind. The list is empty for
 * a superuser.
 *
 * Function grants are per database. A superuser must run the statements in the session's database, and pg_rewind must
 * connect to that database.
 */
export async function listMissingRewindGrants(session: Client | string, role?: string): Promise<string[]> {
  const name = role ?? (await queryValue<string>(session, 'select current_user'))
  const functions = await queryColumn(session, MISSING_GRANTS_SQL, name, REWIND_FUNCTIONS)
  return functions.map((signature) => `grant execute on function pg_catalog.${signature} to ${quoteIdentifier(name)};`)
}
