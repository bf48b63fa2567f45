/**
 * Rebuilds a fenced old primary as a standby with pg_rewind.
 *
 * The work happens under another directory name, which the supervisor cannot start. The last step renames the directory under the epoch
 * lock.
 */
import { appendFile, readdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { type Client, formatConnection, withClient } from '../../postgres/client.ts'
import { run } from '../../process/run.ts'
import { renameDurably } from '../../repository/stores/durable-files.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'
import { readSiteControlData } from '../control-data.ts'
import { runUnderEpoch } from '../epoch.ts'
import { copyDataDirectory, ensureOldDataCopy, removeFolder, type DivergencePoint } from './old-data-dir.ts'
import { markRebuildCopied, makeStartableAsPrimary, markRebuildBegun, type RebuildPaths } from './state.ts'
import { finishRebuild, ensurePlaceholderDir, claimSite, type RebuildResult, resumeRebuild } from './steps.ts'
import { ensureSlot } from '../replication.ts'
import { siteConnectionString, readPosition, type Site, siteUser, withSite } from '../site.ts'
import { parseLsn } from '../wal-files.ts'

export interface RewindRequest {
  /** The site to rewind. It must be fenced. */
  site: Site
  primary: Site
  /** Undefined if the site has no data that can be rewound. */
  fork: DivergencePoint | undefined
  epoch: number
  /** Command that fetches WAL that the site has recycled. Defaults to the site's own `restore_command`. */
  restoreCommand?: string | undefined
  onProgress?: (phase: string) => void
  /** True if all of the site's data came from the primary. The copy of the old data can then be deleted without an export. */
  worthless?: boolean | undefined
}

/**
 * Copies the old data directory, rewinds the site and starts it as a standby. Safe to retry after an interruption at any step.
 *
 * @throws REWIND_FAILED if the site cannot be rewound. Use `reclone` then. The old data is preserved.
 * @throws SOURCE_UNFIT if no configured role has the privileges that pg_rewind needs.
 */
export async function rewind(request: RewindRequest): Promise<RebuildResult> {
  const { site, primary, fork } = request
  if (!fork)
    throw errors.rewindFailed(
      `Cannot rewind site ${site.name}: its data is missing, or belongs to another branch than that of ${primary.name}`,
      { object: site.dataDir },
    )
  const folders = await claimSite(request)
  const timeline = await checkpointPrimary(primary)
  // Create the slot first, so that the primary retains the WAL that is written during the rebuild.
  await ensureSlot(primary)
  const resumed = await resumeRebuild({ ...request, folders, method: 'rewind', timeline })
  if (resumed) return resumed
  request.onProgress?.('keeping the old data')
  const kept = await ensureOldDataCopy(site, fork, request.worthless).catch(throwAsRewindFailure)
  const mark = await markRebuildBegun(folders, 'rewind')
  await prepareTarget(site, folders, kept)
  request.onProgress?.('rewinding')
  await runRewind({ ...request, fork }, folders.rebuild)
  return finishRebuild({ ...request, folders, mark: await markRebuildCopied(folders, mark), configFrom: kept, timeline })
}

/**
 * Runs a checkpoint on the primary and returns its timeline.
 *
 * pg_rewind reads the timeline from the control file, which only a checkpoint updates. Right after a promotion it would otherwise print "no
 * rewind required" and exit with 0.
 */
export async function checkpointPrimary(primary: Site): Promise<number> {
  return withSite(primary, async (client) => {
    await client.query('checkpoint')
    const { timeline, standby } = await readPosition(client)
    const { rows } = await client.query<{ timeline: number }>('select timeline_id as timeline from pg_control_checkpoint()')
    if (!standby && rows[0]?.timeline === timeline) return timeline
    throw errors.notReady(
      `site ${primary.name} is ${standby ? 'a standby' : `on timeline ${timeline}, and its control file on ${rows[0]?.timeline}`}`,
      { object: primary.name },
    )
  })
}

/** Puts the old data in the rebuild directory. The first attempt renames the data directory, and a retry copies from the preserved copy. */
async function prepareTarget(site: Site, folders: RebuildPaths, kept: string): Promise<void> {
  await removeFolder(folders.rebuild)
  const old = await readdir(folders.data).catch(ifMissing<string[]>([]))
  if (old.length > 0) {
    await renameDurably(folders.data, folders.rebuild)
  } else {
    const spaces = await readdir(join(kept, 'pg_tblspc')).catch(ifMissing<string[]>([]))
    if (spaces.length > 0)
      throw errors.rewindFailed(
        `Cannot rewind site ${site.name}: an earlier attempt stopped half-way, and the tablespaces are outside ${kept}`,
        { object: site.dataDir },
      )
    await copyDataDirectory(kept, folders.rebuild, site.signal)
  }
  await ensurePlaceholderDir(folders)
  await makeStartableAsPrimary({ dataDir: folders.rebuild })
}

type DivergedRewindRequest = RewindRequest & { fork: DivergencePoint }

async function runRewind(request: DivergedRewindRequest, target: string): Promise<void> {
  const { site, primary, epoch } = request
  const control = await readSiteControlData({ ...site, dataDir: target })
  if (control.raw['wal_log_hints setting'] !== 'on' && control.raw['Data page checksum version'] === '0') {
    throw errors.rewindFailed(`Cannot rewind site ${site.name}: it has neither data checksums nor wal_log_hints`, { object: site.dataDir })
  }
  const config = await writeTargetConfig(site, target)
  const restores = await setRestoreCommand(request, target, config)
  const { connection, env } = await selectSourceConnection(primary)
  const args = [
    '-R',
    ...(restores ? ['-c'] : []),
    '-D',
    target,
    `--source-server=${connection}`,
    ...config.map((file) => `--config-file=${file}`),
  ]
  const command = { program: join(site.binDir, 'pg_rewind'), args, env: { ...env, LC_ALL: 'C' }, user: siteUser(site), cwd: target }
  const { stdout, stderr } = await runUnderEpoch(site, epoch, command, { waitMs: 30_000 }).catch(throwAsRewindFailure)
  if (/no rewind required/.test(stdout + stderr)) await requireAncestor(request, target)
}

/** Validates a "no rewind required" result. It is correct only if the site shut down cleanly before the divergence point. */
async function requireAncestor({ site, fork }: DivergedRewindRequest, target: string): Promise<void> {
  const control = await readSiteControlData({ ...site, dataDir: target })
  if (control.state === 'shut down' && parseLsn(control.checkpointLsn) < parseLsn(fork.lsn)) return
  throw errors.rewindFailed(
    `pg_rewind says "no rewind required", but site ${site.name} (${control.state}, checkpoint at ${control.checkpointLsn}) left timeline ${fork.timeline} after ${fork.lsn}`,
    { object: site.dataDir },
  )
}

/**
 * A configuration in `configDir` sets `data_directory` to the real path. Writes a file that includes that configuration and overrides the
 * path with `target`, and returns its name.
 */
async function writeTargetConfig(site: Site, target: string): Promise<string[]> {
  if (!site.configDir) return []
  const file = join(target, 'holdfast.conf')
  await writeFile(file, `include '${join(site.configDir, 'postgresql.conf')}'\ndata_directory = '${target}'\n`)
  return [file]
}

async function setRestoreCommand({ site, restoreCommand }: RewindRequest, target: string, config: string[]): Promise<boolean> {
  if (restoreCommand) {
    await appendFile(join(target, 'postgresql.auto.conf'), `restore_command = '${restoreCommand.replaceAll("'", "''")}'\n`)
    return true
  }
  const args = ['-D', target, ...config.flatMap((file) => ['-c', `config_file=${file}`]), '-C', 'restore_command']
  const { stdout } = await run({ program: join(site.binDir, 'postgres'), args, user: siteUser(site), cwd: target }).catch(
    throwAsRewindFailure,
  )
  return stdout.trim() !== ''
}

/**
 * Finds a role and database with the grants that pg_rewind needs. Prefers the replication role to the group's user. The password is passed
 * in the environment.
 */
async function selectSourceConnection(primary: Site): Promise<{ connection: string; env: Record<string, string> }> {
  const { user, password, replicationUser, replicationPassword, dbname, sslmode } = primary.database
  const missing: string[] = []
  for (const role of [
    { name: replicationUser, password: replicationPassword },
    { name: user, password },
  ]) {
    for (const database of new Set([dbname, 'postgres'])) {
      const lacks = await withClient(siteConnectionString(primary, { dbname: database }), {}, (client) =>
        listMissingRewindGrants(client, role.name),
      )
      missing.push(...lacks)
      if (lacks.length > 0) continue
      const connection = formatConnection({ host: primary.address, port: String(primary.port), user: role.name, dbname: database, sslmode })
      return { connection, env: role.password ? { PGPASSWORD: role.password } : {} }
    }
  }
  throw errors.sourceUnfit(`Cannot rewind from site ${primary.name}: the role ${replicationUser} lacks permissions that pg_rewind needs`, {
    object: replicationUser,
    next: missing.slice(0, 4).join(' '),
  })
}

/**
 * Converts PROCESS_FAILED and SOURCE_UNFIT to REWIND_FAILED, which leads to a reclone. Other errors, such as a cancellation or a stale
 * epoch, are rethrown.
 */
function throwAsRewindFailure(cause: unknown): never {
  const code = cause instanceof HoldfastError ? cause.code : undefined
  if (code !== 'PROCESS_FAILED' && code !== 'SOURCE_UNFIT') throw cause
  throw errors.rewindFailed(messageOf(cause), { object: (cause as HoldfastError).object, cause, details: (cause as HoldfastError).details })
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
 * Returns the GRANT statements that `role` (default: the current user) still needs for pg_rewind. The list is empty for a superuser.
 *
 * Function grants are per database. A superuser must run the statements in the session's database, and pg_rewind must connect to that
 * database.
 */
export async function listMissingRewindGrants(client: Client, role?: string): Promise<string[]> {
  const name = role ?? ((await client.query<{ name: string }>('select current_user as name')).rows[0]?.name as string)
  const { rows } = await client.query<{ name: string }>(MISSING_GRANTS_SQL, [name, REWIND_FUNCTIONS])
  return rows.map((row) => `grant execute on function pg_catalog.${row.name} to ${client.escapeIdentifier(name)};`)
}
