/**
 * Creates a consistent checkpoint of a running RocksDB store, with the application's command or with `ldb`, and makes sure that it includes
 * the WAL.
 */
import { mkdir, readFile, rename, rm, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { PointKind } from '../../core/ids.ts'
import { run } from '../../process/run.ts'
import { until } from '../../process/wait.ts'
import type { BackupRequest, SnapshotHandle } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { RocksdbSourceConfig } from './config.ts'
import {
  cloneStoreFiles,
  exists,
  findLockHolders,
  getCheckpointDir,
  listStoreFiles,
  missingDirectoryError,
  statIfExists,
} from './store-directory.ts'
import { type LdbTarget, listColumnFamilies, readNumericProperty, runLdb, summarizeOutput } from './ldb.ts'
import { copyOptions, copyWal, requireWalDir, separateWalDir } from './wal.ts'

export interface RocksdbDriverOptions {
  config: RocksdbSourceConfig
  /** The name of the source. */
  source: string
  /** How long to keep retrying until a checkpoint completes without a concurrent flush or compaction. */
  steadyMs: number
}

/**
 * Creates the checkpoint for a recovery point, or reuses the checkpoint of an earlier attempt. The directory is renamed to its final path
 * only when it is complete.
 */
export async function makeCheckpoint(
  options: RocksdbDriverOptions,
  context: DriverContext,
  { id, kind, attempt }: BackupRequest,
): Promise<SnapshotHandle> {
  context.onProgress({ phase: 'checkpoint' })
  const folder = getCheckpointDir(options.config, options.source, id)
  const finalDir = join(folder, 'whole')
  const walDir = await separateWalDir(options.config.path)
  const snapshot = { checkpoint: finalDir, ...(walDir !== undefined && { walDir }) }
  if (!(await exists(finalDir))) {
    const attemptDir = join(folder, `making-${attempt}`)
    await rm(attemptDir, { recursive: true, force: true })
    await mkdir(folder, { recursive: true, mode: 0o700 })
    const at = await writeCheckpoint(options, context, attemptDir, kind)
    // A stale attempt may have finished first. Its checkpoint is also consistent, so keep it.
    await rename(attemptDir, finalDir).catch((error: NodeJS.ErrnoException) => {
      if (error.code !== 'ENOTEMPTY' && error.code !== 'EEXIST') throw error
    })
    return { ...snapshot, ...at }
  }
  return { ...snapshot, at: (await stat(finalDir)).mtime.toISOString() }
}

async function writeCheckpoint(
  options: RocksdbDriverOptions,
  context: DriverContext,
  into: string,
  kind: PointKind,
): Promise<{ at: string; asItIs?: true; uncompared?: true }> {
  const { config } = options
  const at = new Date().toISOString()
  try {
    if (!config.checkpoint) return (await checkpointWithLdb(options, context, into)).compared ? { at } : { at, uncompared: true }
    await checkpointWithCommand(config.checkpoint.command, config, context, into)
    return { at }
  } catch (error) {
    // A safety backup must also work for a corrupt store, so fall back to copying its files, provided that no process has it open.
    if (kind !== 'pre_restore' || context.signal.aborted || (await findLockHolders(config.path)).length > 0) throw error
    await copyRawFiles(config.path, into)
    return { at, asItIs: true }
  }
}

async function checkpointWithCommand(
  command: readonly string[],
  config: RocksdbSourceConfig,
  { signal }: DriverContext,
  into: string,
): Promise<void> {
  const { path } = config
  const baseline = await readBaseline(config, signal)
  const [program = '', ...args] = command.map((word) => word.replaceAll('{path}', path).replaceAll('{checkpoint}', into))
  await run({ program, args }, { signal })
  if (!(await exists(join(into, 'CURRENT')))) throw missingDirectoryError(into)
  await copyOptions(into, into)
  // The store's own checkpoint usually flushes, which changes the MANIFEST and moves the counted writes into SST files.
  if (baseline && baseline.manifest === (await readManifestState(path)))
    await requireUnflushed({ program: config.programs.ldb, db: into, signal }, path, baseline.writes)
}

/** The state of the source before a checkpoint. The counts are valid as long as `manifest` equals the result of `readManifestState`. */
interface Baseline {
  manifest: string | undefined
  writes: UnflushedWrites
}

/** Undefined if `ldb` cannot read the source: it has its own comparator, or a compaction deleted a file while it was opened. */
async function readBaseline({ path, programs, openCheck }: RocksdbSourceConfig, signal: AbortSignal): Promise<Baseline | undefined> {
  if (openCheck !== 'ldb') return undefined
  try {
    return { manifest: await readManifestState(path), writes: await countUnflushed({ program: programs.ldb, db: path, signal }) }
  } catch (error) {
    if (error instanceof HoldfastError && ['INTEGRITY', 'SOURCE_UNFIT'].includes(error.code)) return undefined
    throw error
  }
}

/** Attempts to compare with a source that flushes often. After that, a consistent checkpoint is accepted with a warning. */
const COMPARISON_ATTEMPTS = 3

/**
 * Creates a checkpoint with `ldb`, and retries until the MANIFEST is the same before and after.
 *
 * `ldb` reads the MANIFEST and then links the files that it lists, while the store keeps running. A flush in between deletes a WAL file
 * whose data is now in an SST file that `ldb` does not know about. The checkpoint would then lack data and still open without an error.
 * RocksDB records every flush and compaction in the MANIFEST before it deletes files, so an unchanged MANIFEST rules this out.
 */
async function checkpointWithLdb(
  { config, steadyMs }: RocksdbDriverOptions,
  { signal }: DriverContext,
  into: string,
): Promise<{ compared: boolean }> {
  const { path, programs } = config
  await requireWalDir(path)
  let compared = false
  let attempts = 0
  const secondary = `${into}-secondary`
  const attemptCheckpoint = async (): Promise<boolean> => {
    await Promise.all([into, `${into}.tmp`, secondary].map((folder) => rm(folder, { recursive: true, force: true })))
    const baseline = await readBaseline(config, signal)
    const before = await readManifestState(path)
    const result = await runLdb({ program: programs.ldb, db: path, signal }, [
      `--secondary_path=${secondary}`,
      'checkpoint',
      `--checkpoint_dir=${into}`,
    ])
    if (result.exitCode === 0) {
      // A checkpoint from a secondary instance has no OPTIONS file, and in RocksDB 9 no WAL either.
      await copyWal(path, into)
      await copyOptions(path, into)
    }
    const isUnchanged = before !== undefined && before === (await readManifestState(path))
    if (isUnchanged && result.exitCode !== 0)
      throw errors.sourceUnfit(`Cannot back up ${path}: ldb made no checkpoint: ${summarizeOutput(result)}`, {
        object: path,
        next: 'run holdfast doctor, which checks the version of ldb. For a custom comparator or merge operator, set checkpoint.command',
      })
    if (!isUnchanged) return false
    if (!baseline || baseline.manifest !== before) return config.openCheck !== 'ldb' || ++attempts >= COMPARISON_ATTEMPTS
    await requireUnflushed({ program: programs.ldb, db: into, signal }, path, baseline.writes)
    compared = true
    return true
  }
  try {
    await until(attemptCheckpoint, {
      timeoutMs: steadyMs,
      everyMs: 200,
      what: `a moment in which ${path} neither flushes nor compacts`,
      signal,
    })
    return { compared }
  } catch (error) {
    if (!(error instanceof HoldfastError) || error.code !== 'PROCESS_TIMEOUT') throw error
    throw errors.sourceLocked(`Cannot back up ${path}: it was flushed or compacted during every checkpoint: ${messageOf(error)}`, {
      object: path,
      next: "set checkpoint.command to the store's own command, or back up at a quieter time",
      cause: error,
    })
  } finally {
    await rm(secondary, { recursive: true, force: true })
  }
}

/** Returns the name and size of the current MANIFEST, or undefined if it was just replaced. */
async function readManifestState(path: string): Promise<string | undefined> {
  const name = (await readFile(join(path, 'CURRENT'), 'utf8').catch(() => '')).trim()
  // RocksDB replaces CURRENT atomically, so it always exists in a valid store.
  if (name === '') throw errors.sourceUnfit(`${path} is not a RocksDB database: it has no file CURRENT`, { object: path })
  const size = (await statIfExists(join(path, name)))?.size
  return size === undefined ? undefined : `${name} ${size}`
}

/** The lock file and info logs, which belong to the process that opens the store and are not copied. */
const RUNTIME_FILES = /^(LOCK|LOG(\.old\..*)?)$/

async function copyRawFiles(path: string, into: string): Promise<void> {
  await rm(into, { recursive: true, force: true })
  const names = (await listStoreFiles(path)).map(({ name }) => name).filter((name) => !RUNTIME_FILES.test(name))
  await cloneStoreFiles(names, path, into)
  await copyWal(path, into)
  await copyOptions(path, into)
}

/**
 * Number of writes (puts, deletes and merges) that exist only in the WAL, by column family.
 *
 * While the MANIFEST is unchanged, a checkpoint and its source have the same SST files and can differ only in these writes. Counting them
 * is cheap, and works while a writer is running.
 */
export type UnflushedWrites = ReadonlyMap<string, number>

/** Opens the database read-only, which replays its WAL into memtables. Throws INTEGRITY if `ldb` cannot open it. */
async function countUnflushed(target: LdbTarget): Promise<UnflushedWrites> {
  const counts = new Map<string, number>()
  for (const family of await listColumnFamilies(target))
    counts.set(family, await readNumericProperty(target, family, 'num-entries-active-mem-table'))
  return counts
}

/** Throws INTEGRITY unless `checkpoint` has at least the writes that were counted in the source `path` before it was taken. */
async function requireUnflushed(checkpoint: LdbTarget, path: string, expected: UnflushedWrites): Promise<void> {
  const found = await countUnflushed(checkpoint)
  const missing = [...expected]
    .filter(([family, writes]) => (found.get(family) ?? -1) < writes)
    .map(
      ([family, writes]) =>
        `column family ${family} has ${writes} writes since its last flush, and the checkpoint has ${found.get(family) ?? 0}`,
    )
  if (missing.length === 0) return
  throw errors.integrity(`Cannot back up ${path}: the checkpoint is incomplete: ${missing.join('; ')}`, {
    object: path,
    retryable: true,
    next: 'set checkpoint.command to a command that flushes the store or includes its WAL files, like Checkpoint::CreateCheckpoint',
  })
}
