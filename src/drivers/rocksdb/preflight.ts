/** Checks before a RocksDB backup: tool and store versions, column families and the checkpoint directory. Does not modify the store. */
import { mkdtemp, rmdir, statfs } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import type { PreflightResult } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { exists, listStoreFiles, statIfExists, sumFileSizes } from './store-directory.ts'
import { listColumnFamilies, type LdbTarget, getLdbVersion, CUSTOM_COMPARATOR_HINT } from './ldb.ts'
import { readOption } from './wal.ts'

type Finding = PreflightResult['checks'][number]

export async function preflight(config: RocksdbSourceConfig, { signal, onProgress }: DriverContext): Promise<PreflightResult> {
  onProgress({ phase: 'preflight' })
  const { path, programs } = config
  const version = await getLdbVersion({ program: programs.ldb, signal })
  if (!(await exists(path)))
    throw errors.sourceUnreachable(`Cannot find the folder ${path} on this worker`, {
      object: path,
      next: 'correct path or host of the source; if the store is lost: holdfast restore <source> --in-place --no-safety-backup',
    })
  const application = await readStoreVersion(config, signal)
  const rocksdb = await readOption(path, 'rocksdb_version')
  return {
    versions: { ...application.versions, ldb: version },
    estimateBytes: await measureStoreSize(path),
    checks: [
      await checkColumnFamilies({ program: programs.ldb, db: path, signal }, config),
      ...checkLdbVersion(config, rocksdb, version),
      ...(await checkCheckpointDir(config)),
      ...application.checks,
    ],
  }
}

/** An older `ldb` may not know the file formats and options of the store. Patch releases do not change them. */
function checkLdbVersion({ checkpoint, openCheck }: RocksdbSourceConfig, store: string | undefined, ldb: string): Finding[] {
  const usesLdb = !checkpoint || openCheck === 'ldb'
  if (store === undefined || !usesLdb) return []
  const series = (version: string) => version.split('.').slice(0, 2).join('.')
  const ok = series(ldb).localeCompare(series(store), 'en', { numeric: true }) >= 0
  return [
    {
      name: 'ldb version',
      ok,
      required: false,
      detail: `the store was last opened by RocksDB ${store}, and ldb is ${ok ? ldb : `older (${ldb}), so it may not be able to read the store`}`,
      next: `set programs.ldb of the source to the ldb of RocksDB ${series(store)} or later`,
    },
  ]
}

/** Returns the size of the store in bytes. Retries once, because the store may delete a file during the listing. */
async function measureStoreSize(path: string): Promise<number> {
  return sumFileSizes(await listStoreFiles(path).catch(() => listStoreFiles(path)))
}

async function checkColumnFamilies(target: LdbTarget, { columnFamilies }: RocksdbSourceConfig): Promise<Finding> {
  const name = 'column families'
  try {
    const found = await listColumnFamilies(target)
    const lacking = columnFamilies.filter((family) => !found.includes(family))
    const detail = lacking.length === 0 ? found.join(', ') : `there is no ${lacking.join(', ')}; there is ${found.join(', ')}`
    return { name, ok: lacking.length === 0, required: true, detail, next: 'correct columnFamilies or path of the source' }
  } catch (error) {
    if (target.signal?.aborted) throw error
    const output = error instanceof HoldfastError ? error.details['said'] : undefined
    // The check is optional here, because the safety backup of a corrupt store copies its files without opening it.
    return { name, ok: false, required: false, detail: `ldb cannot read them: ${output ?? messageOf(error)}`, next: CUSTOM_COMPARATOR_HINT }
  }
}

async function checkCheckpointDir({ path, checkpointDir, checkpoint }: RocksdbSourceConfig): Promise<Finding[]> {
  const dir = checkpointDir ?? dirname(path)
  const [storeStat, dirStat] = await Promise.all([statIfExists(path), statIfExists(dir)])
  if (!dirStat?.isDirectory())
    return [
      {
        name: 'checkpoint folder',
        ok: false,
        required: true,
        detail: `there is no folder ${dir}`,
        next: `create it: mkdir -m 700 ${dir}`,
      },
    ]
  const writable = await isWritable(dir)
  const canHardLink = storeStat?.dev === dirStat.dev
  const { bavail, bsize } = await statfs(dir)
  return [
    {
      name: 'checkpoint folder',
      ok: writable,
      required: true,
      detail: `${dir} ${writable ? 'can' : 'cannot'} be written`,
      next: "let the worker's user write to it, or choose another checkpointDir",
    },
    {
      name: 'hard links',
      ok: canHardLink || checkpoint !== undefined,
      required: false,
      report: 'note',
      detail: canHardLink
        ? `${dir} is on the file system of the store`
        : `${dir} is on another file system, with ${bavail * bsize} bytes free: a checkpoint copies everything`,
      next: 'choose a checkpointDir on the same file system as the store',
    },
  ]
}

async function isWritable(folder: string): Promise<boolean> {
  return mkdtemp(join(folder, '.holdfast-may-write-')).then(
    (made) => rmdir(made).then(() => true),
    () => false,
  )
}

/** Prevents a hanging version command from blocking the backup. */
const VERSION_TIMEOUT_MS = 30_000
const MAX_VERSION_LENGTH = 200

type StoreVersionResult = Pick<PreflightResult, 'versions' | 'checks'>

/**
 * Runs `storeVersion.command`, if configured, to get the version of the application that owns the store. A failure causes a warning and
 * does not stop the backup.
 */
async function readStoreVersion({ storeVersion: setting, path }: RocksdbSourceConfig, signal: AbortSignal): Promise<StoreVersionResult> {
  if (!setting) return { versions: {}, checks: [] }
  const [program = '', ...args] = setting.command.map((word) => word.replaceAll('{path}', path))
  try {
    const { stdout } = await run({ program, args }, { signal, timeoutMs: VERSION_TIMEOUT_MS })
    const version = parseVersion(stdout)
    if (version === undefined)
      throw errors.versionUnfit(`Cannot read the version of the store: ${program} printed nothing`, { object: program })
    return { versions: { [setting.name]: version }, checks: [] }
  } catch (error) {
    if (signal.aborted) throw error
    const check = {
      name: `version of ${setting.name}`,
      ok: false,
      required: false,
      detail: `unknown: ${messageOf(error)}`,
      next: 'correct storeVersion.command of the source: it must print the version, and end with exit code 0',
    }
    return { versions: {}, checks: [check] }
  }
}

/** Extracts `0.1.0` from a first line like `meridian 0.1.0 (4f1d2c)`. Returns the whole line if it has no version number. */
function parseVersion(output: string): string | undefined {
  const line = output
    .split('\n')
    .map((one) => one.trim())
    .find(Boolean)
  return (/(?<![\w.])v?(\d+(?:\.\d+)+[\w.+-]*)/.exec(line ?? '')?.[1] ?? line)?.slice(0, MAX_VERSION_LENGTH)
}
