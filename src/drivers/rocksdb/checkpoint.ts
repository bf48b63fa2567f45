/**
 * Creates a consistent checkpoint of a running RocksDB store, including its WAL, with the application's command or with
 * `ldb`.
 */
import { mkdir, readFile, rename, rm, rmdir, stat } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors, hasErrorCode, ignoreErrno } from '../../core/errors.ts'
import type { PointKind } from '../../core/points/ids.ts'
import { run } from '../../util/process/run.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { writeDurably } from '../../util/filesystem/durable-files.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import type { Snapshots } from '../../driver-kit/capabilities.ts'
import type { RocksdbJob, RocksdbSourceConfig } from './config.ts'
import { listColumnFamilies, readNumericProperty, runLdb, summarizeOutput } from './ldb.ts'
import { cloneStoreFiles, findLockHolders, missingDirectoryError, statIfExists } from './store-directory.ts'
import { findUnloggedWritesSign, refuseManualWalFlush, type UnloggedWritesSign } from './unlogged-writes.ts'
import { copyOptions, copyWal, requireCurrentWal, separateWalDir } from './wal.ts'

/** Describes a RocksDB checkpoint on disk. The snapshot step of a backup passes this record to the upload step. */
export type Checkpoint = {
  /** The directory of the checkpoint. */
  checkpoint: string
  at: string
  /** The separate `wal_dir` of the store, if it has one. */
  walDir?: string
  /** The owner and mode of the store's directory. Unknown for an imported checkpoint. */
  uid?: number
  gid?: number
  mode?: number
  /** True if no checkpoint could be created, and the files of the closed store were copied instead. */
  isRawCopy?: true
  /**
   * True if the check for missing writes was skipped, because the unflushed writes of the live store could not be
   * counted reliably.
   */
  isUncompared?: true
  /**
   * True if `ldb` created the checkpoint while a program had the store open, so that it lacks any writes that bypassed
   * the WAL.
   */
  dependsOnWal?: true
  unloggedWrites?: UnloggedWritesSign
}

/**
 * Returns the directory that holds the checkpoint of a recovery point. All attempts use the same directory, so that a
 * retry finds earlier work.
 */
const getCheckpointDir = ({ config, source }: RocksdbJob, id: string): string =>
  join(config.checkpointDir ?? `${config.path}.checkpoints`, `${source}-${id}`)

export const snapshots: Snapshots<RocksdbSourceConfig> = {
  /**
   * Creates a checkpoint, or reuses the checkpoint of an earlier attempt. The directory is renamed to its final path
   * only when it is complete.
   */
  async create(job, { id, kind, attempt }) {
    job.onProgress({ phase: 'checkpoint' })
    const folder = getCheckpointDir(job, id)
    const checkpoint = join(folder, 'complete')
    // The metadata file is named after the inode of the checkpoint directory. If attempts race, the metadata of the
    // winning attempt is read.
    const findHandleFile = async (dir: string) => join(folder, `${(await stat(dir)).ino}.json`)
    if (!(await pathExists(checkpoint))) {
      const attemptDir = join(folder, `making-${attempt}`)
      await rm(attemptDir, { recursive: true, force: true })
      await mkdir(folder, { recursive: true, mode: 0o700 })
      const handle = { checkpoint, at: new Date().toISOString(), walDir: await separateWalDir(job.config.path) }
      const flags = await writeCheckpoint(job, attemptDir, kind)
      const { uid, gid, mode } = await stat(job.config.path)
      await writeDurably(
        await findHandleFile(attemptDir),
        JSON.stringify({ ...handle, ...flags, uid, gid, mode } satisfies Checkpoint),
      )
      // A stale attempt may have finished first. Its checkpoint is also consistent, so keep it.
      await rename(attemptDir, checkpoint).catch(ignoreErrno('ENOTEMPTY', 'EEXIST'))
    }
    return JSON.parse(await readFile(await findHandleFile(checkpoint), 'utf8'))
  },

  /**
   * Deletes the checkpoint of a recovery point. Also deletes the default parent directory, `<path>.checkpoints`, if it
   * is empty.
   */
  async remove(job, id) {
    const folder = getCheckpointDir(job, id)
    await rm(folder, { recursive: true, force: true, maxRetries: 5 })
    if (job.config.checkpointDir === undefined) await rmdir(dirname(folder)).catch(() => {})
  },
}

