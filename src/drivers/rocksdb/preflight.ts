/** Checks before a RocksDB backup: tool and store versions, column families and the checkpoint directory. Does not modify the store. */
import { mkdtemp, rmdir, statfs } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { DriverContext, Preflight } from '../driver.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { bytesOfAll, filesOf } from './files.ts'
import { columnFamiliesOf, type Ldb, ldbVersion, OWN_PROGRAM } from './ldb.ts'
import { exists, statOf } from './places.ts'
import { storeVersion } from './store-version.ts'
import { readOption } from './wal.ts'

type Finding = Preflight['findings'][number]

export async function preflight(config: RocksdbSourceConfig, { signal, onProgress }: DriverContext): Promise<Preflight> {
  onProgress({ phase: 'preflight' })
  const { path, programs } = config
  const version = await ldbVersion({ program: programs.ldb, signal })
  if (!(await exists(path)))
    throw new HoldfastError('SOURCE_UNREACHABLE', `Cannot find the folder ${path} on this worker`, {
      object: path,
      next: 'correct path or host of the source; if the store is lost: holdfast restore <source> --in-place --no-safety-backup',
    })
  const own = await storeVersion(config, signal)
  const rocksdb = await readOption(path, 'rocksdb_version')
  return {
    versions: { ...own.versions, ldb: version },
    estimateBytes: await bytesNow(path),
    findings: [
      await opens({ program: programs.ldb, db: path, signal }, config),
      ...versionFindings(config, rocksdb, version),
      ...(await placeFindings(config)),
      ...own.findings,
    ],
  }
}

/** An older `ldb` may not know the file formats and options of the store. Patch releases do not change them. */
function versionFindings({ checkpoint, openCheck }: RocksdbSourceConfig, store: string | undefined, ldb: string): Finding[] {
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
async function bytesNow(path: string): Promise<number> {
  return bytesOfAll(await filesOf(path).catch(() => filesOf(path)))
}

async function opens(on: Ldb, { columnFamilies }: RocksdbSourceConfig): Promise<Finding> {
  const name = 'column families'
  try {
    const found = await columnFamiliesOf(on)
    const lacking = columnFamilies.filter((family) => !found.includes(family))
    const detail = lacking.length === 0 ? found.join(', ') : `there is no ${lacking.join(', ')}; there is ${found.join(', ')}`
    return { name, ok: lacking.length === 0, required: true, detail, next: 'correct columnFamilies or path of the source' }
  } catch (error) {
    if (on.signal?.aborted) throw error
    const said = error instanceof HoldfastError ? error.details['said'] : undefined
    // The check is optional here, because the safety backup of a corrupt store copies its files without opening it.
    return { name, ok: false, required: false, detail: `ldb cannot read them: ${said ?? messageOf(error)}`, next: OWN_PROGRAM }
  }
}

async function placeFindings({ path, checkpointDir, checkpoint }: RocksdbSourceConfig): Promise<Finding[]> {
  const place = checkpointDir ?? dirname(path)
  const [of, there] = await Promise.all([statOf(path), statOf(place)])
  if (!there?.isDirectory())
    return [
      {
        name: 'checkpoint folder',
        ok: false,
        required: true,
        detail: `there is no folder ${place}`,
        next: `create it: mkdir -m 700 ${place}`,
      },
    ]
  const writable = await mayWrite(place)
  const links = of?.dev === there.dev
  const { bavail, bsize } = await statfs(place)
  return [
    {
      name: 'checkpoint folder',
      ok: writable,
      required: true,
      detail: `${place} ${writable ? 'can' : 'cannot'} be written`,
      next: "let the worker's user write to it, or choose another checkpointDir",
    },
    {
      name: 'hard links',
      ok: links || checkpoint !== undefined,
      required: false,
      report: 'note',
      detail: links
        ? `${place} is on the file system of the store`
        : `${place} is on another file system, with ${bavail * bsize} bytes free: a checkpoint copies everything`,
      next: 'choose a checkpointDir on the same file system as the store',
    },
  ]
}

async function mayWrite(folder: string): Promise<boolean> {
  return mkdtemp(join(folder, '.holdfast-may-write-')).then(
    (made) => rmdir(made).then(() => true),
    () => false,
  )
}
