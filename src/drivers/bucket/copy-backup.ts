/**
 * Backs up into a `copyTo` bucket: copies changed objects, adds delete markers for deleted ones, and records a version for every key in the
 * index.
 */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { DeleteObjectCommand } from '@aws-sdk/client-s3'
import { isDeepStrictEqual } from 'node:util'
import { createOmissions, type OmissionCollector, VANISHED } from '../../core/omissions.ts'
import { parseSizeBytes } from '../../core/format.ts'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { BackupOutput, BackupRequest } from '../job.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../core/progress.ts'
import { mapOrdered } from '../../process/concurrency.ts'
import {
  type BucketObjectInfo,
  createObjectTotals,
  formatIndexLine,
  INDEX_PART,
  type JoinedRow,
  mergeJoin,
  readBaseIndex,
  type VersionedEntry,
} from './object-index.ts'
import { type BucketClient, type BucketAccess, isSameStore, withBucket, type ListedBucketObject } from './client.ts'
import { type CopyBucket, describeCopyBucket } from './copy-bucket.ts'
import { copyObject, putObject, type WrittenObject } from './write-object.ts'
import { type ListedVersion, listObjects, listVersions, warnAboutUnlistedObjects } from './listing.ts'
import { openPart } from './pack-writer.ts'
import {
  readCheckedBody,
  headObject,
  openObject,
  ignoreMissingObject,
  type ObjectReadOptions,
  createReadOptions,
  getObjectTags,
} from './read-object.ts'
import { recordingSelection, createKeyFilter, selectionSettings } from './selection.ts'

/** The state of one key in the source (`listed`), the base index (`known`) and the `copyTo` bucket (`copy`). */
type KeyState = JoinedRow<{ listed: ListedBucketObject; known: VersionedEntry; copy: ListedVersion }>

interface CopyJob {
  origin: BucketAccess
  copies: CopyBucket
  from: BucketClient
  there: BucketClient
  reading: ObjectReadOptions
  context: DriverContext
  omissions: OmissionCollector
  count: { copied: number; bytes: number; marked: number; surplus: number }
}

export async function backUpToCopyBucket(
  origin: BucketAccess,
  copies: CopyBucket,
  context: DriverContext,
  request: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  return withBucket(origin, (from) =>
    withBucket(copies.origin, (there) => {
      const reading = createReadOptions(origin.config, from, context.signal)
      const count = { copied: 0, bytes: 0, marked: 0, surplus: 0 }
      return runCopyJob({ origin, copies, from, there, reading, context, count, omissions: createOmissions() }, request, sink)
    }),
  )
}

async function runCopyJob(work: CopyJob, request: BackupRequest, sink: ArtifactSink): Promise<BackupOutput> {
  const { origin, copies, from, there, context, count } = work
  const { config } = origin
  const time = new Date().toISOString()
  const base = await readBaseIndex<VersionedEntry>(request, 'at')
  const takes = recordingSelection(config, work.omissions)
  const isSelected = createKeyFilter(config)
  const rows = mergeJoin({
    listed: listObjects(from, config, context),
    known: base.entries,
    copy: filterCurrentVersions(listVersions(there, { below: copies.below, prefix: config.prefix }, context)),
  })
  async function* selected(): AsyncGenerator<KeyState> {
    for await (const row of rows) if (row.listed ? takes(row.key) : isSelected(row.key)) yield row
  }
  const index = openPart(sink, INDEX_PART, 'index')
  const tally = createObjectTotals()
  const partBytes = parseSizeBytes(config.partSize)
  const prefetch = {
    width: config.concurrency,
    weight: ({ listed }: KeyState) => Math.min(listed?.size ?? 0, partBytes),
    most: 4 * partBytes,
  }
  try {
    for await (const entry of mapOrdered(selected(), prefetch, (row) => syncObject(work, row))) {
      context.signal.throwIfAborted()
      if (entry) {
        tally.add(entry)
        await index.write(Buffer.from(formatIndexLine(entry)))
      }
      context.onProgress({ phase: 'objects', parts: tally.objects, bytes: tally.bytes })
    }
    const artifact = await index.end()
    return {
      artifacts: [artifact],
      consistency: { time, selection: selectionSettings(config) },
      inventory: { objects: tally.facts(), copies: describeCopyBucket(copies) },
      counts: { objects: tally.objects },
      sizeBytes: tally.bytes,
      storedBytes: artifact.storedBytes + count.bytes,
      fileCount: tally.objects,
      warnings: [...base.warnings, ...collectWarnings(work)],
      omissions: work.omissions.list(),
    }
  } catch (error) {
    await index.abandon(error)
    throw error
  }
}

function collectWarnings({ count, from, there }: CopyJob): string[] {
  return [
    ...warnAboutUnlistedObjects(from),
    ...(count.surplus > 0 ? [`${there.title} has ${count.surplus} objects that do not come from this source: they were not touched`] : []),
  ]
}

