/** Restores a bucket recovery point to a local directory, as an index and one file per object, and defines that directory's layout. */
import { createWriteStream } from 'node:fs'
import { appendFile, mkdir, statfs } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { errors } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { orCancelled } from '../kit/cancelled.ts'
import { createMarkedDir, removeMarkedDir } from '../kit/scratch-dir.ts'
import type { RestoreOutput, DriverRestoreOptions } from '../job.ts'
import type { BucketAccess } from './client.ts'
import type { ObjectSource } from './object-source.ts'
import { type CopyBucket, createCopySource, getRecordedCopyBucket } from './copy-bucket.ts'
import { type BucketRestoreInput, fetchIndex, formatIndexLine, type ObjectIndexEntry, readIndexFile } from './object-index.ts'
import { createPackSource } from './pack-reader.ts'
import { type RequestedKeys, createRequestedKeys } from './selection.ts'

interface LocalRestoreOptions {
  dir: string
  /** False for a verification, which checks objects in a `copyTo` bucket without downloading them to disk. */
  promote: boolean
  choice?: DriverRestoreOptions
}

export async function restoreScratch(
  origin: BucketAccess,
  point: BucketRestoreInput,
  { dir, promote, choice = {} }: LocalRestoreOptions,
): Promise<RestoreOutput> {
  const { manifest, context } = point
  if (choice.into !== undefined || choice.mode !== undefined)
    throw errors.inputInvalid('Cannot use --into or --mode here: without --in-place, a bucket is restored to a new folder', {
      object: choice.into ?? choice.mode ?? dir,
      next: 'leave them out, or add --in-place',
    })
  try {
    await createMarkedDir(dir)
    const copies = promote ? undefined : getRecordedCopyBucket(origin, point.manifest)
    if (copies) return await restoreIndexOnly(point, copies, dir)
    const bytes = await writeObjectFiles(openObjectSource(origin, point), dir, choice)
    context.signal.throwIfAborted()
    const objects = getObjectsDir(dir)
    return {
      target: { kind: 'scratch', dir, connection: objects, database: manifest.source, connect: `ls -la ${quoteShellArg(objects)}` },
      bytes,
    }
  } catch (error) {
    await removeMarkedDir(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

async function restoreIndexOnly(point: BucketRestoreInput, { origin: { config }, below }: CopyBucket, dir: string): Promise<RestoreOutput> {
  await fetchIndex(point, getIndexPath(dir))
  const connection = `s3://${config.bucket}/${below}`
  return {
    target: { kind: 'scratch', dir, connection, database: point.manifest.source, connect: `less ${quoteShellArg(getIndexPath(dir))}` },
    bytes: 0,
  }
}

async function writeObjectFiles(contents: ObjectSource, dir: string, { parts }: DriverRestoreOptions): Promise<number> {
  const fullIndex = `${getIndexPath(dir)}.whole`
  await contents.fetchIndex(fullIndex)
  const picks = createRequestedKeys(parts)
  const bytes = await requireSpace(dir, fullIndex, picks)
  await mkdir(getObjectsDir(dir), { mode: 0o700 })
  /** Also writes the selected entries to the local index, which is the only record of their metadata and tags. */
  async function* chosen(): AsyncGenerator<ObjectIndexEntry> {
    const lines: string[] = []
    const flush = () => appendFile(getIndexPath(dir), lines.splice(0).join(''))
    for await (const entry of readIndexFile(fullIndex)) {
      if (!picks.takes(entry.key)) continue
      lines.push(formatIndexLine(entry))
      if (lines.length >= 1000) await flush()
      yield entry
    }
    await flush()
  }
  await contents.extract(join(dir, 'lists'), chosen(), (entry, body) => writeObject(join(getObjectsDir(dir), keyToPath(entry.key)), body))
  return bytes
}

async function writeObject(path: string, body: AsyncIterable<Buffer>): Promise<void> {
  await mkdir(dirname(path), { recursive: true, mode: 0o700 })
  await pipeline(body, createWriteStream(path, { flags: 'wx', mode: 0o600 }))
}

/** Returns the total size of the selected objects in bytes. Throws SPACE_SHORT if they do not fit. */
async function requireSpace(dir: string, index: string, picks: RequestedKeys): Promise<number> {
  let [files, bytes] = [0, 0]
  for await (const { key, size } of readIndexFile(index)) if (picks.takes(key)) [files, bytes] = [files + 1, bytes + size]
  picks.requireAll()
  const { bavail, bsize } = await statfs(dir)
  const [free, wanted] = [bavail * bsize, bytes + files * 4096]
  if (free >= wanted) return bytes
  throw errors.spaceShort(`Cannot restore into ${dir}: it has ${free} bytes free, and the objects may need ${wanted}`, { object: dir })
}

/** Selects where a restore reads objects from: the `copyTo` bucket, or the packs in the repository. */
export function openObjectSource(origin: BucketAccess, point: BucketRestoreInput): ObjectSource {
  const copies = getRecordedCopyBucket(origin, point.manifest)
  return copies ? createCopySource(copies, point) : createPackSource(point)
}

export const getIndexPath = (dir: string): string => join(dir, 'index.ndjson')
export const getObjectsDir = (dir: string): string => join(dir, 'objects')

/** Longer names are split into nested directories. File systems allow 255 bytes per name. */
const MAX_NAME_BYTES = 200

/**
 * Maps an object key to a readable relative path that is unique and cannot escape its directory. Directory names end in `%`, so that the
 * keys `a` and `a/b` can coexist. Unsafe bytes are encoded as `%XX`.
 */
export function keyToPath(key: string): string {
  return key
    .split('/')
    .map((segment, at, all) => {
      const pieces = splitLongName(escapeSegment(segment))
      const last = at === all.length - 1
      // The suffix `%~` distinguishes a split segment from a segment that ends here.
      return pieces.map((piece, index) => (index < pieces.length - 1 ? `${piece}%~` : last ? piece : `${piece}%`)).join('/')
    })
    .join('/')
}

function escapeSegment(segment: string): string {
  if (segment === '') return '%-'
  if (segment === '.' || segment === '..') return segment.replaceAll('.', '%2E')
  return [...Buffer.from(segment)]
    .map((byte) =>
      /[A-Za-z0-9._ -]/.test(String.fromCharCode(byte))
        ? String.fromCharCode(byte)
        : `%${byte.toString(16).toUpperCase().padStart(2, '0')}`,
    )
    .join('')
}

const splitLongName = (name: string): string[] => name.match(new RegExp(`.{1,${MAX_NAME_BYTES}}`, 'g')) ?? []
