/**
 * Backs up a bucket: compares its listing with the base index, stores new and changed objects in packs, and writes an index entry for every
 * object.
 */
import { buffer } from 'node:stream/consumers'
import { Readable } from 'node:stream'
import { createOmissions, VANISHED } from '../../core/omissions.ts'
import { errors } from '../../core/errors.ts'
import { parseSizeBytes } from '../../core/format.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import type { BackupOutput, BackupRequest } from '../job.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../core/progress.ts'
import { mapOrdered } from '../../process/concurrency.ts'
import { createObjectTotals, formatIndexLine, INDEX_PART, mergeJoin, type PackedEntry, readBaseIndex } from './object-index.ts'
import { type BucketClient, type BucketAccess, withBucket, type ListedBucketObject } from './client.ts'
import { getConfiguredCopyBucket } from './copy-bucket.ts'
import { backUpToCopyBucket } from './copy-backup.ts'
import { createCheckpointWriter, createPackWriter, loadResumedPacks, openPart } from './pack-writer.ts'
import { listObjects, warnAboutUnlistedObjects } from './listing.ts'
import { type OpenObject, openObject, type ObjectReadOptions, createReadOptions, getObjectTags } from './read-object.ts'
import { recordingSelection, selectionSettings } from './selection.ts'

/** Objects up to this size are prefetched into memory. */
const MAX_PREFETCH_BYTES = 1024 * 1024

interface BackupCandidate {
  listed: ListedBucketObject
  /** Set if the base recovery point or an earlier attempt already stores the object in its current state. */
  known?: PackedEntry
}

/** The result of fetching one listed key: already stored, opened for reading, or deleted since the listing. */
type FetchResult = { known: PackedEntry } | { object: OpenObject; changed: boolean } | { gone: string }

export async function backUpBucket(
  origin: BucketAccess,
  context: DriverContext,
  request: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  try {
    const copies = getConfiguredCopyBucket(origin)
    if (copies) return await backUpToCopyBucket(origin, copies, context, request, sink)
    return await withBucket(origin, (bucket) => backUpToPacks(origin, bucket, context, request, sink))
  } catch (error) {
    throw context.signal.aborted ? errors.cancelled('the capture was cancelled', { object: origin.config.bucket, cause: error }) : error
  }
}

async function backUpToPacks(
  { config }: BucketAccess,
  bucket: BucketClient,
  context: DriverContext,
  request: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  const time = new Date().toISOString()
  const base = await readBaseIndex<PackedEntry>(request, 'pack')
  const reading = createReadOptions(config, bucket, context.signal)
  const earlier = await loadResumedPacks(request)
  const checkpoints = createCheckpointWriter(sink, { ...request, ...(earlier.packs.length === 0 && { kept: undefined }) })
  const packs = createPackWriter(sink, {
    id: request.id,
    packBytes: parseSizeBytes(config.packSize),
    before: earlier.packs.length,
    keeper: checkpoints,
  })
  const index = openPart(sink, INDEX_PART, 'index')
  const tally = createObjectTotals()
  const used = new Set<string>()
  const omissions = createOmissions()
  /** Number of objects that were overwritten after they were listed and before they were read. */
  let changedCount = 0
  const candidates = matchStoredObjects(
    filterListing(listObjects(bucket, config, context), recordingSelection(config, omissions)),
    base.entries,
    earlier.entries,
  )
  const prefetch = {
    width: config.concurrency,
    weight: ({ listed, known }: BackupCandidate) => (known ? 0 : listed.size),
    most: config.concurrency * MAX_PREFETCH_BYTES,
  }
  try {
    for await (const fetched of mapOrdered(candidates, prefetch, (one) => fetchObject(reading, one))) {
      context.signal.throwIfAborted()
      if ('gone' in fetched) omissions.add(VANISHED, [fetched.gone])
      else {
        if ('changed' in fetched && fetched.changed) changedCount += 1
        const entry = 'known' in fetched ? fetched.known : await packs.add(fetched.object)
        tally.add(entry)
        used.add(entry.pack)
        await index.write(Buffer.from(formatIndexLine(entry)))
      }
      context.onProgress({ phase: 'objects', parts: tally.objects, bytes: tally.bytes })
    }
    await packs.end()
    const own = [await index.end(), ...packs.artifacts, ...earlier.packs.filter(({ part }) => used.has(part))]
    const warnings = [...base.warnings, ...warnAboutUnlistedObjects(bucket), ...warnAboutChangedObjects(changedCount)]
    const consistency = { time, selection: selectionSettings(config) }
    return { ...buildBackupResult(consistency, own, base.packs(used), tally, warnings), omissions: omissions.list() }
  } catch (error) {
    await packs.abandon(error)
    await index.abandon(error)
    throw error
  }
}

function buildBackupResult(
  consistency: BackupOutput['consistency'],
  newArtifacts: Artifact[],
  reusedPacks: Artifact[],
  tally: ReturnType<typeof createObjectTotals>,
  warnings: readonly string[],
): BackupOutput {
  const { objects, bytes } = tally
  return {
    artifacts: [...newArtifacts, ...reusedPacks],
    consistency,
    inventory: { objects: tally.facts() },
    counts: { objects },
    sizeBytes: bytes,
    storedBytes: newArtifacts.reduce((sum, { storedBytes }) => sum + storedBytes, 0),
    fileCount: objects,
    warnings: [...warnings],
  }
}

const warnAboutChangedObjects = (changedCount: number): string[] =>
  changedCount > 0 ? [`${changedCount} objects changed during the backup: each is stored as it was when it was read`] : []

async function* filterListing(
  listing: AsyncIterable<ListedBucketObject>,
  takes: (key: string) => boolean,
): AsyncGenerator<ListedBucketObject> {
  for await (const listed of listing) if (takes(listed.key)) yield listed
}

async function* matchStoredObjects(
  listing: AsyncGenerator<ListedBucketObject>,
  base: AsyncGenerator<PackedEntry>,
  earlier: AsyncGenerator<PackedEntry>,
): AsyncGenerator<BackupCandidate> {
  for await (const { listed, ...packed } of mergeJoin({ listed: listing, base, earlier })) {
    if (!listed) continue
    const known = [packed.base, packed.earlier].find((entry) => entry && isUnchanged(entry, listed))
    yield { listed, ...(known && { known }) }
  }
}

/** Any write to an object or its metadata changes its modification time, so the listing is enough to detect it. */
const isUnchanged = (entry: PackedEntry, { key, size, etag, modified }: ListedBucketObject): boolean =>
  entry.key === key && entry.size === size && entry.etag === etag && entry.modified === modified

async function fetchObject(reading: ObjectReadOptions, { listed, known }: BackupCandidate): Promise<FetchResult> {
  if (known)
    return {
      known: { ...known, tags: reading.tags ? await getObjectTags(reading.bucket, known.key, known.version, reading.signal) : known.tags },
    }
  const object = await openObject(reading, listed.key)
  if (!object) return { gone: listed.key }
  const changed = object.facts.etag !== listed.etag
  if (object.facts.size > MAX_PREFETCH_BYTES) return { object, changed }
  return { object: { ...object, body: toSingleChunk(await buffer(Readable.from(object.body))) }, changed }
}

async function* toSingleChunk(bytes: Buffer): AsyncGenerator<Buffer> {
  if (bytes.length > 0) yield bytes
}

export function getPacksByName({ artifacts }: Manifest): Map<string, Artifact> {
  return new Map(artifacts.filter(({ role }) => role === 'pack').map((artifact) => [artifact.part, artifact]))
}
