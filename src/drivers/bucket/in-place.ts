/**
 * Restores a bucket in place, or previews the changes. The restore checks the selected objects first, then writes the changed objects, and
 * finally deletes surplus keys.
 */
import { createReadStream } from 'node:fs'
import { appendFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { isDeepStrictEqual } from 'node:util'
import { DeleteObjectCommand } from '@aws-sdk/client-s3'
import { parseSizeBytes } from '../../core/format.ts'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { requireConfirmed } from '../kit/confirm.ts'
import type { LiveTarget } from '../driver.ts'
import { createMarkedDir, removeMarkedDir } from '../kit/scratch-dir.ts'
import type { InPlaceCommitResult, RestoreDiff } from '../driver.ts'
import type { InPlaceCommitContext, InPlaceRestore, PointReadContext } from '../legacy.ts'
import type { DriverRestoreOptions } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  type BucketAccess,
  type BucketClient,
  getBucketFingerprint,
  getVersioningStatus,
  isMissingBucket,
  withBucket,
  type ListedBucketObject,
} from './client.ts'
import type { ObjectSource } from './object-source.ts'
import { type BucketObjectInfo, mergeJoin, type ObjectIndexEntry, parseIndex, readIndex, readIndexFile } from './object-index.ts'
import {
  type BucketDestination,
  getConfirmationTarget,
  requireUnprotectedDestination,
  requireValidKeyLength,
  resolveDestination,
} from './destination.ts'
import { listObjects } from './listing.ts'
import { createTaskPool } from './task-pool.ts'
import { headObject, createReadOptions } from './read-object.ts'
import { getIndexPath, openObjectSource } from './restore.ts'
import { createKeyFilter, createRequestedKeys, createRestoreFilter, type KeyFilter, recordedSelection } from './selection.ts'

export function createInPlaceRestore(origin: BucketAccess): InPlaceRestore {
  const fingerprint = (choice: DriverRestoreOptions = {}) => {
    const { origin: target, below } = getConfirmationTarget(origin, choice)
    return withBucket(target, (bucket) => getBucketFingerprint(target, bucket, below))
  }
  const describeConfirmation = async (choice: DriverRestoreOptions): Promise<LiveTarget> => {
    const { origin: target, below } = getConfirmationTarget(origin, choice)
    return {
      fingerprint: await fingerprint(choice),
      name: `the live bucket ${target.config.bucket}${below && ` below ${below}`}`,
      meaning: 'this is the bucket to replace',
    }
  }
  return {
    fingerprint,
    async check(manifest, confirm, choice = {}, looking) {
      const context = looking?.context ?? { signal: new AbortController().signal, onProgress: () => {} }
      await requireUnprotectedDestination(origin, choice, context)
      requireConfirmed(manifest, confirm, await describeConfirmation(choice))
      await requireEmpty(origin, choice, context)
    },
    async stage(context, manifest, source, place) {
      if (!place) throw missingWorkDirError(origin)
      try {
        await checkBeforeWriting(origin, openObjectSource(origin, { manifest, source, context }), place)
      } catch (error) {
        throw context.signal.aborted
          ? errors.cancelled('reading the recovery point was cancelled', { object: `${manifest.source}/${manifest.id}`, cause: error })
          : error
      } finally {
        await removeMarkedDir(place.dir)
      }
      return { database: place.choice.into ?? origin.config.bucket, bytes: manifest.sizeBytes }
    },
    async commit(manifest, confirm, _oid, filling?: InPlaceCommitContext) {
      if (!filling) throw missingWorkDirError(origin)
      const { context, dir, choice, source } = filling
      requireConfirmed(manifest, confirm, await describeConfirmation(choice))
      try {
        await createMarkedDir(dir)
        return await applyRestore(
          origin,
          openObjectSource(origin, { manifest, source, context }),
          context,
          dir,
          choice,
          recordedSelection(manifest),
        )
      } catch (error) {
        throw context.signal.aborted
          ? errors.cancelled(`the restore into ${origin.config.bucket} was cancelled`, {
              object: origin.config.bucket,
              cause: error,
              next: 'start it again: it continues with the objects that still differ',
            })
          : error
      } finally {
        await removeMarkedDir(dir)
      }
    },
    rollback: async (_manifest, place) => place && removeMarkedDir(place.dir),
  }
}

/**
 * Checks that all selected objects can be restored. A bucket cannot be staged and renamed, so corruption must be detected before the first
 * write.
 */
