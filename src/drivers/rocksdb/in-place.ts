/** Restores a RocksDB store in place: stages and verifies a copy next to the store, then swaps the directories and keeps the old one. */
import { chown, mkdir, readdir, rm, stat } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import { formatKeyTimestamp } from '../../core/ids.ts'
import type { Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { run } from '../../process/run.ts'
import { until } from '../../process/wait.ts'
import { readJson, removeDurably, renameDurably, writeDurably } from '../../repository/stores/durable-files.ts'
import { requireConfirmed } from '../kit/confirm.ts'
import { syncFileSystem } from '../kit/scratch-dir.ts'
import type { InPlaceCommitResult } from '../driver.ts'
import type { InPlaceRestore } from '../legacy.ts'
import type { DriverRestoreOptions } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { exists, findLockHolders, listStoreFiles, requireClosed, statIfExists } from './store-directory.ts'
import { downloadStore, requireSpace } from './restore.ts'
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
    stage: (context, manifest, source) => stageStore(config, context, manifest, source),
    async commit(manifest, confirm, made, filling) {
      const signal = filling?.context.signal
      return swapStore(config, {
        confirm,
        made: made ?? '',
        confirmed: () => requireConfirmedStore(path, manifest, confirm),
        ...(signal && { signal }),
      })
    },
    async rollback(manifest) {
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
  const target = `the live store ${path}`
  requireConfirmed(manifest, confirm, {
    fingerprint: await getStoreFingerprint(path),
    name: target,
    meaning: 'this is the store to replace',
  })
}

function rejectIntoOption(choice: DriverRestoreOptions | undefined): void {
  if (choice?.into === undefined) return
  throw errors.inputInvalid('--into cannot be combined with --in-place: it restores to a new folder', {
    object: 'into',
    next: 'leave --in-place and --confirm out',
  })
}

/** The application would ignore the restored WAL files, and replay the newer files in its `wal_dir` over the restored data. */
async function refuseSeparateWal(path: string, { source, id, consistency }: Manifest): Promise<void> {
  // If the store is lost, only the recovery point knows the setting.
  const walDir = (await statIfExists(join(path, 'CURRENT'))) ? await separateWalDir(path) : consistency['walDir']
  if (walDir === undefined) return
  throw errors.sourceUnfit(`Cannot restore ${path} in place: the store keeps its WAL in the separate folder ${walDir}`, {
    object: path,
    next: `run holdfast restore ${source} ${id} --into ${path}.restored and stop the application. Then move ${path} and the contents of ${walDir} away, rename the restored folder to ${path}, and move its *.log files to ${walDir}`,
  })
}

async function stageStore(
  config: RocksdbSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
): Promise<{ database: string; stagedId: string; bytes: number }> {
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
    return { database: path, stagedId: `${basename(folder)}/${(await stat(folder)).ino}`, bytes: manifest.sizeBytes }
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
  throw errors.verifyFailed(descriptions.join('; '), {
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

type StoreLocation = Pick<RocksdbSourceConfig, 'path' | 'service'>

export interface StoreSwapRequest {
  confirm: string
  /** The staging directory as `<name>/<inode>`. The swap refuses any other directory. */
  made: string
  /** Throws unless the live store matches the confirmed fingerprint. */
  confirmed(): Promise<void>
  signal?: AbortSignal
}

/** Records that a swap is in progress. */
interface SwapJournal {
  /** The path to which the old store is moved. All attempts use the same path. */
  kept: string
}

/**
 * Replaces the store with the staged copy by two renames. The store's path is missing in between, so a journal file next to it lets a retry
 * continue, or a rollback bring back the old store and restart its service.
 */
export async function swapStore(location: StoreLocation, request: StoreSwapRequest): Promise<InPlaceCommitResult> {
  const { path } = location
  const { confirm, made, signal } = request
  const [folder = '', inode] = made.split('/')
  const stagingDir = join(dirname(path), folder)
  if (String((await statIfExists(path))?.ino) === inode) return finishSwap(location, confirm)
  const journal = await readSwapJournal(path)
  if (!journal) await request.confirmed()
  else if (await exists(path)) await requireOriginalStore(path, journal, request)
  if (String((await statIfExists(stagingDir))?.ino) !== inode)
    throw errors.notFound(`Cannot put the restored store in place: ${stagingDir} is missing, or belongs to another attempt`, {
      object: stagingDir,
      next: 'start the restore again',
    })
  const kept = journal?.kept ?? `${path}_pre_restore_${formatKeyTimestamp(new Date()).slice(0, 15).replace('T', '_')}`
  await writeDurably(getJournalPath(path), JSON.stringify({ kept } satisfies SwapJournal))
  try {
    if (location.service) await runServiceCommand(location.service.stop, signal)
    await (location.service ? awaitClosed(path, signal) : requireClosed(path, STOP_PROGRAM_HINT))
    if (await exists(path)) await moveOldStore(path, kept)
    await renameDurably(stagingDir, path)
  } catch (error) {
    await rollBackSwap(location).catch((second: unknown) => {
      throw errors.processFailed(`${messageOf(error)}; putting the old store back failed, too: ${messageOf(second)}`, {
        object: path,
        cause: error,
        retryable: false,
      })
    })
    throw error
  }
  return finishSwap(location, confirm)
}

/**
 * Called if a journal and a store both exist. If the old store was already moved away, another program has recreated the path, and this
 * throws STORE_CONFLICT. Otherwise it checks the confirmation again.
 */
async function requireOriginalStore(path: string, { kept }: SwapJournal, { confirmed }: StoreSwapRequest): Promise<void> {
  if (!(await exists(kept))) return confirmed()
  throw errors.storeConflict(`Cannot replace ${path}: another program created it again meanwhile; the old store is at ${kept}`, {
    object: path,
    next: `stop the program that created it, move the folder away, and start the restore again`,
  })
}

/**
 * Moves the old store to `kept`. If a process has opened it since the last check, moves it back and throws, because that process would
 * silently write to the old store.
 */
async function moveOldStore(path: string, kept: string): Promise<void> {
  await renameDurably(path, kept)
  if ((await findLockHolders(kept)).length > 0) await renameDurably(kept, path)
  await requireClosed(path, STOP_PROGRAM_HINT)
}

/** Waits for the lock to be released, which can take a moment after the stop command returns. */
async function awaitClosed(path: string, signal: AbortSignal | undefined): Promise<void> {
  const closed = async () => (await findLockHolders(path)).length === 0
  await until(closed, { timeoutMs: CLOSE_TIMEOUT_MS, what: `${path} to be closed`, ...(signal && { signal }) }).catch(
    async (error: unknown) => {
      await requireClosed(path, STOP_PROGRAM_HINT)
      throw error
    },
  )
}
const CLOSE_TIMEOUT_MS = 10_000
const STOP_PROGRAM_HINT = 'stop that program, then start the restore again'

async function finishSwap(location: StoreLocation, confirm: string): Promise<InPlaceCommitResult> {
  const { path, service } = location
  const kept = await findOldStore(path, confirm)
  const problem = service && (await readSwapJournal(path)) ? await tryStartService(service.start) : undefined
  await removeDurably(getJournalPath(path))
  return {
    database: path,
    ...(kept && { keptAs: kept }),
    notes: [
      ...(kept ? [`the old store is kept at ${kept}. To delete it: rm -r ${quoteShellArg(kept)}`] : []),
      ...(service ? [] : [`you can now start the program that uses ${path}`]),
    ],
    ...(problem !== undefined && { warnings: [`${path} was restored, but starting its program failed: ${problem}`] }),
  }
}

/** Finds the old store by the inode in the confirmed fingerprint, which a rename does not change. */
async function findOldStore(path: string, confirm: string): Promise<string | undefined> {
  const inode = confirm.slice(path.length + 1)
  const names = (await readdir(dirname(path))).filter((name) => name.startsWith(`${basename(path)}_pre_restore_`))
  for (const name of names) if (String((await statIfExists(join(dirname(path), name)))?.ino) === inode) return join(dirname(path), name)
  return undefined
}

async function tryStartService(start: readonly string[]): Promise<string | undefined> {
  return runServiceCommand(start).then(
    () => undefined,
    (error: unknown) => messageOf(error),
  )
}

/** Rolls back an unfinished swap and restarts the service. Does nothing if no swap is in progress. */
async function rollBackSwap(location: StoreLocation): Promise<void> {
  const { path } = location
  const journal = await readSwapJournal(path)
  if (!journal) return
  if (!(await exists(path)) && (await exists(journal.kept))) await renameDurably(journal.kept, path)
  const problem = location.service && (await tryStartService(location.service.start))
  await removeDurably(getJournalPath(path))
  if (problem !== undefined)
    throw errors.processFailed(`Cannot start the program that uses ${path} again: ${problem}`, { object: path, retryable: false })
}

const getJournalPath = (path: string): string => `${path}.restore-under-way`

const readSwapJournal = (path: string): Promise<SwapJournal | undefined> => readJson<SwapJournal>(getJournalPath(path))

async function runServiceCommand([program = '', ...args]: readonly string[], signal?: AbortSignal): Promise<void> {
  await run({ program, args }, { timeoutMs: SERVICE_TIMEOUT_MS, ...(signal && { signal }) })
}
const SERVICE_TIMEOUT_MS = 300_000
