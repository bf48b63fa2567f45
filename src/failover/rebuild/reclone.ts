/** Rebuilds a site as a standby with pg_basebackup, for data that cannot be rewound. */
import { mkdir, readdir, rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { UNSET_LIBPQ_VARIABLES } from '../../postgres/connection/connection-parameters.ts'
import { giveToPostgres } from '../../postgres/instance/isolated-instance.ts'
import { renameDurably } from '../../util/filesystem/durable-files.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { runUnderEpoch } from '../epoch.ts'
import { awaitSlotFree } from '../lag-and-slots.ts'
import { formatSiteConnection, listSitePids, querySite, type Site, toSiteCommand } from '../site.ts'
import { hasOldDataCopy, removeFolder, writeOldDataRecord } from './old-data-dir.ts'
import { markRebuildBegun, type RebuildPaths } from './progress-file.ts'
import { ensurePlaceholderDir, type RebuildRequest, type RebuildResult, runRebuild } from './shared-steps.ts'

/**
 * Replaces the site's data with a new copy of the primary and starts the site as a standby. The old data is preserved.
 * Safe to retry after an interruption at any step.
 *
 * @throws SOURCE_UNFIT if the data directory is in use, a copy from an earlier failback exists, or the primary has
 *   tablespaces.
 * @throws SPACE_SHORT if the disk has no room for the new copy.
 */
export async function reclone(request: RebuildRequest): Promise<RebuildResult> {
  const { site, primary } = request
  return runRebuild(request, 'reclone', async (paths) => {
    const old = await locateOldData(request, paths)
    const progress = await markRebuildBegun(paths, 'reclone')
    await removeFolder(paths.rebuild)
    await vacateDataDir(request, paths, old)
    await requireFreeSpace(dirname(site.dataDir), await readPrimaryBytes(primary), `clone site ${primary.name}`)
    request.onProgress?.('cloning the primary')
    await runBaseBackup(request, paths.rebuild)
    return progress
  })
}

type OldDataLocation = 'none' | 'kept' | 'only here'

/**
 * Determines whether a standby's old data must be saved before the standby is cloned again.
 *
 * @returns `none` if the data directory is empty, `kept` if the data already has a safety copy, or `only here` if it
 *   has no copy yet.
 * @throws SOURCE_UNFIT if the data directory is in use, or a safety copy from a different failover exists.
 */
async function locateOldData({ site, fork }: RebuildRequest, paths: RebuildPaths): Promise<OldDataLocation> {
  const pids = await listSitePids(site)
  if (pids.length > 0)
    throw errors.sourceUnfit(`Cannot replace ${paths.data}: process ${pids.join(', ')} uses it`, {
      object: paths.data,
      next: 'stop that process first',
    })
  const old = await readdir(paths.data).catch(ifMissing<string[]>([]))
  if (old.length === 0) return 'none'
  return (await hasOldDataCopy(paths, fork)) ? 'kept' : 'only here'
}

/**
 * Empties the data directory for pg_basebackup without losing the old data. If a safety copy already exists, the
 * directory's content is deleted. Otherwise the directory is renamed, and becomes the safety copy.
 */
async function vacateDataDir(
  { fork, isDisposable }: RebuildRequest,
  paths: RebuildPaths,
  old: OldDataLocation,
): Promise<void> {
  if (old === 'kept') {
    await removeFolder(paths.partial)
    await renameDurably(paths.data, paths.partial)
  } else if (old === 'only here') {
    await writeOldDataRecord(paths, fork, isDisposable)
    await renameDurably(paths.data, paths.kept)
  }
  await ensurePlaceholderDir(paths)
  await rm(paths.partial, { recursive: true, force: true, maxRetries: 5 })
}

async function runBaseBackup({ site, primary, epoch }: RebuildRequest, target: string): Promise<void> {
  await mkdir(target, { mode: 0o700 })
  await giveToPostgres(target, site.osUser)
  await awaitSlotFree(primary)
  const { replicationUser, replicationPassword, slot } = primary.database
  const connection = formatSiteConnection(primary, { user: replicationUser, application_name: site.name })
  const args = ['-D', target, '-X', 'stream', '-c', 'fast', '-S', slot, '--no-password', '-d', connection]
  const env = {
    ...UNSET_LIBPQ_VARIABLES,
    LC_ALL: 'C',
    ...(replicationPassword ? { PGPASSWORD: replicationPassword } : {}),
  }
  // Run in the target directory, so that `removeFolder` finds and stops a pg_basebackup that outlived its worker.
  const command = { program: join(site.binDir, 'pg_basebackup'), args, env, cwd: target }
  await runUnderEpoch(site, epoch, await toSiteCommand(site, command, { dataDir: target, needsPeer: true }), {
    waitMs: 30_000,
  })
}

/**
 * Returns the total size of the primary's databases in bytes.
 * @throws SOURCE_UNFIT if the primary has tablespaces, which a reclone cannot map.
 */
async function readPrimaryBytes(primary: Site): Promise<number> {
  const sql =
    'select sum(pg_database_size(oid)) as bytes, (select count(*) from pg_tablespace where oid > 1664) as spaces from pg_database'
  const [size] = await querySite<{ bytes: string; spaces: string }>(primary, sql)
  if (Number(size?.spaces) > 0)
    throw errors.sourceUnfit(`Cannot clone site ${primary.name}: it has tablespaces outside its data directory`, {
      object: primary.name,
      next: 'clone it manually with pg_basebackup --tablespace-mapping',
    })
  return Number(size?.bytes)
}
