/**
 * Stores each file of a RocksDB checkpoint as an artifact. An incremental backup does not read the SST and blob files
 * that its full backup already has.
 */
import { createReadStream } from 'node:fs'
import { stat } from 'node:fs/promises'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { buffer } from 'node:stream/consumers'
import { blake3 } from '@napi-rs/blake-hash'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { createOmissions } from '../../core/points/omissions.ts'
import type { Artifact, Inventory } from '../../core/records/schemas.ts'
import { mapOrdered, runAllOrStop } from '../../util/concurrency/parallel.ts'
import { readChunks } from '../../util/concurrency/watchdog.ts'
import type { BackupJob } from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import { toWarnings } from '../../core/warnings.ts'
import { sumFacts } from '../../driver-kit/manifest.ts'
import type { Checkpoint } from './checkpoint.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { estimateKeyCount, listColumnFamilies } from './ldb.ts'
import {
  computeDirectoryDigest,
  IMMUTABLE_FILE,
  listStoreFiles,
  type RocksdbFile,
  sumFileSizes,
} from './store-directory.ts'
import { describeUnloggedWrites, EMPTY_FAMILY } from './unlogged-writes.ts'

type RocksdbBackupJob = BackupJob<RocksdbSourceConfig>

const UNCOMPARED_WARNING =
  'the checkpoint was not compared with the source, which was flushed or compacted during every attempt to read it'

export async function backup(job: RocksdbBackupJob): Promise<BackupOutput> {
  const { id, snapshot } = job.request
  const {
    checkpoint: folder,
    at,
    walDir,
    uid,
    gid,
    mode,
    isRawCopy,
    isUncompared,
    dependsOnWal,
    unloggedWrites,
  } = snapshot as Checkpoint
  const files = await listStoreFiles(folder)
  const totalBytes = sumFileSizes(files)
  const failed = new AbortController()
  const stoppable = { ...job, signal: AbortSignal.any([job.signal, failed.signal]) }
  const [artifacts, { families, emptyFamilies = [], warnings = [] }] = await runAllOrStop(
    [() => storeFiles(stoppable, folder, files), () => inspectColumnFamilies(stoppable, folder, isRawCopy)],
    async () => failed.abort(),
  )
  const checksum = computeDirectoryDigest(
    artifacts.map(({ part, contentBlake3 = '' }) => ({ name: part, blake3: contentBlake3 })),
  )
  const omissions = createOmissions()
  if (dependsOnWal) omissions.add(EMPTY_FAMILY, emptyFamilies)
  return {
    artifacts,
    consistency: {
      time: at,
      snapshot: id,
      ...(uid !== undefined && { ownership: { uid, gid, mode } }),
      ...(walDir !== undefined && { walDir }),
    },
    inventory: { folder: { files: files.length, bytes: totalBytes, checksum }, ...families },
    counts: families && { keys: sumFacts(families, 'column family ', 'estimated keys') },
    sizeBytes: totalBytes,
    fileCount: files.length,
    warnings: [
      ...warnings,
      ...(isUncompared && job.config.openCheck === 'ldb' ? toWarnings('not-checked', UNCOMPARED_WARNING) : []),
      ...(unloggedWrites ? toWarnings('left-out', describeUnloggedWrites(unloggedWrites)) : []),
    ],
    omissions: omissions.list(),
  }
}

/** The memory that one upload can use for its parts. */
const UPLOAD_MEMORY_BYTES = 40 * 1024 * 1024
/** Two large files are uploaded at the same time, or up to eight small ones. */
const UPLOAD_LIMITS = {
  concurrency: 8,
  weight: ({ bytes }: RocksdbFile) => Math.min(bytes, UPLOAD_MEMORY_BYTES),
  maxWeight: 2 * UPLOAD_MEMORY_BYTES,
}

async function storeFiles(job: RocksdbBackupJob, folder: string, files: readonly RocksdbFile[]): Promise<Artifact[]> {
  const artifacts: Artifact[] = []
  const progress = { phase: 'upload', bytes: 0, totalBytes: sumFileSizes(files) }
  job.onProgress({ ...progress, parts: 0 })
  for await (const artifact of mapOrdered(Readable.from(files), UPLOAD_LIMITS, (file: RocksdbFile) =>
    storeFile(job, folder, file),
  )) {
    progress.bytes += artifact.plainBytes ?? 0
    job.onProgress({ ...progress, parts: artifacts.push(artifact) })
  }
  return artifacts
}

/**
 * Stores one file. SST and blob files are not cut into chunks: that would slow down every backup, and save space only
 * after a compaction that merged very few changes.
 */
async function storeFile(
  { sink, signal }: RocksdbBackupJob,
  folder: string,
  { name, bytes }: RocksdbFile,
): Promise<Artifact> {
  signal.throwIfAborted()
  const file = join(folder, name)
  const part = { part: name, role: getFileRole(name), required: true }
  const artifact = IMMUTABLE_FILE.test(name)
    ? await sink.storeImmutable({ ...part, file, identity: await identifyFile(file, name) })
    : await sink.storeChunked({ ...part, stream: Readable.from(readChunks(file, signal)) })
  if (artifact.plainBytes === bytes) return artifact
  throw errors.integrity(
    `${file} changed during the backup: it had ${bytes} bytes, and ${artifact.plainBytes} were read`,
    {
      object: file,
      next: 'start the backup again',
    },
  )
}

/**
 * The end of an SST file has its properties, which since RocksDB 6.12 include the random ID of the session that wrote
 * the file.
 */
const TAIL_BYTES = 64 * 1024

/**
 * Returns a string that changes if an immutable file is replaced. The ctime cannot be used, because every checkpoint
 * changes it by creating a hard link. A recreated store repeats file names and may get the same inodes, so the
 * modification time and the file's end are included.
 */
async function identifyFile(path: string, name: string): Promise<string> {
  const { size, mtimeNs, ino } = await stat(path, { bigint: true })
  const tail = await buffer(createReadStream(path, { start: Math.max(0, Number(size) - TAIL_BYTES) }))
  return [name, size, mtimeNs, ino, blake3(tail).toString('hex')].join(' ')
}

const ROLES: readonly [RegExp, string][] = [
  [/\.(sst|ldb)$/, 'sst'],
  [/\.blob$/, 'blob'],
  [/\.log$/, 'wal'],
  [/(^|\/)MANIFEST-\d+$/, 'manifest'],
  [/(^|\/)OPTIONS-\d+$/, 'options'],
  [/(^|\/)CURRENT$/, 'current'],
]
const getFileRole = (name: string): string => ROLES.find(([pattern]) => pattern.test(name))?.[1] ?? 'file'

/**
 * Records the estimated key count of each column family, which also checks that the checkpoint opens. If `mayBeCorrupt`
 * is true, a failure to open it is only a warning.
 */
async function inspectColumnFamilies(job: RocksdbBackupJob, folder: string, mayBeCorrupt = false) {
  if (job.config.openCheck !== 'ldb') return {}
  try {
    const families: Inventory = {}
    const emptyFamilies: string[] = []
    for (const family of await listColumnFamilies(job, folder)) {
      const keys = await estimateKeyCount(job, folder, family)
      families[`column family ${family}`] = { 'estimated keys': keys }
      if (keys === 0) emptyFamilies.push(family)
    }
    return { families, emptyFamilies }
  } catch (error) {
    if (!mayBeCorrupt || !hasErrorCode(error, 'INTEGRITY')) throw error
    return {
      warnings: toWarnings(
        'source-damaged',
        `Cannot open the store, so its files were copied without a checkpoint: ${error.message}`,
      ),
    }
  }
}
