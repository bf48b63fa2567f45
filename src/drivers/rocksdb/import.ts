/**
 * Imports RocksDB backups that an application has made itself, and stores them as recovery points. Each backup is a
 * directory with `data/` and `metadata.json`.
 */
import { readdir, readFile } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { z } from 'zod'
import { errors, HoldfastError, hasErrorCode, messageOf } from '../../core/errors.ts'
import { isRegularBackup, IMPORTED_TAG, POINT_KINDS, type PointKind } from '../../core/points/ids.ts'
import { toWarnings } from '../../core/warnings.ts'
import { readChunks } from '../../util/concurrency/watchdog.ts'
import { isSystemCallError, requireAbsolutePaths, statImportPath } from '../../driver-kit/import-files.ts'
import type { ImportableBackup, Importer, ImportScanResult } from '../../driver-kit/capabilities.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import { backup } from './backup.ts'
import type { RocksdbJob, RocksdbSourceConfig } from './config.ts'
import { computeDirectoryDigest, type RocksdbFile, listStoreFiles, sumFileSizes } from './store-directory.ts'
import { listColumnFamilies, getLdbVersion } from './ldb.ts'

const METADATA_FILE = 'metadata.json'
const metadataSchema = z.looseObject({
  id: z.string().min(1),
  backup_type: z.string().nullish(),
  created_at: z.iso.datetime({ offset: true }),
  size_bytes: z.number().nullish(),
  file_count: z.number().nullish(),
  checksum: z.string().nullish(),
  description: z.string().nullish(),
  schema_version: z.union([z.string(), z.number()]).nullish(),
  tags: z.array(z.string()).nullish(),
})
type Metadata = z.infer<typeof metadataSchema>

export const importer: Importer<RocksdbSourceConfig> = { scan, import: importBackup }

async function scan(job: RocksdbJob, from: readonly string[], known: ReadonlySet<string>): Promise<ImportScanResult> {
  const found: ImportScanResult = { backups: [], alreadyImported: 0, skipped: [] }
  const seen = new Set(known)
  for (const folder of await listBackupDirs(from)) {
    try {
      const candidate = await inspectBackup(job, folder)
      if (seen.has(candidate.origin)) found.alreadyImported += 1
      else found.backups.push(candidate)
      seen.add(candidate.origin)
    } catch (error) {
      // Cancellations and problems of the worker, such as a missing tool, end the scan.
      const isFolderProblem =
        isSystemCallError(error) || (error instanceof HoldfastError && error.code !== 'TOOL_MISSING')
      if (job.signal.aborted || !isFolderProblem) throw error
      found.skipped.push({ from: folder, reason: messageOf(error), damaged: !hasErrorCode(error, 'INPUT_INVALID') })
    }
  }
  found.backups.sort((a, b) => Date.parse(a.createdAt) - Date.parse(b.createdAt))
  return found
}

/** Returns the candidate backup directories. Each path is either a backup or a directory of backups. */
async function listBackupDirs(paths: readonly string[]): Promise<string[]> {
  const found = new Set<string>()
  for (const path of requireAbsolutePaths(paths)) {
    await statImportPath(path)
    const candidates = (await pathExists(join(path, METADATA_FILE)))
      ? [path]
      : (await readdir(path)).sort().map((name) => join(path, name))
    for (const folder of candidates) found.add(folder)
  }
  return [...found]
}

async function inspectBackup(job: RocksdbJob, folder: string): Promise<ImportableBackup> {
  job.onProgress({ phase: `check ${basename(folder)}` })
  const metadata = await readMetadata(folder)
  if (Date.parse(metadata.created_at) > Date.now())
    throw errors.sourceUnfit(`its created_at, ${metadata.created_at}, is in the future`, { object: folder })
  const data = join(folder, 'data')
  const { files, concatenated } = await hashBackupFiles(job, data)
  if (job.config.openCheck === 'ldb') await listColumnFamilies(job, data)
  const { id, backup_type, description, schema_version, tags } = metadata
  const createdAt = new Date(metadata.created_at).toISOString()
  return {
    origin: getImportKey(id, computeDirectoryDigest(files)),
    from: folder,
    kind: toPointKind(backup_type ?? ''),
    createdAt,
    completedAt: createdAt,
    description: [description, `imported from ${folder}`].filter(Boolean).join('; '),
    tags: [...new Set([IMPORTED_TAG, ...(tags ?? [])])],
    schemaVersion: schema_version ?? undefined,
    sizeBytes: sumFileSizes(files),
    warnings: toWarnings('import-uncertain', ...compareWithMetadata(metadata, files, concatenated)),
  }
}

/**
 * Returns the kind that a `backup_type` names in any spelling, such as `PreMigration`, `pre-migration` or
 * `PRE_MIGRATION`.
 */
