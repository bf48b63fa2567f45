/**
 * Stores each file of a RocksDB checkpoint as an artifact. An incremental backup uploads only the files whose content is not in its base
 * backup.
 */
import { createReadStream } from 'node:fs'
import { join } from 'node:path'
import { errors, hasErrorCode } from '../../core/errors.ts'
import type { Artifact, Inventory } from '../../core/records.ts'
import type { BackupJob, BackupOutput } from '../job.ts'
import { digestOfFile } from '../kit/digest.ts'
import { sumFacts } from '../kit/manifest.ts'
import type { Checkpoint } from './checkpoint.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { estimateKeyCount, listColumnFamilies } from './ldb.ts'
import { computeDirectoryDigest, listStoreFiles, type RocksdbFile, sumFileSizes } from './store-directory.ts'

type RocksdbBackupJob = BackupJob<RocksdbSourceConfig>

const UNCOMPARED_WARNING = 'the checkpoint was not compared with the source, which was flushed or compacted during every attempt to read it'

export async function backup(job: RocksdbBackupJob): Promise<BackupOutput> {
  const { id, base, snapshot } = job.request
  const { checkpoint: folder, at, walDir, isRawCopy, isUncompared } = snapshot as Checkpoint
  const files = await listStoreFiles(folder)
  const totalBytes = sumFileSizes(files)
  // The key is the size and the digest. Names are not reliable, because a recreated store restarts its file numbering.
  const reusable = new Map(base?.artifacts.map((artifact) => [`${artifact.plainBytes} ${artifact.contentBlake3}`, artifact]))
  const artifacts: Artifact[] = []
  let bytes = 0
  let storedBytes = 0
  for (const file of files) {
    job.onProgress({ phase: 'upload', bytes, totalBytes, parts: artifacts.length })
    const reused = base && reusable.get(`${file.bytes} ${await digestOfFile(join(folder, file.name), job.signal)}`)
    const artifact = reused ?? (await uploadFile(job, folder, file))
    artifacts.push({ ...artifact, part: file.name, role: getFileRole(file.name) })
    bytes += file.bytes
    if (!reused) storedBytes += artifact.storedBytes
  }
  const { families, warnings = [] } = await inspectColumnFamilies(job, folder, isRawCopy)
  const checksum = computeDirectoryDigest(artifacts.map(({ part, contentBlake3 = '' }) => ({ name: part, blake3: contentBlake3 })))
  return {
    artifacts,
    consistency: { time: at, snapshot: id, ...(walDir !== undefined && { walDir }) },
    inventory: { folder: { files: files.length, bytes: totalBytes, checksum }, ...families },
    counts: families && { keys: sumFacts(families, 'column family ', 'estimated keys') },
    sizeBytes: totalBytes,
    storedBytes,
    fileCount: files.length,
    warnings: isUncompared && job.config.openCheck === 'ldb' ? [...warnings, UNCOMPARED_WARNING] : warnings,
  }
}

async function uploadFile({ sink }: RocksdbBackupJob, folder: string, { name, bytes }: RocksdbFile): Promise<Artifact> {
  const path = join(folder, name)
  const stream = createReadStream(path, { highWaterMark: 1024 * 1024 })
  const artifact = await sink.storeStream({ part: name, role: getFileRole(name), required: true, stream }).finally(() => stream.destroy())
  if (artifact.plainBytes === bytes) return artifact
  throw errors.integrity(`${path} changed during the backup: it had ${bytes} bytes, and ${artifact.plainBytes} were read`, {
    object: path,
    next: 'start the backup again',
  })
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
 * Records the estimated key count of each column family, which also checks that the checkpoint opens. If `mayBeCorrupt` is true, a failure
 * to open it is only a warning.
 */
async function inspectColumnFamilies(job: RocksdbBackupJob, folder: string, mayBeCorrupt = false) {
  if (job.config.openCheck !== 'ldb') return {}
  try {
    const families: Inventory = {}
    for (const family of await listColumnFamilies(job, folder))
      families[`column family ${family}`] = { 'estimated keys': await estimateKeyCount(job, folder, family) }
    return { families }
  } catch (error) {
    if (!mayBeCorrupt || !hasErrorCode(error, 'INTEGRITY')) throw error
    return { warnings: [`Cannot open the store, so its files were copied without a checkpoint: ${error.message}`] }
  }
}
