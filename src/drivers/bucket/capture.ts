/**
 * Backs up a bucket: compares its listing with the base index, stores new and changed objects in packs, and writes an index entry for every
 * object.
 */
import { buffer } from 'node:stream/consumers'
import { Readable } from 'node:stream'
import { createOmissions, VANISHED } from '../../core/omissions.ts'
import { HoldfastError } from '../../core/errors.ts'
import { bytesOf } from '../../core/duration.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import type { ArtifactSink, Captured, CaptureRequest, DriverContext } from '../driver.ts'
import { inOrder } from '../common/in-order.ts'
import { baseEntries } from './base.ts'
import { type Bucket, type Origin, withBucket } from './client.ts'
import { copiesTo } from './copies.ts'
import { captureCopies } from './copy-capture.ts'
import { createKeeper, earlierTry } from './earlier.ts'
import { lineOf, type Packed } from './entries.ts'
import { INDEX } from './indexed.ts'
import { list, type Listed } from './listing.ts'
import { createPacks } from './packs.ts'
import { openPart } from './part-writer.ts'
import { type OpenObject, openObject, type Reading, readingOf, tagsOf } from './read-object.ts'
import { forgottenWarning } from './seaweedfs.ts'
import { recordingSelection, selectionSettings } from './selection.ts'
import { sideBySide } from './side-by-side.ts'
import { createTally } from './tally.ts'

/** Objects up to this size are prefetched into memory. */
const SMALL = 1024 * 1024

interface Found {
  listed: Listed
  /** Set if the base recovery point or an earlier attempt already stores the object in its current state. */
  known?: Packed
}

/** The result of fetching one listed key: already stored, opened for reading, or deleted since the listing. */
type Taken = { known: Packed } | { object: OpenObject; changed: boolean } | { gone: string }

export async function capture(origin: Origin, context: DriverContext, request: CaptureRequest, sink: ArtifactSink): Promise<Captured> {
  try {
    const copies = copiesTo(origin)
    if (copies) return await captureCopies(origin, copies, context, request, sink)
    return await withBucket(origin, (bucket) => captureFrom(origin, bucket, context, request, sink))
  } catch (error) {
    throw context.signal.aborted
      ? new HoldfastError('CANCELLED', 'the capture was cancelled', { object: origin.config.bucket, cause: error })
      : error
  }
}

async function captureFrom(
  { config }: Origin,
  bucket: Bucket,
  context: DriverContext,
  request: CaptureRequest,
  sink: ArtifactSink,
): Promise<Captured> {
  const time = new Date().toISOString()
  const base = await baseEntries<Packed>(request, 'pack')
  const reading = readingOf(config, bucket, context.signal)
  const earlier = await earlierTry(request)
  const keeper = createKeeper(sink, { ...request, ...(earlier.packs.length === 0 && { kept: undefined }) })
  const packs = createPacks(sink, { id: request.id, packBytes: bytesOf(config.packSize), before: earlier.packs.length, keeper })
  const index = openPart(sink, INDEX, 'index')
  const tally = createTally()
  const used = new Set<string>()
  const omissions = createOmissions()
  /** Number of objects that were overwritten after they were listed and before they were read. */
  let moved = 0
  const found = beside(selected(list(bucket, config, context), recordingSelection(config, omissions)), base.entries, earlier.entries)
  const ahead = {
    width: config.concurrency,
    weight: ({ listed, known }: Found) => (known ? 0 : listed.size),
    most: config.concurrency * SMALL,
  }
  try {
    for await (const taken of inOrder(found, ahead, (one) => take(reading, one))) {
      context.signal.throwIfAborted()
      if ('gone' in taken) omissions.add(VANISHED, [taken.gone])
      else {
        if ('changed' in taken && taken.changed) moved += 1
        const entry = 'known' in taken ? taken.known : await packs.add(taken.object)
        tally.add(entry)
        used.add(entry.pack)
        await index.write(Buffer.from(lineOf(entry)))
      }
      context.onProgress({ phase: 'objects', parts: tally.objects, bytes: tally.bytes })
    }
    await packs.end()
    const own = [await index.end(), ...packs.artifacts, ...earlier.packs.filter(({ part }) => used.has(part))]
    const warnings = [...base.warnings, ...forgottenWarning(bucket), ...movedWarning(moved)]
    const consistency = { time, selection: selectionSettings(config) }
    return { ...captured(consistency, own, base.packs(used), tally, warnings), omissions: omissions.list() }
  } catch (error) {
    await packs.abandon(error)
    await index.abandon(error)
    throw error
  }
}

function captured(
  consistency: Captured['consistency'],
  own: Artifact[],
  taken: Artifact[],
  tally: ReturnType<typeof createTally>,
  warnings: readonly string[],
): Captured {
  const { objects, bytes } = tally
  return {
    artifacts: [...own, ...taken],
    consistency,
    inventory: { objects: tally.facts() },
    counts: { objects },
    sizeBytes: bytes,
    storedBytes: own.reduce((sum, { storedBytes }) => sum + storedBytes, 0),
    fileCount: objects,
    warnings: [...warnings],
  }
}

const movedWarning = (moved: number): string[] =>
  moved > 0 ? [`${moved} objects changed during the backup: each is stored as it was when it was read`] : []

async function* selected(listing: AsyncIterable<Listed>, takes: (key: string) => boolean): AsyncGenerator<Listed> {
  for await (const listed of listing) if (takes(listed.key)) yield listed
}

async function* beside(
  listing: AsyncGenerator<Listed>,
  base: AsyncGenerator<Packed>,
  earlier: AsyncGenerator<Packed>,
): AsyncGenerator<Found> {
  for await (const { listed, ...packed } of sideBySide({ listed: listing, base, earlier })) {
    if (!listed) continue
    const known = [packed.base, packed.earlier].find((entry) => entry && isSame(entry, listed))
    yield { listed, ...(known && { known }) }
  }
}

/** Any write to an object or its metadata changes its modification time, so the listing is enough to detect it. */
const isSame = (entry: Packed, { key, size, etag, modified }: Listed): boolean =>
  entry.key === key && entry.size === size && entry.etag === etag && entry.modified === modified

async function take(reading: Reading, { listed, known }: Found): Promise<Taken> {
  if (known)
    return { known: { ...known, tags: reading.tags ? await tagsOf(reading.bucket, known.key, known.version, reading.signal) : known.tags } }
  const object = await openObject(reading, listed.key)
  if (!object) return { gone: listed.key }
  const changed = object.facts.etag !== listed.etag
  if (object.facts.size > SMALL) return { object, changed }
  return { object: { ...object, body: once(await buffer(Readable.from(object.body))) }, changed }
}

async function* once(bytes: Buffer): AsyncGenerator<Buffer> {
  if (bytes.length > 0) yield bytes
}

export function packsOf({ artifacts }: Manifest): Map<string, Artifact> {
  return new Map(artifacts.filter(({ role }) => role === 'pack').map((artifact) => [artifact.part, artifact]))
}