/**
 * Matches RocksDB's lock file and info logs. These files belong to the process that opens the store, and are not
 * copied.
 */
const RUNTIME_FILES = /^(LOCK|LOG(\.old\..*)?)$/

async function writeCheckpoint(job: RocksdbJob, into: string, kind: PointKind): Promise<Partial<Checkpoint>> {
  const { path, checkpoint } = job.config
  try {
    if (checkpoint) {
      await checkpointWithCommand(job, checkpoint.command, into)
      return {}
    }
    const isOpen = (await findLockHolders(path)).length > 0
    const flags = await checkpointWithLdb(job, into)
    return isOpen ? { ...flags, dependsOnWal: true, unloggedWrites: await findUnloggedWritesSign(job, into) } : flags
  } catch (error) {
    // A safety backup must also work for a corrupt store, so fall back to copying its files, provided that no process
    // has it open.
    if (kind !== 'pre_restore' || job.signal.aborted || (await findLockHolders(path)).length > 0) throw error
    await cloneStoreFiles(path, into, RUNTIME_FILES)
    await copyWal(path, into)
    await copyOptions(path, into)
    return { isRawCopy: true }
  }
}

async function checkpointWithCommand(job: RocksdbJob, command: readonly string[], into: string): Promise<void> {
  const { path } = job.config
  const baseline = await readBaseline(job)
  const [program = '', ...args] = command.map((word) =>
    word.replaceAll('{path}', path).replaceAll('{checkpoint}', into),
  )
  await run({ program, args }, { signal: job.signal })
  if (!(await pathExists(join(into, 'CURRENT')))) throw missingDirectoryError(into)
  await copyOptions(into, into)
  // The store's own checkpoint usually flushes, which changes the MANIFEST and moves the counted writes into SST files.
  if (baseline && baseline.manifest === (await readManifestState(path)))
    await requireUnflushed(job, into, baseline.writes)
}

/**
 * Counts the live store's unflushed writes, so that the next checkpoint can be checked for missing writes. Also returns
 * the name and size of RocksDB's MANIFEST file, because the counts are outdated once that file changes.
 *
 * Returns undefined if `openCheck` is not `ldb`, or if `ldb` cannot read the store.
 */
async function readBaseline(job: RocksdbJob) {
  const { path, openCheck } = job.config
  if (openCheck !== 'ldb') return undefined
  try {
    return { manifest: await readManifestState(path), writes: await countUnflushed(job, path) }
  } catch (error) {
    if (hasErrorCode(error, 'INTEGRITY', 'SOURCE_UNFIT')) return undefined
    throw error
  }
}

/**
 * Maximum number of attempts to check a checkpoint for missing writes. Each attempt takes a new checkpoint, and is
 * inconclusive if the live store flushes meanwhile. If all attempts are inconclusive, the backup uses the last
 * checkpoint and reports a warning.
 */
const COMPARISON_ATTEMPTS = 3

/**
 * Creates a checkpoint of a running RocksDB store with the `ldb` tool.
 *
 * If the store flushes or compacts while `ldb` runs, the checkpoint may silently lack data. RocksDB records both
 * operations in its MANIFEST file, so the checkpoint is retried until that file stays unchanged for a whole attempt.
 */
