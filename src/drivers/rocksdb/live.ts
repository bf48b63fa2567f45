/** Restores a RocksDB store in place: stages and verifies a copy next to the store, then swaps the directories and keeps the old one. */
import { chown, mkdir, readdir, rm, stat } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { requireConfirmed } from '../common/confirm.ts'
import { syncFileSystem } from '../common/sync-file-system.ts'
import type { ArtifactSource, DriverContext, InPlaceRestore, DriverRestoreOptions } from '../driver.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { listStoreFiles } from './files.ts'
import { requireClosed } from './holders.ts'
import { statIfExists } from './places.ts'
import { downloadStore, requireSpace } from './restore.ts'
import { rollBackSwap, swapStore } from './swap.ts'
import { checkStore } from './verify.ts'
import { separateWalDir } from './wal.ts'

export function createInPlaceRestore(config: RocksdbSourceConfig): InPlaceRestore {
  const { path, service, applications } = config
  return {
    fingerprint: () => getStoreFingerprint(path),
    async check(manifest, confirm, choice) {
      rejectIntoOption(choice)
      await refuseSeparateWal(path, manifest)
      await requireConfirmedStore(path, manifest, confirm)
      await requireSpace(dirname(path), manifest.sizeBytes)
      // A configured service or dependent application is stopped later, just before the swap.
      if (!service && applications.length === 0)
        await requireClosed(path, 'stop that program first, or set service.stop and service.start of the source')
    },
    restoreAside: (context, manifest, source) => stageStore(config, context, manifest, source),
    async swap(manifest, confirm, made, filling) {
      const signal = filling?.context.signal
      return swapStore(config, {
        confirm,
        made: made ?? '',
        confirmed: () => requireConfirmedStore(path, manifest, confirm),
        ...(signal && { signal }),
      })
    },
    async removeAside(manifest) {
      await rollBackSwap(config)
      for (const folder of await listStagingDirs(path, manifest)) await rm(folder, { recursive: true, force: true })
    },
  }
}

/** Identifies the store by path and inode, so that another directory at the same path does not match. */
export async function getStoreFingerprint(path: string): Promise<string> {
  return `${path}:${(await statIfExists(path))?.ino ?? 'absent'}`
}

async function requireConfirmedStore(path: string, manifest: Manifest, confirm: string): Promise<void> {
  const target = `the live store ${path} has`
  requireConfirmed(manifest, confirm, { fingerprint: await getStoreFingerprint(path), target, meaning: 'this is the store to replace' })
}

function rejectIntoOption(choice: DriverRestoreOptions | undefined): void {
  if (choice?.into === undefined) return
  throw new HoldfastError('INPUT_INVALID', '--into cannot be combined with --in-place: it restores to a new folder', {
    object: 'into',
    next: 'leave --in-place and --confirm out',
  })
}

/** The application would ignore the restored WAL files, and replay the newer files in its `wal_dir` over the restored data. */
async function refuseSeparateWal(path: string, { source, id, consistency }: Manifest): Promise<void> {
  // If the store is lost, only the recovery point knows the setting.
  const walDir = (await statIfExists(join(path, 'CURRENT'))) ? await separateWalDir(path) : consistency['walDir']
  if (walDir === undefined) return
  throw new HoldfastError('SOURCE_UNFIT', `Cannot restore ${path} in place: the store keeps its WAL in the separate folder ${walDir}`, {
    object: path,
    next: `run holdfast restore ${source} ${id} --into ${path}.restored and stop the application. Then move ${path} and the contents of ${walDir} away, rename the restored folder to ${path}, and move its *.log files to ${walDir}`,
  })
}

async function stageStore(
  config: RocksdbSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
): Promise<{ database: string; oid: string; bytes: number }> {
  const { path } = config
  await mkdir(dirname(path), { recursive: true })
  for (const folder of await listStagingDirs(path, manifest)) await rm(folder, { recursive: true, force: true })
  // Use a unique name per attempt, so that a stale attempt that resumes cannot write to this directory.
  const folder = `${getStagingPrefix(path, manifest)}${crypto.randomUUID().slice(0, 8)}`
  try {
    await downloadStore(folder, context, manifest, source)
    await requireVerified(config, context, manifest, folder)
    await copyOwnership(path, folder)
    await syncFileSystem(folder)
    return { database: path, oid: `${basename(folder)}/${(await stat(folder)).ino}`, bytes: manifest.sizeBytes }
  } catch (error) {
    await rm(folder, { recursive: true, force: true })
    throw error
  }
}

async function requireVerified(config: RocksdbSourceConfig, context: DriverContext, manifest: Manifest, folder: string): Promise<void> {
  const failed = (await checkStore(config, context, manifest, folder, { depth: 'full' })).filter(({ ok }) => !ok)
  if (failed.length === 0) return
  const descriptions = failed.map(({ name, expected, actual }) =>
    name === 'checksum'
      ? `Checksum mismatch for backup ${manifest.id}: expected ${expected}, got ${actual}`
      : `${name}: expected ${expected}, found ${actual}`,
  )
  throw new HoldfastError('VERIFY_FAILED', descriptions.join('; '), {
    object: `${manifest.source}/${manifest.id}`,
    next: `holdfast verify ${manifest.source} ${manifest.id}; if that fails, use another recovery point, and check the disk for errors`,
  })
}

const getStagingPrefix = (path: string, { id }: Manifest): string => `${path}.restore-${id}-`

async function listStagingDirs(path: string, manifest: Manifest): Promise<string[]> {
  const prefix = basename(getStagingPrefix(path, manifest))
  const names = await readdir(dirname(path)).catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'ENOENT') return [] as string[]
    throw error
  })
  return names.filter((name) => name.startsWith(prefix)).map((name) => join(dirname(path), name))
}

/**
 * Changes the owner of the restored files to the owner of the old store. Only root can change owners. For other users, the files belong to
 * the worker's user.
 */
async function copyOwnership(path: string, folder: string): Promise<void> {
  const before = await statIfExists(path)
  if (!before || process.getuid?.() !== 0) return
  for (const name of ['.', ...(await listStoreFiles(folder)).map((file) => file.name)])
    await chown(join(folder, name), Number(before.uid), Number(before.gid))
}
