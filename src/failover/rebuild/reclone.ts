/** Rebuilds a site as a standby with pg_basebackup, for data that cannot be rewound. */
import { mkdir, readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { formatConnection } from '../../postgres/client.ts'
import { changeOwner } from '../../postgres/instance.ts'
import { renameDurably } from '../../repository/stores/durable-files.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'
import { hasOldDataCopy, removeFolder, requireFreeSpace, writeOldDataRecord } from './old-data-dir.ts'
import { runUnderEpoch } from '../epoch.ts'
import { markRebuildCopied, markRebuildBegun, type RebuildPaths } from './state.ts'
import {
  findConfigSource,
  finishRebuild,
  ensurePlaceholderDir,
  claimSite,
  type RebuildRequest,
  type RebuildResult,
  resumeRebuild,
} from './steps.ts'
import { checkpointPrimary } from './rewind.ts'
import { listSitePids, type Site, siteUser, withSite } from '../site.ts'
import { awaitSlotFree, ensureSlot } from '../replication.ts'

export interface RecloneRequest extends RebuildRequest {
  onProgress?: (phase: string) => void
  /** True if all of the site's data came from the primary. The copy of the old data can then be deleted without an export. */
  worthless?: boolean | undefined
}

/**
 * Replaces the site's data with a new copy of the primary and starts the site as a standby. The old data is preserved. Safe to retry after
 * an interruption at any step.
 *
 * @throws SOURCE_UNFIT if the data directory is in use, a copy from an earlier failback exists, or the primary has tablespaces.
 * @throws SPACE_SHORT if the disk has no room for the new copy.
 */
export async function reclone(request: RecloneRequest): Promise<RebuildResult> {
  const { site, primary } = request
  const folders = await claimSite(request)
  const timeline = await checkpointPrimary(primary)
  await ensureSlot(primary)
  const resumed = await resumeRebuild({ ...request, folders, method: 'reclone', timeline })
  if (resumed) return resumed
  const old = await locateOldData(request, folders)
  const mark = await markRebuildBegun(folders, 'reclone')
  await removeFolder(folders.rebuild)
  await vacateDataDir(request, folders, old)
  await requireFreeSpace(site.dataDir, await readPrimaryBytes(primary), `a copy of site ${primary.name}`)
  request.onProgress?.('copying the primary')
  await runBaseBackup(request, folders.rebuild)
  return finishRebuild({
    ...request,
    folders,
    mark: await markRebuildCopied(folders, mark),
    configFrom: await findConfigSource(folders, request.fork),
    timeline,
  })
}

type OldDataLocation = 'none' | 'kept' | 'only here'

/**
 * Returns where the old data is stored.
 * @throws SOURCE_UNFIT if the data directory is in use, or the existing copy belongs to another divergence point.
 */
async function locateOldData({ site, fork }: RecloneRequest, folders: RebuildPaths): Promise<OldDataLocation> {
  const pids = await listSitePids(site)
  if (pids.length > 0)
    throw errors.sourceUnfit(`Cannot replace ${folders.data}: process ${pids.join(', ')} uses it`, {
      object: folders.data,
      next: 'stop that process first',
    })
  const old = await readdir(folders.data).catch(ifMissing<string[]>([]))
  if (old.length === 0) return 'none'
  return (await hasOldDataCopy(folders, fork)) ? 'kept' : 'only here'
}

/**
 * Empties the data directory without losing data. Its content becomes the preserved copy, or is deleted if a copy for this divergence point
 * exists.
 */
async function vacateDataDir({ fork, worthless }: RecloneRequest, folders: RebuildPaths, old: OldDataLocation): Promise<void> {
  if (old === 'kept') {
    await removeFolder(folders.partial)
    await renameDurably(folders.data, folders.partial)
  } else if (old === 'only here') {
    await writeOldDataRecord(folders, fork, worthless)
    await renameDurably(folders.data, folders.kept)
  }
  await ensurePlaceholderDir(folders)
  await rm(folders.partial, { recursive: true, force: true, maxRetries: 5 })
}

async function runBaseBackup({ site, primary, epoch }: RecloneRequest, target: string): Promise<void> {
  await mkdir(target, { mode: 0o700 })
  const user = siteUser(site)
  if (user) await changeOwner(user, target)
  await awaitSlotFree(primary)
  const { replicationUser, replicationPassword, slot, sslmode } = primary.database
  const connection = formatConnection({
    host: primary.address,
    port: String(primary.port),
    user: replicationUser,
    sslmode,
    application_name: site.name,
  })
  const args = ['-D', target, '-X', 'stream', '-c', 'fast', '-S', slot, '--no-password', '-d', connection]
  const env = { LC_ALL: 'C', ...(replicationPassword ? { PGPASSWORD: replicationPassword } : {}) }
  // Run in the target directory, so that `removeFolder` finds and stops a pg_basebackup that outlived its worker.
  await runUnderEpoch(site, epoch, { program: join(site.binDir, 'pg_basebackup'), args, env, user, cwd: target }, { waitMs: 30_000 })
}

/**
 * Returns the total size of the primary's databases in bytes.
 * @throws SOURCE_UNFIT if the primary has tablespaces, which a reclone cannot map.
 */
async function readPrimaryBytes(primary: Site): Promise<number> {
  const { rows } = await withSite(primary, (client) =>
    client.query<{ bytes: string; spaces: string }>(
      'select sum(pg_database_size(oid)) as bytes, (select count(*) from pg_tablespace where oid > 1664) as spaces from pg_database',
    ),
  )
  if (Number(rows[0]?.spaces) > 0)
    throw errors.sourceUnfit(`Cannot copy site ${primary.name}: it has tablespaces outside its data directory`, {
      object: primary.name,
      next: 'copy it by hand with pg_basebackup --tablespace-mapping',
    })
  return Number(rows[0]?.bytes)
}