async function checkpointWithLdb(job: RocksdbJob, into: string): Promise<Pick<Checkpoint, 'isUncompared'>> {
  const { path, openCheck, checkpointTimeoutMs: timeoutMs = 60_000 } = job.config
  await refuseManualWalFlush(path)
  await requireCurrentWal(job)
  let isCompared = false
  let attempts = 0
  const secondary = `${into}-secondary`
  const attemptCheckpoint = async (): Promise<boolean> => {
    await Promise.all([into, `${into}.tmp`, secondary].map((folder) => rm(folder, { recursive: true, force: true })))
    const baseline = await readBaseline(job)
    const before = await readManifestState(path)
    const result = await runLdb(job, path, [`--secondary_path=${secondary}`, 'checkpoint', `--checkpoint_dir=${into}`])
    if (result.exitCode === 0) {
      // A checkpoint from a secondary instance has no OPTIONS file, and in RocksDB 9 no WAL either.
      await copyWal(path, into)
      await copyOptions(path, into)
    }
    if (before === undefined || before !== (await readManifestState(path))) return false
    if (result.exitCode !== 0)
      throw errors.sourceUnfit(`Cannot back up ${path}: ldb checkpoint failed: ${summarizeOutput(result)}`, {
        object: path,
        next: 'run holdfast doctor, which checks the version of ldb. For a custom comparator or merge operator, set checkpoint.command',
      })
    if (!baseline || baseline.manifest !== before) return openCheck !== 'ldb' || ++attempts >= COMPARISON_ATTEMPTS
    await requireUnflushed(job, into, baseline.writes)
    isCompared = true
    return true
  }
  const waiting = {
    timeoutMs,
    everyMs: 200,
    label: `a checkpoint of ${path} without a flush or compaction`,
    signal: job.signal,
  }
  if (await becomesTrue(attemptCheckpoint, waiting).finally(() => rm(secondary, { recursive: true, force: true })))
    return isCompared ? {} : { isUncompared: true }
  throw errors.sourceLocked(
    `Cannot back up ${path}: it was flushed or compacted during every checkpoint for ${timeoutMs / 1000} s`,
    {
      object: path,
      next: "set checkpoint.command to the store's own command, or back up at a quieter time",
    },
  )
}

/**
 * Returns the name and size of RocksDB's current MANIFEST file. Returns undefined if RocksDB replaced the file during
 * the read.
 */
async function readManifestState(path: string): Promise<string | undefined> {
  const name = (await readFile(join(path, 'CURRENT'), 'utf8').catch(() => '')).trim()
  // RocksDB replaces CURRENT atomically, so it always exists in a valid store.
  if (name === '')
    throw errors.sourceUnfit(`${path} is not a RocksDB database: it has no CURRENT file`, { object: path })
  const size = (await statIfExists(join(path, name)))?.size
  return size === undefined ? undefined : `${name} ${size}`
}

/**
 * Counts the unflushed writes of the RocksDB store at `db`, by column family. These are the puts, deletes and merges
 * that are in the WAL but not yet in an SST file. Opens the store read-only, so the store may be in use.
 *
 * @throws INTEGRITY if `ldb` cannot open the store.
 */
async function countUnflushed(job: RocksdbJob, db: string): Promise<Map<string, number>> {
  const counts = new Map<string, number>()
  for (const family of await listColumnFamilies(job, db))
    counts.set(family, await readNumericProperty(job, db, family, 'num-entries-active-mem-table'))
  return counts
}

/**
 * Checks that a checkpoint contains all unflushed writes that the live store had just before the checkpoint. Throws
 * INTEGRITY if writes are missing.
 */
async function requireUnflushed(job: RocksdbJob, checkpoint: string, expected: Map<string, number>): Promise<void> {
  const found = await countUnflushed(job, checkpoint)
  const missing = [...expected]
    .filter(([family, writes]) => (found.get(family) ?? -1) < writes)
    .map(
      ([family, writes]) =>
        `column family ${family} has ${writes} writes since its last flush, and the checkpoint has ${found.get(family) ?? 0}`,
    )
  if (missing.length === 0) return
  throw errors.integrity(`Cannot back up ${job.config.path}: the checkpoint is incomplete: ${missing.join('; ')}`, {
    object: job.config.path,
    retryable: true,
    next: 'set checkpoint.command to a command that flushes the store or includes its WAL files, like Checkpoint::CreateCheckpoint',
  })
}
