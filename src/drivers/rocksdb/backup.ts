/** Stores each file of a RocksDB checkpoint as an artifact. An incremental backup uploads only the files whose content its base lacks. */
import { createReadStream } from 'node:fs'
import { join } from 'node:path'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Artifact, Inventory, Manifest } from '../../core/records.ts'
import { digestOfFile } from '../kit/digest.ts'
import { sumFacts } from '../kit/manifest.ts'
import type { BackupOutput, BackupRequest } from '../job.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { sumFileSizes, type RocksdbFile, listStoreFiles, computeDirectoryDigest } from './store-directory.ts'
import { listColumnFamilies, estimateKeyCount, type LdbTarget } from './ldb.ts'

export async function backUpCheckpoint(
  config: RocksdbSourceConfig,
  context: DriverContext,
  { id, base, snapshot }: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  const folder = String(snapshot?.['checkpoint'] ?? '')
  const files = await listStoreFiles(folder)
  const totalBytes = sumFileSizes(files)
  const stored = indexBaseArtifacts(base)
  const artifacts: Artifact[] = []
  let bytes = 0
  for (const file of files) {
    context.onProgress({ phase: 'upload', bytes, totalBytes, parts: artifacts.length })
    artifacts.push((await findReusableArtifact(folder, file, stored, context)) ?? (await uploadFile(folder, file, sink, context)))
    bytes += file.bytes
  }
  const opened = await inspectColumnFamilies(
    { program: config.programs.ldb, db: folder, signal: context.signal },
    config,
    snapshot?.['asItIs'] === true,
  )
  return {
    artifacts,
    consistency: {
      time: String(snapshot?.['at']),
      snapshot: id,
      ...(snapshot?.['walDir'] !== undefined && { walDir: String(snapshot['walDir']) }),
    },
    inventory: { ...buildFolderInventory(artifacts), ...opened.inventory },
    ...(Object.keys(opened.inventory).length > 0 && { counts: { keys: sumFacts(opened.inventory, 'column family ', 'estimated keys') } }),
    sizeBytes: totalBytes,
    storedBytes: artifacts.filter(({ key }) => !stored.keys.has(key)).reduce((sum, artifact) => sum + artifact.storedBytes, 0),
    fileCount: files.length,
    warnings: [...opened.warnings, ...(snapshot?.['uncompared'] === true && config.openCheck === 'ldb' ? [UNCOMPARED_WARNING] : [])],
  }
}

const UNCOMPARED_WARNING = 'the checkpoint was not compared with the source, which was flushed or compacted during every attempt to read it'

interface BaseArtifacts {
  byContent: Map<string, Artifact>
  keys: Set<string>
}

const toContentKey = (bytes: number, blake3: string): string => `${bytes} ${blake3}`

/** Indexes the base's artifacts by size and digest. Names are not reliable, because a recreated store restarts its file numbering. */
function indexBaseArtifacts(base: Manifest | undefined): BaseArtifacts {
  const artifacts = (base?.artifacts ?? []).filter(
    ({ plainBytes, contentBlake3 }) => plainBytes !== undefined && contentBlake3 !== undefined,
  )
  return {
    byContent: new Map(artifacts.map((artifact) => [toContentKey(artifact.plainBytes ?? 0, artifact.contentBlake3 ?? ''), artifact])),
    keys: new Set(artifacts.map(({ key }) => key)),
  }
}

/** Returns the base's artifact with the same content, under the file's current name, if there is one. */
async function findReusableArtifact(
  folder: string,
  { name, bytes }: RocksdbFile,
  stored: BaseArtifacts,
  { signal }: DriverContext,
): Promise<Artifact | undefined> {
  if (stored.byContent.size === 0) return undefined
  const found = stored.byContent.get(toContentKey(bytes, await digestOfFile(join(folder, name), signal)))
  return found && { ...found, part: name, role: getFileRole(name) }
}

async function uploadFile(folder: string, { name, bytes }: RocksdbFile, sink: ArtifactSink, { signal }: DriverContext): Promise<Artifact> {
  const path = join(folder, name)
  const stream = createReadStream(path, { highWaterMark: 1024 * 1024 })
  try {
    const artifact = await sink.storeStream({ part: name, role: getFileRole(name), required: true, stream })
    if (artifact.plainBytes === bytes) return artifact
    throw errors.integrity(`${path} changed during the backup: it had ${bytes} bytes, and ${artifact.plainBytes} were read`, {
      object: path,
      next: 'start the backup again',
    })
  } catch (error) {
    throw signal.aborted ? errors.cancelled('the upload was cancelled', { object: path, cause: error }) : error
  } finally {
    stream.destroy()
  }
}

const ROLES: readonly [RegExp, string][] = [
  [/\.(sst|ldb)$/, 'sst'],
  [/\.blob$/, 'blob'],
  [/\.log$/, 'wal'],
  [/(^|\/)MANIFEST-\d+$/, 'manifest'],
  [/(^|\/)OPTIONS-\d+$/, 'options'],
  [/(^|\/)CURRENT$/, 'current'],
]
const getFileRole = (name: string): string => ROLES.find(([shape]) => shape.test(name))?.[1] ?? 'file'

/** Returns the file count, total size and combined checksum. Full verification recomputes the checksum. */
function buildFolderInventory(artifacts: readonly Artifact[]): Inventory {
  const files = artifacts.map(({ part, plainBytes = 0, contentBlake3 = '' }) => ({ name: part, bytes: plainBytes, blake3: contentBlake3 }))
  return { folder: { files: files.length, bytes: sumFileSizes(files), checksum: computeDirectoryDigest(files) } }
}

/**
 * Records the estimated key count of each column family, which also checks that the checkpoint opens. If `mayBeCorrupt` is true, a failure
 * to open it is only a warning.
 */
async function inspectColumnFamilies(
  target: LdbTarget,
  { openCheck }: RocksdbSourceConfig,
  mayBeCorrupt: boolean,
): Promise<{ inventory: Inventory; warnings: string[] }> {
  if (openCheck !== 'ldb') return { inventory: {}, warnings: [] }
  try {
    const inventory: Inventory = {}
    for (const family of await listColumnFamilies(target))
      inventory[`column family ${family}`] = { 'estimated keys': await estimateKeyCount(target, family) }
    return { inventory, warnings: [] }
  } catch (error) {
    if (!mayBeCorrupt || !(error instanceof HoldfastError) || error.code !== 'INTEGRITY') throw error
    return { inventory: {}, warnings: [`Cannot open the store, so its files were backed up as they are: ${error.message}`] }
  }
}