function toPointKind(backupType: string): PointKind {
  const normalize = (text: string) => text.toLowerCase().replace(/[^a-z]/g, '')
  // The kind `pre_restore` is not imported, because retention would treat it as a Holdfast safety backup and prune it
  // early.
  return (
    POINT_KINDS.find((kind) => normalize(kind) === normalize(backupType) && isRegularBackup({ kind })) ?? 'imported'
  )
}

/**
 * Returns the key that identifies an imported backup: its ID and the digest of its files. The digest alone is not
 * unique, because two backups of an unchanged store have the same files.
 */
const getImportKey = (id: string, digest: string): string => `${id} ${digest}`

/**
 * Reads `metadata.json`. Throws INPUT_INVALID if the directory has neither readable metadata nor `data`, and so is not
 * a backup. Throws SOURCE_UNFIT for other metadata problems.
 */
async function readMetadata(folder: string): Promise<Metadata> {
  const path = join(folder, METADATA_FILE)
  const hasData = await pathExists(join(folder, 'data')).catch(() => false)
  const text = await readFile(path, 'utf8').catch((error: NodeJS.ErrnoException) => {
    const reason =
      error.code === 'ENOENT' ? `it has no ${METADATA_FILE}` : `its ${METADATA_FILE} cannot be read: ${error.code}`
    throw new HoldfastError(hasData ? 'SOURCE_UNFIT' : 'INPUT_INVALID', reason, { object: path })
  })
  try {
    const fields = JSON.parse(text) as { backup_id?: unknown } | null
    // Later versions of Meridian call the ID `backup_id`.
    return metadataSchema.parse({ id: fields?.backup_id, ...fields })
  } catch (error) {
    const reason = error instanceof z.ZodError ? z.prettifyError(error).replaceAll('\n', ' ') : messageOf(error)
    throw errors.sourceUnfit(`its ${METADATA_FILE} does not describe a backup: ${reason}`, {
      object: path,
      cause: error,
    })
  }
}

/** Hashes each file, and the concatenation of all files, in one pass. */
async function hashBackupFiles(
  { signal, onProgress }: RocksdbJob,
  folder: string,
): Promise<{ files: RocksdbFile[]; concatenated: string }> {
  const all = new Blake3Hasher()
  const files = await listStoreFiles(folder)
  for (const [index, file] of files.entries()) {
    const single = new Blake3Hasher()
    for await (const chunk of readChunks(join(folder, file.name), signal)) {
      single.update(chunk)
      all.update(chunk)
    }
    file.blake3 = single.digest('hex')
    onProgress({ phase: 'scan', parts: index + 1 })
  }
  return { files, concatenated: all.digest('hex') }
}

/**
 * Returns warnings for counts and checksums that differ from the metadata. A checksum mismatch is only a warning,
 * because the application may use an unknown algorithm.
 */
function compareWithMetadata(
  { checksum, size_bytes, file_count }: Metadata,
  files: readonly RocksdbFile[],
  concatenated: string,
): string[] {
  const bytes = sumFileSizes(files)
  const warnings: string[] = []
  if ((size_bytes ?? bytes) !== bytes || (file_count ?? files.length) !== files.length) {
    const recorded = `${file_count ?? 'an unknown number of'} files and ${size_bytes ?? 'an unknown number of'} bytes`
    warnings.push(
      `its ${METADATA_FILE} records ${recorded}, but the backup has ${files.length} files and ${bytes} bytes`,
    )
  }
  if (!checksum) warnings.push(`its ${METADATA_FILE} has no checksum, so changes to its files cannot be detected`)
  else if (![concatenated, computeDirectoryDigest(files)].includes(checksum.replace(/^blake3:/, '').toLowerCase()))
    warnings.push(
      `its checksum ${checksum} could not be checked: it is not the BLAKE3 of the concatenated files or b3sum output`,
    )
  return warnings
}

async function importBackup(
  job: RocksdbJob,
  { from, origin, kind, createdAt, warnings }: ImportableBackup,
  id: string,
  sink: ArtifactSink,
) {
  const metadata = await readMetadata(from)
  const snapshot = { checkpoint: join(from, 'data'), at: createdAt }
  const output = await backup({ ...job, sink, request: { id, kind, attempt: 1, snapshot } })
  if (getImportKey(metadata.id, String(output.inventory?.['folder']?.['checksum'])) !== origin)
    throw errors.integrity(`Cannot import ${from}: it changed while it was read`, {
      object: from,
      next: 'wait until no program writes to it, then start the import again',
    })
  const versions = { ...getRecordedVersions(metadata), ldb: await getLdbVersion(job) }
  return { ...output, warnings: [...warnings, ...output.warnings], versions }
}

/** Collects the `*_version` fields, such as `meridian_version`, except `schema_version`. */
function getRecordedVersions(metadata: Metadata): Record<string, string> {
  const entries = Object.entries(metadata).flatMap(([key, value]) => {
    const name = /^(.+)_version$/.exec(key)?.[1]
    return name && name !== 'schema' && typeof value === 'string' ? [[name, value] as const] : []
  })
  return Object.fromEntries(entries)
}
