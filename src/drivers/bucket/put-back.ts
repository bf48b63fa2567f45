import { appendFile, writeFile } from 'node:fs/promises'
import { createReadStream } from 'node:fs'
import { createInterface } from 'node:readline'
import { join } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { DeleteObjectCommand } from '@aws-sdk/client-s3'
import { parseSizeBytes } from '../../core/duration.ts'
import { HoldfastError } from '../../core/errors.ts'
import type { DriverContext, DriverRestoreOptions, InPlaceCommitResult } from '../driver.ts'
import { type BucketClient, type BucketAccess, getVersioningStatus, withBucket } from './client.ts'
import type { ObjectSource } from './contents.ts'
import type { ObjectIndexEntry } from './entries.ts'
import { readIndexFile } from './indexed.ts'
import { type BucketDestination, resolveDestination } from './into.ts'
import { listObjects, type ListedBucketObject } from './listing.ts'
import { getIndexPath } from './places.ts'
import { createTaskPool } from './pool.ts'
import { headObject, createReadOptions } from './read-object.ts'
import { type KeyFilter, createRestoreFilter } from './selection.ts'
import { mergeJoin } from './side-by-side.ts'

interface ApplyJob {
  to: BucketDestination
  bucket: BucketClient
  context: DriverContext
  dir: string
  /** Selects the keys to process, both in the recovery point and in the bucket. */
  takes: KeyFilter
  /** The selection at the time of the backup. Live keys outside it are not deleted. */
  recorded: KeyFilter
}

/**
 * Writes the objects that differ from the recovery point and, in mode `replace`, deletes surplus keys. Idempotent: a retry handles only the
 * remaining differences.
 */
export async function applyRestore(
  origin: BucketAccess,
  contents: ObjectSource,
  context: DriverContext,
  dir: string,
  choice: DriverRestoreOptions,
  recorded: KeyFilter,
): Promise<InPlaceCommitResult> {
  const to = resolveDestination(origin, choice)
  await contents.fetchIndex(getIndexPath(dir))
  const takes = createRestoreFilter(origin.config, choice.parts)
  return withBucket(to.origin, async (bucket) => {
    const work: ApplyJob = { to, bucket, context, dir, takes, recorded }
    const surplus = join(dir, 'surplus')
    await writeFile(surplus, '')
    const { signal } = context
    const writing = { origin: to.origin, bucket, partBytes: parseSizeBytes(origin.config.partSize), signal, below: to.below }
    await contents.write(join(dir, 'lists'), findEntriesToWrite(work, surplus), writing)
    if (to.mode === 'replace') await deleteSurplus(work, surplus)
    await requireRestored(work)
    const versioning = await getVersioningStatus(bucket, signal)
    return { database: bucket.name, notes: [describeReplacedObjects(choice, versioning === 'Enabled')] }
  })
}

function describeReplacedObjects({ into }: DriverRestoreOptions, versioned: boolean): string {
  const kept = versioned ? 'are kept in the bucket as older versions' : into === undefined ? 'are only in the safety backup' : 'are lost'
  return `objects that were replaced or deleted ${kept}`
}

/**
 * In mode `empty`, throws SOURCE_UNFIT if the destination has a selected key. Must run before the restore starts, because an attempt leaves
 * its own objects in the destination.
 */
export async function requireEmpty(origin: BucketAccess, choice: DriverRestoreOptions, context: DriverContext): Promise<void> {
  const { below, mode, origin: destination } = resolveDestination(origin, choice)
  if (mode !== 'empty') return
  const takes = createRestoreFilter(origin.config, choice.parts)
  await withBucket(destination, async (bucket) => {
    for await (const { key } of listObjects(bucket, { below, prefix: destination.config.prefix }, context))
      if (takes(key)) throw notEmptyError(bucket, below + key)
  })
}

const notEmptyError = ({ title }: BucketClient, key: string) =>
  new HoldfastError('SOURCE_UNFIT', `Cannot restore into ${title}: it is not empty, it has ${JSON.stringify(key)}`, {
    object: key,
    next: 'add --mode upsert or --mode replace, or choose another place with --into',
  })

/** Joins the index with the listing of the destination. */
async function* joinIndexWithListing({ to, bucket, context, dir, takes, recorded }: ApplyJob) {
  const range = { below: to.below, prefix: to.origin.config.prefix }
  const rows = mergeJoin({ entry: readIndexFile(getIndexPath(dir)), listed: listObjects(bucket, range, context) })
  for await (const row of rows) if (takes(row.key) && (row.entry || recorded(row.key))) yield row
}

/** Yields the entries that must be written. Appends keys that exist only in the bucket to the file `surplus`. */
async function* findEntriesToWrite(work: ApplyJob, surplus: string): AsyncGenerator<ObjectIndexEntry> {
  for await (const { entry, listed } of joinIndexWithListing(work)) {
    if (work.to.mode === 'empty' && listed && listed.size !== entry?.size) throw notEmptyError(work.bucket, work.to.below + listed.key)
    if (entry && !(listed && (await isAlreadyRestored(work, entry, listed)))) yield entry
    else if (!entry && listed) await appendFile(surplus, `${JSON.stringify(listed.key)}\n`)
  }
}

/** Compares size, ETag, headers, metadata and, if the source backs them up, tags. */
async function isAlreadyRestored(
  { to, bucket, context }: ApplyJob,
  entry: ObjectIndexEntry,
  { size, etag }: ListedBucketObject,
): Promise<boolean> {
  if (entry.size !== size || entry.etag !== etag) return false
  const { headers, metadata, tags } = entry
  const { signal } = context
  const key = to.below + entry.key
  const now = await headObject(createReadOptions(to.origin.config, bucket, signal), key)
  return isDeepStrictEqual([headers, metadata, tags], [now?.headers, now?.metadata, to.origin.config.tags ? now?.tags : tags])
}

/** Deletes the keys listed in the file `surplus`. In a versioned bucket this adds delete markers. */
async function deleteSurplus({ to, bucket, context }: ApplyJob, surplus: string): Promise<void> {
  const { signal, onProgress } = context
  const pool = createTaskPool(to.origin.config.concurrency)
  let parts = 0
  try {
    for await (const line of createInterface({ input: createReadStream(surplus) })) {
      const key = to.below + (JSON.parse(line) as string)
      await pool.run(async () => {
        await bucket.call('delete', key, signal, () =>
          bucket.client.send(new DeleteObjectCommand({ Bucket: bucket.name, Key: key }), { abortSignal: signal }),
        )
      })
      parts += 1
      onProgress({ phase: 'delete', parts })
    }
  } finally {
    await pool.end()
  }
}

/** Lists the destination again, and throws VERIFY_FAILED if keys or sizes differ from the index. */
async function requireRestored(work: ApplyJob): Promise<void> {
  for await (const { entry, listed } of joinIndexWithListing(work)) {
    const why = !listed
      ? 'is not there'
      : !entry
        ? work.to.mode === 'replace' && 'is there again'
        : entry.size !== listed.size && `has ${listed.size} bytes instead of ${entry.size}`
    if (!why) continue
    const key = work.to.below + (entry ?? listed)?.key
    throw new HoldfastError(
      'VERIFY_FAILED',
      `${JSON.stringify(key)} ${why} after the restore: another program writes to ${work.bucket.title}`,
      {
        object: key,
        next: 'stop that program, add it to applications in holdfast.yaml, and start the restore again',
      },
    )
  }
}
