/**
 * Restores a RocksDB store in place: stages and verifies it next to the live store, then swaps the directories and
 * keeps the old one.
 */
import { lstat, readdir, rm } from 'node:fs/promises'
import { dirname } from 'node:path'
import { errors } from '../../core/errors.ts'
import { formatNameTimestamp } from '../../core/points/ids.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { toWarnings } from '../../core/warnings.ts'
import { run } from '../../util/process/run.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import type { InPlace } from '../../driver-kit/driver.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import {
  openSwapJournal,
  requireNoMountPoint,
  requireStoppable,
  rollBackSwap,
  type StagedDirectory,
  type SwapTarget,
  stageDirectory,
  swapDirectory,
  tryStartService,
} from '../../driver-kit/directory-swap.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { requireNoOwnStorage } from '../../driver-kit/own-storage.ts'
import { copySiteFiles, describeFiles, listSiteFiles } from '../../driver-kit/site-files.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { applyOwnership, checkOwner, downloadStore, getRecordedOwnership } from './restore.ts'
import { findLockHolders, statIfExists } from './store-directory.ts'
import { checkStore } from './verify.ts'
import { describeWalMove, findWalDir, hasOptions } from './wal.ts'

type InPlaceJob = Omit<RestoreJob<RocksdbSourceConfig>, 'dir'>

export const inPlace: InPlace<RocksdbSourceConfig, StagedDirectory> = {
  /**
   * Identifies the RocksDB directory that the restore will replace, so that the operator can confirm it. The
   * fingerprint includes the inode, so it changes if the directory is recreated. If an interrupted restore has already
   * renamed the directory, the inode of the renamed directory is used, so that the operator's confirmation stays valid.
   */
  async identify({ config: { path } }) {
    const swap = await openSwapJournal(await resolveLink(path)).read()
    const store = (await statIfExists(path)) ?? (swap && (await statIfExists(swap.kept)))
    return {
      fingerprint: `${path}:${store?.ino ?? 'absent'}`,
      name: `the live store ${path}`,
      condition: 'this is the store to replace',
    }
  },

  async check(job) {
    const { path, service, applications } = job.config
    const target = await toSwapTarget(job)
    await refuseSeparateWal(job)
    await requireNoMountPoint(target.path)
    await requireNoOwnStorage(job.ownStorage, target.path)
    await requireFreeSpace(dirname(target.path), job.manifest.sizeBytes, `restore ${path}`)
    // A configured service or dependent application is stopped later, just before the swap.
    if (service || applications.length === 0) await requireStoppable(target)
    return (await hasOptions(path))
      ? []
      : [
          `${path} has no OPTIONS file. If its program sets wal_dir, that folder must be prepared by hand before the program starts`,
        ]
  },

  async stage(job) {
    const staged = await stageDirectory(await toSwapTarget(job), job, async (dir) => {
      await downloadStore(job, dir)
      await requireVerified(job, dir)
      await applyOwnership(dir, await chooseOwnership(job))
      return { path: dir }
    })
    return { database: job.config.path, bytes: job.manifest.sizeBytes, staged }
  },

  async commit(job, staged) {
    const { path, service } = job.config
    const target = await toSwapTarget(job)
    const keptAs = await swapDirectory(target, staged, job)
    const journal = openSwapJournal(target.path)
    // A wal_dir may have been set after the backup. A program that starts would then replay that WAL over the restored
    // store, and delete it.
    const canStart = keptAs !== undefined && (await hasOptions(keptAs))
    // Without a journal, an earlier attempt has already run the start command.
    const problem = canStart && (await journal.read()) ? await tryStartService({ service }) : undefined
    await journal.remove()
    const notes = [
      ...(keptAs ? [`the old store is kept at ${keptAs}. To delete it: rm -r ${quoteShellArg(keptAs)}`] : []),
      ...describeFiles("the site's own files were kept", keptAs ? await listOwnFiles(job, keptAs) : []),
      ...(keptAs ? [] : await checkOwner(job.manifest, path)),
      ...(service || !canStart ? [] : [`you can now start the program that uses ${path}`]),
    ]
    if (!canStart)
      return { database: path, keptAs, notes, warnings: toWarnings('settings', describeUnknownWalDir(job)) }
    const warnings =
      problem === undefined
        ? undefined
        : toWarnings('step-failed', `${path} was restored, but its application failed to start: ${problem}`)
    return { database: path, keptAs, notes, warnings }
  },

  rollback: async (job) => rollBackSwap(await toSwapTarget(job)),
}

