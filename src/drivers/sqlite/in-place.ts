/**
 * Restores in place: in one SQLite transaction if SQLite can write to the live file, and otherwise with an atomic
 * rename.
 */
import { createHash, randomUUID } from 'node:crypto'
import { chmod, chown, mkdir } from 'node:fs/promises'
import { hostname } from 'node:os'
import { basename, dirname, join } from 'node:path'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { toWarnings } from '../../core/warnings.ts'
import { run } from '../../util/process/run.ts'
import { copyLargeFile } from '../../util/concurrency/watchdog.ts'
import { renameDurably, writeDurably } from '../../util/filesystem/durable-files.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import type { InPlace } from '../../driver-kit/driver.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import { requireChecksPassed, runCheck } from '../../driver-kit/checks.ts'
import { digestOfFile } from '../../util/filesystem/digest.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { requireManifestPart } from '../../driver-kit/manifest.ts'
import { createMarkedDir, removeMarkedDir, syncFileSystem } from '../../driver-kit/scratch-dir.ts'
import type { SqliteConfig } from './config.ts'
import { copyDatabase, inspectDatabase, requireNotOpen, requireSharedWal, statDatabase } from './live-database.ts'
import { immutableUri, runSqlite, type SqliteJob } from './sqlite3.ts'
import { DATABASE_PART, verifyCopy } from './verify.ts'

type Job = RestoreJob<SqliteConfig>

/**
 * Returns the directory for incomplete copies. It is next to the live file, because a rename is atomic only within one
 * file system.
 */
const workDir = (path: string) => `${path}.holdfast-partial`

/**
 * Restores a SQLite file in place, after staging it in `job.dir`. The previous data is kept in
 * `<path>.before-restore-<restoreId>/`.
 */
export const inPlace: InPlace<SqliteConfig, { restoreId: string }> = {
  async identify(job) {
    const location = `${hostname()}:${await resolveLivePath(job)}`
    const fingerprint = createHash('sha256').update(location).digest('hex').slice(0, 12)
    return { fingerprint, name: `the database ${location}`, condition: 'this is the database to overwrite' }
  },

  async check(job) {
    const path = await resolveLivePath(job)
    const dir = dirname(path)
    if (!(await pathExists(dir)))
      throw errors.sourceUnfit(`Cannot restore ${path}: its directory does not exist`, {
        object: dir,
        next: `mount or create ${dir}`,
      })
    await requireSharedWal(path)
    await requireFreeSpace(dir, 2 * job.manifest.sizeBytes + ((await statDatabase(path))?.size ?? 0), `restore ${path}`)
  },

  async stage(job) {
    const stagedPath = join(job.dir, DATABASE_PART)
    job.onProgress({ phase: 'download' })
    await job.artifacts.toFile(requireManifestPart(job.manifest, DATABASE_PART), stagedPath)
    job.onProgress({ phase: 'verify' })
    const { checks, limitation } = await verifyCopy(job, stagedPath, 'full')
    requireChecksPassed(job.manifest, checks)
    const warnings = limitation
      ? toWarnings(
          'not-checked',
          `the restored file equals the backup, but its integrity was not checked: ${limitation}`,
        )
      : undefined
    return {
      database: job.config.path,
      bytes: job.manifest.sizeBytes,
      warnings,
      staged: { restoreId: randomUUID().slice(0, 8) },
    }
  },

  async commit(job, { restoreId }) {
    await job.requireConfirmed()
    const path = await resolveLivePath(job)
    const keptDir = `${path}.before-restore-${restoreId}`
    // The marker outlives job.dir, so that a retry of a finished commit does not overwrite newer writes.
    const completionMarker = join(keptDir, 'restore-completed')
    if (!(await pathExists(completionMarker))) {
      job.onProgress({ phase: 'commit' })
      await applyStagedFile(job, path, keptDir)
      await writeDurably(completionMarker, `${job.manifest.id}\n`)
    }
    await removeMarkedDir(workDir(path))
    return { database: path, keptAs: keptDir }
  },

  rollback: async (job) => removeMarkedDir(workDir(await resolveLivePath(job))),
}

