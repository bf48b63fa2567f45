/** Checks before a RocksDB backup: tool and store versions, column families and the checkpoint directory. Does not modify the store. */
import { mkdtemp, rmdir, statfs } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { DriverContext, PreflightResult } from '../driver.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { sumFileSizes, listStoreFiles } from './files.ts'
import { listColumnFamilies, type LdbTarget, getLdbVersion, CUSTOM_COMPARATOR_HINT } from './ldb.ts'
import { exists, statIfExists } from './places.ts'
import { readStoreVersion } from './store-version.ts'
import { readOption } from './wal.ts'

type Finding = PreflightResult['findings'][number]

export async function preflight(config: RocksdbSourceConfig, { signal, onProgress }: DriverContext): Promise<PreflightResult> {
  onProgress({ phase: 'preflight' })
  const { path, programs } = config
  const version = await getLdbVersion({ program: programs.ldb, signal })
  if (!(await exists(path)))
    throw new HoldfastError('SOURCE_UNREACHABLE', `Cannot find the folder ${path} on this worker`, {
      object: path,
      next: 'correct path or host of the source; if the store is lost: holdfast restore <source> --in-place --no-safety-backup',
    })
  const application = await readStoreVersion(config, signal)
  const rocksdb = await readOption(path, 'rocksdb_version')
  return {
    versions: { ...application.versions, ldb: version },
    estimateBytes: await measureStoreSize(path),
    findings: [
      await checkColumnFamilies({ program: programs.ldb, db: path, signal }, config),
      ...checkLdbVersion(config, rocksdb, version),
      ...(await checkCheckpointDir(config)),
      ...application.findings,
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
