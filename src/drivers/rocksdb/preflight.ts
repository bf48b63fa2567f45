/**
 * Checks before a RocksDB backup: tool and store versions, column families and the checkpoint directory. Does not
 * modify the store.
 */
import { mkdtemp, rmdir } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { run } from '../../util/process/run.ts'
import type { PreflightResult, SourcePreflightCheck } from '../../driver-kit/job.ts'
import { adviceCheck, requiredCheck, warningCheck } from '../../driver-kit/checks.ts'
import { readFreeBytes } from '../../util/filesystem/free-space.ts'
import type { RocksdbJob, RocksdbSourceConfig } from './config.ts'
import { CUSTOM_COMPARATOR_HINT, getLdbVersion, listColumnFamilies } from './ldb.ts'
import { listStoreFiles, statIfExists, sumFileSizes } from './store-directory.ts'
import { readOption } from './wal.ts'

export async function preflight(job: RocksdbJob): Promise<PreflightResult> {
  job.onProgress({ phase: 'preflight' })
  const { config } = job
  const { path } = config
  const ldb = await getLdbVersion(job)
  if (!(await statIfExists(path)))
    throw errors.sourceUnreachable(`Cannot find the folder ${path} on this worker`, {
      object: path,
      next: 'correct path or host of the source; if the store is lost: holdfast restore <source> --in-place --no-safety-backup',
    })
  const { versions, checks = [] } = await readStoreVersion(job)
  return {
    versions: { ...versions, ldb },
    // Retry once, because the store may delete a file during the listing.
    estimateBytes: sumFileSizes(await listStoreFiles(path).catch(() => listStoreFiles(path))),
    checks: [
      await checkColumnFamilies(job),
      ...(await checkLdbVersion(config, ldb)),
      ...(await checkCheckpointDir(config)),
      ...checks,
    ],
  }
}

/**
 * Warns if `ldb` is older than the RocksDB version that last opened the store, because it may not know the store's file
 * formats and options. Patch numbers are ignored.
 */
async function checkLdbVersion(
  { path, checkpoint, openCheck }: RocksdbSourceConfig,
  ldb: string,
): Promise<SourcePreflightCheck[]> {
  const store = await readOption(path, 'rocksdb_version')
  const usesLdb = !checkpoint || openCheck === 'ldb'
  if (store === undefined || !usesLdb) return []
  const series = (version: string) => version.split('.').slice(0, 2).join('.')
  const ok = series(ldb).localeCompare(series(store), 'en', { numeric: true }) >= 0
  const detail = `the store was last opened by RocksDB ${store}, and ldb is ${ok ? ldb : `older (${ldb}), so it may not be able to read the store`}`
  return [
    warningCheck(
      'ldb version',
      ok,
      detail,
      `set programs.ldb of the source to the ldb of RocksDB ${series(store)} or later`,
    ),
  ]
}

async function checkColumnFamilies(job: RocksdbJob): Promise<SourcePreflightCheck> {
  const name = 'column families'
  try {
    const found = await listColumnFamilies(job, job.config.path)
    const missing = job.config.columnFamilies.filter((family) => !found.includes(family))
    const detail =
      missing.length === 0 ? found.join(', ') : `missing: ${missing.join(', ')}; found: ${found.join(', ')}`
    return requiredCheck(name, missing.length === 0, detail, 'correct columnFamilies or path of the source')
  } catch (error) {
    if (job.signal.aborted) throw error
    const output = error instanceof HoldfastError ? error.details['output'] : undefined
    // The check is optional here, because the safety backup of a corrupt store copies its files without opening it.
    return warningCheck(name, false, `ldb cannot list them: ${output ?? messageOf(error)}`, CUSTOM_COMPARATOR_HINT)
  }
}

async function checkCheckpointDir({
  path,
  checkpointDir,
  checkpoint,
}: RocksdbSourceConfig): Promise<SourcePreflightCheck[]> {
  const name = 'checkpoint folder'
  const dir = checkpointDir ?? dirname(path)
  const [storeStat, dirStat] = await Promise.all([statIfExists(path), statIfExists(dir)])
  if (!dirStat?.isDirectory())
    return [requiredCheck(name, false, `${dir} does not exist`, `create it: mkdir -m 700 ${dir}`)]
  const probe = await mkdtemp(join(dir, '.holdfast-may-write-')).catch(() => undefined)
  if (probe) await rmdir(probe)
  const access = `${dir} ${probe ? 'is' : 'is not'} writable`
  const canHardLink = storeStat?.dev === dirStat.dev
  const location = canHardLink
    ? `${dir} is on the file system of the store`
    : `${dir} is on another file system, with ${formatBytes(await readFreeBytes(dir))} free: a checkpoint must copy all files`
  return [
    requiredCheck(
      name,
      probe !== undefined,
      access,
      "let the worker's user write to it, or choose another checkpointDir",
    ),
    adviceCheck(
      'hard links',
      canHardLink || checkpoint !== undefined,
      location,
      'choose a checkpointDir on the same file system as the store',
    ),
  ]
}

/** Timeout of the command that prints the application's version, so that a hanging command cannot block the backup. */
const VERSION_TIMEOUT_MS = 30_000
const MAX_VERSION_LENGTH = 200

/**
 * Runs `storeVersion.command`, if configured, to get the version of the application that owns the store. A failure is
 * only a warning.
 */
async function readStoreVersion({ config, signal }: RocksdbJob): Promise<Partial<PreflightResult>> {
  if (!config.storeVersion) return {}
  const { name, command } = config.storeVersion
  const [program = '', ...args] = command.map((word) => word.replaceAll('{path}', config.path))
  try {
    const { stdout } = await run({ program, args }, { signal, timeoutMs: VERSION_TIMEOUT_MS })
    const line = stdout.trim().split('\n')[0]?.trim()
    if (!line)
      throw errors.versionUnfit(`Cannot read the version of the store: ${program} printed nothing`, { object: program })
    // Extract `0.1.0` from a line like `meridian 0.1.0 (4f1d2c)`. Use the whole line if it has no version number.
    const version = /(?<![\w.])v?(\d+(?:\.\d+)+[\w.+-]*)/.exec(line)?.[1] ?? line
    return { versions: { [name]: version.slice(0, MAX_VERSION_LENGTH) } }
  } catch (error) {
    if (signal.aborted) throw error
    const next = 'correct storeVersion.command of the source: it must print the version, and exit with code 0'
    return { checks: [warningCheck(`version of ${name}`, false, `unknown: ${messageOf(error)}`, next)] }
  }
}
