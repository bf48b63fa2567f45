/**
 * Backs up a bucket into the repository. The bucket's listing is compared with the index of the base recovery point. New and changed
 * objects are concatenated into pack artifacts, and every object gets an index entry.
 */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { parseSizeBytes } from '../../core/format.ts'
import { createOmissions, type OmissionCollector, VANISHED } from '../../core/omissions.ts'
import type { Artifact } from '../../core/records.ts'
import { mapOrdered } from '../../process/concurrency.ts'
import type { BackupJob, BackupOutput } from '../job.ts'
import { openPartWriter } from '../kit/part-writer.ts'
import { filterItems, type JoinedRow } from '../kit/sorted-index.ts'
import { type BucketClient, withBucket } from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import { listObjects, warnAboutUnlistedObjects } from './listing.ts'
import {
  formatDigestLine,
  type ObjectIndexEntry,
  formatIndexLine,
  isUnchanged,
  joinByKey,
  type ListedObject,
  type PackedEntry,
  readBaseIndex,
} from './object-index.ts'
import { createPackWriter, loadResumedPacks } from './pack-writer.ts'
import { bufferBody, getObjectTags, MAX_BUFFERED_BYTES, openObject } from './read-object.ts'
import { recordingSelection, selectionSettings } from './selection.ts'

type BucketBackupJob = BackupJob<BucketSourceConfig>

/**
 * The records for one object key that a backup compares: the object in the live bucket (`listed`), its index entry in the previous backup
 * (`base`), and its index entry from an interrupted attempt of this backup (`resumed`).
 */
type KeyState = { listed: ListedObject; base: PackedEntry; resumed: PackedEntry }

/** Backs up a bucket into the repository. Objects are concatenated into large artifacts, called packs. */
export function backUpToPacks(job: BucketBackupJob): Promise<BackupOutput> {
  const { config, request } = job
  return withBucket(job, { config }, async (bucket) => {
    const base = await readBaseIndex<PackedEntry>(request, 'pack')
    const resumed = await loadResumedPacks(request)
    const packs = createPackWriter(job, parseSizeBytes(config.packSize), resumed.packs.length)
    const omissions = createOmissions()
    const isSelected = recordingSelection(config, omissions)
    const listed = filterItems(listObjects(bucket), ({ key }) => isSelected(key))
    const rows = filterItems(joinByKey<KeyState>({ listed, base: base.entries, resumed: resumed.entries }), (row) => 'listed' in row)
    const limits = {
      concurrency: config.concurrency,
      weight: (row: JoinedRow<KeyState>) => (findStoredEntry(row) ? 0 : (row.listed?.size ?? 0)),
      maxWeight: config.concurrency * MAX_BUFFERED_BYTES,
    }
    const usedPacks = new Set<string>()
    /** Number of objects that were overwritten after they were listed and before they were read. */
    let changedCount = 0
    async function* packObjects() {
      for await (const { row, stored, object } of mapOrdered(rows, limits, (next) => prefetch(bucket, next))) {
        if (object && object.info.etag !== row.listed?.etag) changedCount += 1
        const entry = object ? await packs.add(object) : stored
        if (entry) usedPacks.add(entry.pack)
        else omissions.add(VANISHED, [row.key])
        yield entry
      }
      await packs.end()
    }
    const output = await storeIndex(job, packObjects(), omissions).catch(async (error: unknown) => {
      await packs.abort(error)
      throw error
    })

    const isUsed = ({ role, part }: Artifact) => role === 'pack' && usedPacks.has(part)
    const newArtifacts = [...output.artifacts, ...packs.artifacts, ...resumed.packs.filter(isUsed)]
    const warnings = [...base.warnings, ...warnAboutUnlistedObjects(bucket)]
    if (changedCount > 0) warnings.push(`${changedCount} objects changed during the backup: the newer version of each was stored`)
    return {
      ...output,
      artifacts: [...newArtifacts, ...base.artifacts.filter(isUsed)],
      storedBytes: newArtifacts.reduce((sum, { storedBytes }) => sum + storedBytes, 0),
      warnings,
    }
  })
}

/**
 * Returns an existing index entry for an unchanged object, so that the object need not be stored again. The entry comes from the base
 * recovery point or from an earlier attempt.
 */
const findStoredEntry = ({ listed, base, resumed }: JoinedRow<KeyState>): PackedEntry | undefined =>
  [base, resumed].find((entry) => entry && listed && isUnchanged(entry, listed))

/**
 * Starts the requests that are needed to back up one object.
 *
 * @returns `stored`, the existing index entry, if the object is unchanged since it was last backed up; `object`, the opened object, if it
 *   must be read; or neither if it was deleted after the bucket was listed.
 */
async function prefetch(bucket: BucketClient, row: JoinedRow<KeyState>) {
  const stored = findStoredEntry(row)
  if (stored && !bucket.config.tags) return { row, stored }
  if (stored) return { row, stored: { ...stored, tags: await getObjectTags(bucket, row.key, stored.version) } }
  const object = await openObject(bucket, row.key)
  if (object && object.info.size <= MAX_BUFFERED_BYTES) object.body = await bufferBody(object.body)
  return { row, object }
}

/**
 * Uploads the index, which lists every object of a bucket backup, and returns the backup's result.
 *
 * @param entries - The index entries. Iterating over them also backs up the objects. An undefined entry stands for an object that was
 *   deleted during the backup, and is skipped.
 */
export async function storeIndex(
  job: BucketBackupJob,
  entries: AsyncIterable<ObjectIndexEntry | undefined>,
  omissions: OmissionCollector,
): Promise<BackupOutput> {
  const time = new Date().toISOString()
  const index = openPartWriter((stream) => job.sink.storeStream({ part: 'index', role: 'index', required: true, stream }))
  const contents = new Blake3Hasher()
  let objects = 0
  let bytes = 0
  try {
    for await (const entry of entries) {
      job.signal.throwIfAborted()
      if (!entry) continue
      objects += 1
      bytes += entry.size
      contents.update(formatDigestLine(entry))
      await index.write(formatIndexLine(entry))
      job.onProgress({ phase: 'objects', parts: objects, bytes })
    }
    return {
      artifacts: [await index.end()],
      consistency: { time, selection: selectionSettings(job.config) },
      inventory: { objects: { count: objects, bytes, contents: contents.digest('hex') } },
      counts: { objects },
      sizeBytes: bytes,
      fileCount: objects,
      warnings: [],
      omissions: omissions.list(),
    }
  } catch (error) {
    await index.abort(error)
    throw error
  }
}