async function checkBeforeWriting(
  origin: BucketAccess,
  contents: ObjectSource,
  { dir, choice }: { dir: string; choice: DriverRestoreOptions },
): Promise<void> {
  await createMarkedDir(dir)
  await contents.fetchIndex(getIndexPath(dir))
  const [picks, to] = [createRequestedKeys(choice.parts), resolveDestination(origin, choice)]
  async function* chosen() {
    for await (const entry of readIndexFile(getIndexPath(dir))) {
      if (!picks.takes(entry.key)) continue
      requireValidKeyLength(to, entry)
      yield entry
    }
    picks.requireAll()
  }
  await contents.check(join(dir, 'lists'), chosen())
}

const missingWorkDirError = ({ wiring }: BucketAccess) =>
  errors.unexpected('a restore into a bucket needs a folder for its lists', { object: wiring.source })

const MAX_LISTED_CHANGES = 20

/** Reports what a restore would change, by comparing the index with the current listing. Does not read any object. */
export async function diffBucket(
  origin: BucketAccess,
  manifest: Manifest,
  choice: DriverRestoreOptions,
  { context, source }: PointReadContext,
): Promise<RestoreDiff> {
  const { config } = origin
  const { mode } = resolveDestination(origin, choice)
  // Matches are tracked separately, because a requested key must exist in the recovery point. A match in the live bucket does not count.
  const [selected, ofPoint, ofBucket] = [createKeyFilter(config), createRequestedKeys(choice.parts), createRequestedKeys(choice.parts)]
  const recorded = recordedSelection(manifest)
  const target = `the live bucket ${config.bucket} (only keys, sizes and ETags were compared, not metadata and tags)`
  const difference: RestoreDiff = { target, added: 0, changed: 0, removed: 0, same: 0, changes: [] }
  return withBucket(origin, async (bucket) => {
    const index = parseIndex<BucketObjectInfo>(await readIndex({ manifest, source, context }))
    const rows = mergeJoin({ entry: index, listed: listLiveObjects(bucket, config.prefix, context) })
    for await (const { key, entry, listed } of rows) {
      if (!selected(key) || !recorded(key) || !(entry ? ofPoint : ofBucket).takes(key)) continue
      const { change, why } = classifyChange(entry, listed)
      if (change === 'removed' && mode !== 'replace') continue
      difference[change] += 1
      if (change !== 'same' && difference.changes.length < MAX_LISTED_CHANGES)
        difference.changes.push({ change, name: formatKey(key), ...(why !== undefined && { why }) })
    }
    ofPoint.requireAll()
    return difference
  })
}

/**
 * Lists the live bucket. A missing bucket is reported as SOURCE_UNFIT, because NOT_FOUND would suggest that the recovery point is missing
 * and cause a fallback to another repository.
 */
async function* listLiveObjects(
  bucket: BucketClient,
  prefix: string,
  context: PointReadContext['context'],
): AsyncGenerator<ListedBucketObject> {
  try {
    yield* listObjects(bucket, { prefix }, context)
  } catch (error) {
    if (!(error instanceof HoldfastError) || !isMissingBucket(error)) throw error
    throw errors.sourceUnfit(error.message, { object: error.object, cause: error, next: error.next })
  }
}

type ObjectChange = { change: 'added' | 'changed' | 'removed' | 'same'; why?: string }

function classifyChange(entry: BucketObjectInfo | undefined, listed: ListedBucketObject | undefined): ObjectChange {
  if (!entry) return { change: 'removed' }
  if (!listed) return { change: 'added' }
  if (entry.size !== listed.size) return { change: 'changed', why: `${listed.size} bytes instead of ${entry.size}` }
  return entry.etag === listed.etag ? { change: 'same' } : { change: 'changed', why: 'another ETag' }
}

/** Quotes a key that contains control characters, which a terminal would interpret. */
const formatKey = (key: string): string => (/\p{Cc}/u.test(key) ? JSON.stringify(key) : key)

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
async function applyRestore(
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
async function requireEmpty(origin: BucketAccess, choice: DriverRestoreOptions, context: DriverContext): Promise<void> {
  const { below, mode, origin: destination } = resolveDestination(origin, choice)
  if (mode !== 'empty') return
  const takes = createRestoreFilter(origin.config, choice.parts)
  await withBucket(destination, async (bucket) => {
    for await (const { key } of listObjects(bucket, { below, prefix: destination.config.prefix }, context))
      if (takes(key)) throw notEmptyError(bucket, below + key)
  })
}

const notEmptyError = ({ title }: BucketClient, key: string) =>
  errors.sourceUnfit(`Cannot restore into ${title}: it is not empty, it has ${JSON.stringify(key)}`, {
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
    throw errors.verifyFailed(`${JSON.stringify(key)} ${why} after the restore: another program writes to ${work.bucket.title}`, {
      object: key,
      next: 'stop that program, add it to applications in holdfast.yaml, and start the restore again',
    })
  }
}