/** Yields the current version of each key, skipping keys whose current version is a delete marker. */
async function* filterCurrentVersions(versions: AsyncIterable<ListedVersion>): AsyncGenerator<ListedVersion> {
  for await (const version of versions) if (version.latest && !version.deleted) yield version
}

async function syncObject(work: CopyJob, { key, listed, known, copy }: KeyState): Promise<VersionedEntry | undefined> {
  const { reading, count } = work
  if (!listed) {
    if (copy && known) await addDeleteMarker(work, key)
    else if (copy) count.surplus += 1
    return undefined
  }
  if (known && copy && isUnchanged(known, listed) && copy.version === known.at.version) {
    const tags = reading.tags ? await getObjectTags(reading.bucket, key, known.version, reading.signal) : known.tags
    if (isDeepStrictEqual(tags, known.tags)) return known
  }
  const facts = await headObject(reading, key)
  if (facts && copy && (await isAlreadyCopied(work, facts, copy))) return { ...facts, at: { version: copy.version, etag: copy.etag } }
  const copied = facts && (await copyToBucket(work, facts))
  if (!copied) work.omissions.add(VANISHED, [key])
  return copied
}

const isUnchanged = (entry: BucketObjectInfo, { size, etag, modified }: ListedBucketObject): boolean =>
  entry.size === size && entry.etag === etag && entry.modified === modified

/**
 * True if `copy` already equals the source object. It may come from an interrupted attempt, or from a recovery point whose index is
 * unreadable.
 */
async function isAlreadyCopied({ reading, copies, there }: CopyJob, facts: BucketObjectInfo, copy: ListedVersion): Promise<boolean> {
  if (copy.size !== facts.size || copy.etag !== facts.etag) return false
  const copyInfo = await headObject({ ...reading, bucket: there }, copies.below + facts.key, copy.version)
  const attributesOf = (one: BucketObjectInfo | undefined) => [one?.headers, one?.metadata, one?.tags]
  return isDeepStrictEqual(attributesOf(copyInfo), attributesOf(facts))
}

async function addDeleteMarker({ there, copies, count, context: { signal } }: CopyJob, key: string): Promise<void> {
  const Key = copies.below + key
  await there.call('delete', Key, signal, () =>
    there.client.send(new DeleteObjectCommand({ Bucket: there.name, Key }), { abortSignal: signal }),
  )
  count.marked += 1
}

async function copyToBucket(work: CopyJob, facts: BucketObjectInfo): Promise<VersionedEntry | undefined> {
  const { origin, copies, there, count } = work
  const copied = isSameStore(origin, copies.origin) ? await copyServerSide(work, facts) : await copyThroughWorker(work, facts.key)
  if (!copied) return undefined
  const { written, facts: now, blake3 } = copied
  if (written.version === undefined)
    throw errors.sourceUnfit(`${there.title} gave no version to ${JSON.stringify(now.key)}`, {
      object: now.key,
      next: 'switch on versioning for this bucket',
    })
  count.copied += 1
  count.bytes += now.size
  return { ...now, at: { version: written.version, etag: written.etag }, ...(blake3 !== undefined && { blake3 }) }
}

interface CopyResult {
  written: WrittenObject
  facts: BucketObjectInfo
  blake3?: string
}

async function copyServerSide(work: CopyJob, facts: BucketObjectInfo, attemptsLeft = 3): Promise<CopyResult | undefined> {
  const { origin, copies, from, there, reading } = work
  const { signal } = work.context
  const partBytes = parseSizeBytes(origin.config.copyPartSize)
  const copying = { from, to: there, partBytes, tags: reading.tags, signal, onBytes: () => {} }
  const original = { key: facts.key, version: facts.version, etag: facts.etag }
  try {
    const written = await ignoreMissingObject(copyObject(copying, original, copies.below + facts.key, facts))
    return written && { written, facts }
  } catch (error) {
    // The object was overwritten in the meantime, and the source bucket has no versioning.
    if (attemptsLeft <= 1 || !isPreconditionFailure(error)) throw error
    const now = await headObject(reading, facts.key)
    return now && copyServerSide(work, now, attemptsLeft - 1)
  }
}

const isPreconditionFailure = (error: unknown) =>
  error instanceof HoldfastError && (error.cause as Error | undefined)?.name === 'PreconditionFailed'

/** Copies the current version of an object through this worker. Returns undefined if the object was deleted. */
async function copyThroughWorker(
  { origin: { config }, copies, there, reading, context: { signal } }: CopyJob,
  key: string,
): Promise<CopyResult | undefined> {
  const object = await openObject(reading, key)
  if (!object) return undefined
  const hasher = new Blake3Hasher()
  const body = hashChunks(readCheckedBody(object), hasher)
  const writing = { bucket: there, partBytes: parseSizeBytes(config.partSize), signal }
  const written = await putObject(writing, copies.below + key, object.facts, body)
  return { written, facts: object.facts, blake3: hasher.digest('hex') }
}

async function* hashChunks(body: AsyncIterable<Buffer>, hasher: Blake3Hasher): AsyncGenerator<Buffer> {
  for await (const chunk of body) {
    hasher.update(chunk)
    yield chunk
  }
}
