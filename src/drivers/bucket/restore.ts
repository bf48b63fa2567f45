/**
 * Restores a bucket recovery point to a local directory, as an index and one file per object, and defines that
 * directory's layout.
 */
import { createWriteStream } from 'node:fs'
import { mkdir } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { printable } from '../../core/format.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { scanForDamage } from '../../repository/delta/damaged-ranges.ts'
import type { RestoreJob, RestoreOutput } from '../../driver-kit/job.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { reportSkippedItems } from '../../driver-kit/skipped-items.ts'
import { filterItems } from '../../driver-kit/sorted-index.ts'
import type { BucketSourceConfig } from './config.ts'
import { getRecordedCopyBucket } from './copy-bucket.ts'
import { getIndexPath, readIndexFile, streamIndex, writeIndexFile } from './object-index.ts'
import { extractObjects } from './extract-objects.ts'
import { createRequestedKeys } from './selection.ts'

/**
 * Restores a bucket recovery point to a local directory. If the restore is for a verification and the objects are in a
 * `copyTo` bucket, only the index is downloaded, because the verification reads that bucket directly.
 */
export async function restore(job: RestoreJob<BucketSourceConfig>): Promise<RestoreOutput> {
  const { dir } = job
  const instance = { kind: 'scratch', dir, database: job.manifest.source } as const
  const copyBucket = getRecordedCopyBucket(job)
  if (copyBucket && !job.promote) {
    await writeIndexFile(getIndexPath(dir), streamIndex(job))
    const connection = `s3://${copyBucket.config.bucket}/${copyBucket.keyPrefix ?? ''}`
    return { target: { ...instance, connection, connect: `less ${quoteShellArg(getIndexPath(dir))}` }, bytes: 0 }
  }
  const { bytes, warnings } = await writeObjectFiles(job)
  job.signal.throwIfAborted()
  return {
    target: { ...instance, connection: getObjectsDir(dir), connect: `ls -la ${quoteShellArg(getObjectsDir(dir))}` },
    bytes,
    warnings,
  }
}

/**
 * Writes each requested object to a local file, and returns the total size in bytes. Throws SPACE_SHORT if the objects
 * do not fit.
 */
async function writeObjectFiles(
  job: RestoreJob<BucketSourceConfig>,
): Promise<Pick<RestoreOutput, 'bytes' | 'warnings'>> {
  const { dir } = job
  // The local index lists only the requested objects. It is the only record of their metadata and tags.
  const requested = createRequestedKeys(job.options)
  const segments = job.manifest.artifacts.filter(({ role }) => role === 'objects')
  const isDamaged = job.options.skipUnrestorable ? await scanForDamage(job.artifacts, segments) : undefined
  const skipped: string[] = []
  const entries = filterItems(streamIndex(job), (entry) => {
    if (!requested.matches(entry.key)) return false
    const isLost = 'offset' in entry && isDamaged?.(entry.offset, entry.size)
    if (isLost) skipped.push(printable(entry.key))
    return !isLost
  })
  let files = 0
  let bytes = 0
  await writeIndexFile(getIndexPath(dir), entries, ({ size }) => {
    files += 1
    bytes += size
  })
  requested.requireAll()
  await requireFreeSpace(dir, bytes + files * 4096, 'restore the objects')

  await mkdir(getObjectsDir(dir), { mode: 0o700 })
  await extractObjects(job, readIndexFile(getIndexPath(dir)), async ({ key }, body) => {
    const path = getObjectPath(dir, key)
    await mkdir(dirname(path), { recursive: true, mode: 0o700 })
    await pipeline(body, createWriteStream(path, { flags: 'wx', mode: 0o600 }))
  })
  return { bytes, warnings: await reportSkippedItems(dir, skipped) }
}

export const getObjectsDir = (dir: string): string => join(dir, 'objects')
export const getObjectPath = (dir: string, key: string): string => join(getObjectsDir(dir), keyToPath(key))

/**
 * Maximum length of a restored file name. Longer names are split into nested directories, because file systems allow
 * only 255 bytes.
 */
const MAX_NAME_BYTES = 200

/**
 * Maps an object key to a readable relative path that is unique and cannot escape its directory. Directory names end in
 * `%`, so that the keys `a` and `a/b` can coexist. Unsafe bytes are encoded as `%XX`.
 */
export function keyToPath(key: string): string {
  // The suffix `%~` distinguishes a split segment from a segment that ends here.
  const segments = key.split('/').map((segment) => splitLongName(escapeSegment(segment)).join('%~/'))
  return segments.join('%/')
}

function escapeSegment(segment: string): string {
  if (segment === '') return '%-'
  if (segment === '.' || segment === '..') return segment.replaceAll('.', '%2E')
  const bytes = Buffer.from(segment).toString('latin1')
  return bytes.replace(
    /[^A-Za-z0-9._ -]/g,
    (byte) => `%${byte.charCodeAt(0).toString(16).toUpperCase().padStart(2, '0')}`,
  )
}

const splitLongName = (name: string): string[] => name.match(new RegExp(`.{1,${MAX_NAME_BYTES}}`, 'g')) ?? []