function describeUnknownWalDir({ config: { path, service } }: InPlaceJob): string {
  const start = service
    ? `The service was not started. Start it with: ${service.start.map(quoteShellArg).join(' ')}`
    : 'Then start the program'
  return `${path} was restored, but the old store's OPTIONS file is lost, so Holdfast cannot tell whether its program now sets wal_dir. If it does, ${describeWalMove('that folder', path)}. ${start}`
}

/**
 * Returns the target of `path` if it is a symbolic link, even if that target is missing. The swap then leaves the link
 * as it is.
 */
async function resolveLink(path: string): Promise<string> {
  if (!(await lstat(path).catch(ifMissing(undefined)))?.isSymbolicLink()) return path
  return (await run({ program: 'realpath', args: ['--canonicalize-missing', '--', path] })).stdout.slice(0, -1)
}

/** Matches the entries of a store that hold RocksDB's data and state. Its info logs, `LOG*`, belong to the site. */
const STORE_ENTRY =
  /^(\d+\.(sst|ldb|log|blob|dbtmp)(\.trash)?|(MANIFEST|OPTIONS|METADB)-\d+(\.dbtmp)?|CURRENT|IDENTITY|LOCK|archive|lost|blob_dir)$/

/** Lists the entries of a store's directory that are neither RocksDB's nor part of the recovery point. */
function listOwnFiles({ manifest }: InPlaceJob, folder: string): Promise<string[]> {
  const backedUp = new Set(manifest.artifacts.map(({ part }) => part.split('/')[0]))
  return listSiteFiles(folder, (name) => STORE_ENTRY.test(name) || backedUp.has(name))
}

async function toSwapTarget(job: InPlaceJob): Promise<SwapTarget> {
  const path = await resolveLink(job.config.path)
  return {
    path,
    service: job.config.service,
    keepSiteFiles: async (staged) => copySiteFiles(path, staged, await listOwnFiles(job, path)),
    stagingPrefix: `${path}.restore-${job.manifest.id}-`,
    removeStagingDir: (dir) => rm(dir, { recursive: true, force: true }),
    keptPrefix: `${path}_pre_restore_`,
    keptSuffix: formatNameTimestamp(new Date()),
    findUsers: findLockHolders,
    stopHint: 'stop that program and start the restore again, or set service.stop and service.start of the source',
    stopTimeoutMs: 10_000,
    undoesFailedSwap: true,
  }
}

/**
 * Rejects a restore in place if the store keeps its WAL in a separate `wal_dir`. The application would ignore the
 * restored WAL files, and replay the newer files from that directory over the restored data.
 */
async function refuseSeparateWal({ config: { path }, manifest }: InPlaceJob): Promise<void> {
  const walDir = await findWalDir(path, manifest)
  if (walDir === undefined) return
  throw errors.sourceUnfit(
    `Cannot restore ${path} in place: the store keeps its WAL in the separate folder ${walDir}`,
    {
      object: path,
      next: `run holdfast restore ${manifest.source} ${manifest.id} --into ${path}.restored and stop the application. Then move ${path} and the contents of ${walDir} away, rename the restored folder to ${path}, and move its *.log files to ${walDir}`,
    },
  )
}

async function requireVerified(job: InPlaceJob, folder: string): Promise<void> {
  const { source, id } = job.manifest
  const failed = (await checkStore({ ...job, depth: 'full' }, folder)).filter(({ ok }) => !ok)
  if (failed.length === 0) return
  const descriptions = failed.map(({ id: checkId, name, expected, actual }) =>
    checkId === 'checksum'
      ? `Checksum mismatch for backup ${id}: expected ${expected}, got ${actual}`
      : `${name}: expected ${expected}, found ${actual}`,
  )
  throw errors.verifyFailed(descriptions.join('; '), {
    object: `${source}/${id}`,
    next: `holdfast verify ${source} ${id}; if that fails, use another recovery point, and check the disk for errors`,
  })
}

/**
 * Returns the owner and mode of the live store, or the recorded values if the store is lost. An empty directory counts
 * only if it was prepared for a user: `mkdir` and container runtimes create it as root's.
 */
async function chooseOwnership({ config: { path }, manifest }: InPlaceJob) {
  const live = await statIfExists(path)
  return live && (live.uid !== 0 || (await readdir(path)).length > 0) ? live : getRecordedOwnership(manifest)
}