/**
 * Resolves symbolic links, including a link to a missing file. SQLite keeps its auxiliary files next to the link's
 * target.
 */
async function resolveLivePath({ config, signal }: SqliteJob): Promise<string> {
  return (
    await run({ program: 'realpath', args: ['--canonicalize-missing', '--', config.path] }, { signal })
  ).stdout.slice(0, -1)
}

async function applyStagedFile(job: Job, path: string, keptDir: string): Promise<void> {
  const stagedPath = join(job.dir, DATABASE_PART)
  const { contentBlake3 = '' } = requireManifestPart(job.manifest, DATABASE_PART)
  requireChecksPassed(job.manifest, [
    await runCheck(job, 'checksum', 'staged file', contentBlake3, () => digestOfFile(stagedPath, job.signal)),
  ])
  const file = await statDatabase(path)
  const isTransactional = file !== undefined && file.size > 0 && (await canRestoreInTransaction(job, stagedPath))
  if (!isTransactional) await requireNotOpen(path, file)

  await createMarkedDir(workDir(path))
  await mkdir(keptDir, { recursive: true, mode: 0o700 })
  const keptPath = join(keptDir, basename(path))
  if (file && !(await pathExists(keptPath))) {
    const temporaryPath = join(workDir(path), 'previous')
    await (isTransactional ? copyDatabase(job, temporaryPath) : copyLargeFile(path, temporaryPath))
    await syncFileSystem(keptDir)
    await renameDurably(temporaryPath, keptPath)
  }
  await job.requireCurrent?.()
  if (isTransactional) await runSqlite(job, path, [`.restore ${immutableUri(stagedPath)}`], { isLive: true })
  else await replaceFile(job, stagedPath, path, keptDir)
}

/**
 * Returns true if SQLite can restore in a transaction. The live file must be readable and, in WAL mode, have the
 * backup's page size.
 */
async function canRestoreInTransaction(job: Job, stagedPath: string): Promise<boolean> {
  const stagedPageSize = Number(await runSqlite(job, stagedPath, ['PRAGMA page_size']))
  try {
    const { isWal, pageSize } = await inspectDatabase(job)
    return !isWal || pageSize === stagedPageSize
  } catch (error) {
    if (hasErrorCode(error, 'INTEGRITY')) return false
    throw error
  }
}

async function replaceFile(job: Job, stagedPath: string, path: string, keptDir: string): Promise<void> {
  const found = await statDatabase(path)
  // Root's sqlite3 creates an empty file when it opens a lost database.
  const file = found?.size === 0 && found.uid === 0 ? undefined : found
  const recorded = job.manifest.inventory?.['file'] ?? {}
  const { uid, gid } = file ?? { uid: Number(recorded['uid']), gid: Number(recorded['gid']) }
  const temporaryPath = join(workDir(path), 'restored')
  await copyLargeFile(stagedPath, temporaryPath)
  if (process.geteuid?.() === 0) await chown(temporaryPath, uid, gid)
  else if (process.getgroups?.().includes(gid)) await chown(temporaryPath, -1, gid)
  await chmod(temporaryPath, file?.mode ?? String(recorded['mode']))
  await syncFileSystem(keptDir)
  // A process may have opened the file during the copy.
  await requireNotOpen(path, found)
  // SQLite would apply a stale WAL or journal to the restored file.
  for (const auxiliaryPath of [`${path}-wal`, `${path}-shm`, `${path}-journal`]) {
    if (await pathExists(auxiliaryPath)) await renameDurably(auxiliaryPath, join(keptDir, basename(auxiliaryPath)))
  }
  await renameDurably(temporaryPath, path)
}
