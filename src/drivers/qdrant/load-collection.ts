/**
 * Loads a collection from its snapshots, which need a compatible server version, or from its export, which any version
 * accepts.
 */
import { blake3 } from '@napi-rs/blake-hash'
import type { Schemas } from '@qdrant/js-client-rest'
import { errors } from '../../core/errors.ts'
import type { Artifact, VerificationCheck } from '../../core/records/schemas.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import { equalCheck } from '../../driver-kit/checks.ts'
import { readPart } from '../../driver-kit/manifest.ts'
import { parseLines } from '../../driver-kit/sorted-index.ts'
import type { QdrantServer } from './client.ts'
import { type CollectionCopy, createCopy, openCopyReader, setCopyLimits } from './collection-copy.ts'
import { SLOW } from './collections.ts'
import type { QdrantSourceConfig } from './config.ts'
import { exportInventoryKey, findArtifacts, partName, type RecordedCollection, requireArtifact } from './manifest.ts'
import {
  createContentDigest,
  formatContent,
  listMismatches,
  MAX_MISMATCHES,
  parseJson,
  type QdrantPoint,
  toUpsertPoint,
} from './sample-points.ts'
import { applyReadFanOut, getDenseVectors, getLimits } from './settings.ts'
import { formatShardKey, getShardLayout, mapNodesByPeer, moveShardsToKnownNodes, waitUntilReady } from './shards.ts'
import { type SnapshotUpload, uploadSnapshot } from './snapshot-transfer.ts'

export type QdrantRestoreJob = RestoreJob<QdrantSourceConfig>

export const isExportRestore = ({ options }: Pick<QdrantRestoreJob, 'options'>): boolean => options.mode === 'upsert'

/** Returns a tag that is unique to this restore, for use in the names of temporary collections and files. */
export const getRunTag = ({ manifest, dir }: QdrantRestoreJob): string =>
  `${manifest.id}_${blake3(dir).toString('hex').slice(0, 12)}`

/**
 * Returns the file name for the snapshots that this restore uploads to Qdrant. The name is the same in every attempt,
 * so that cleanup can find the files. Qdrant does not delete the snapshot of a collection by itself.
 */
export const uploadFileName = (job: QdrantRestoreJob): string => `holdfast-${getRunTag(job)}.snapshot`

export async function readRecordedCollection(
  job: Omit<QdrantRestoreJob, 'dir'>,
  collection: string,
): Promise<RecordedCollection> {
  return parseJson(await readPart(job.manifest, job.artifacts, partName(collection, 'config'))) as RecordedCollection
}

export interface LoadHooks {
  /** Called before each change to the server. Throw to stop a stale attempt. */
  requireCurrent?(): Promise<void>
  /** Deletes the collection that is in the way. Called as late as possible. */
  makeRoom?(): Promise<void>
  /** Called if Holdfast has created the collection, before any point is written. */
  onCreated?(): Promise<void>
}

/**
 * Returns the snapshot of a whole collection, which a standalone server takes. A cluster takes a snapshot of each shard
 * instead.
 */
export const findCollectionSnapshot = (
  { manifest }: Pick<QdrantRestoreJob, 'manifest'>,
  collection: string,
): Artifact | undefined => findArtifacts(manifest, collection, 'snapshot').find(({ shard }) => shard === undefined)

/** Creates a copy from its snapshots, and applies the recorded settings. */
export async function loadFromSnapshots(
  job: QdrantRestoreJob,
  copy: CollectionCopy,
  hooks: LoadHooks = {},
): Promise<void> {
  const { nodes, collection, name } = copy
  const whole = findCollectionSnapshot(job, collection)
  const prepare = async () => {
    await hooks.requireCurrent?.()
    await hooks.makeRoom?.()
  }
  if (whole) {
    await upload(job, nodes[0], whole, collection, { collection: name, beforeEnd: prepare })
    // The snapshot has the source's settings. If its optimizer is paused, deferred points would never become ready.
    await setCopyLimits(copy, { ...getLimits(copy.recorded.config), isDeferring: false })
  } else {
    await prepare()
    await createCopy(copy, { keepsShardIds: true, onCreated: hooks.onCreated })
    await loadShards(job, copy, hooks)
  }
  for (const loaded of copy.names) await waitUntilReady(nodes, loaded)
  await applySettings(copy)
}

/** Uploads the snapshot of each shard to every replica of the corresponding new shard. */
async function loadShards(job: QdrantRestoreJob, copy: CollectionCopy, { requireCurrent }: LoadHooks): Promise<void> {
  const { nodes, collection, name, isSplit } = copy
  const artifacts = new Map(
    findArtifacts(job.manifest, collection, 'snapshot').map((artifact) => [artifact['shard'], artifact]),
  )
  await moveShardsToKnownNodes(nodes, name)
  const peers = await mapNodesByPeer(nodes, name)
  const layout = await getShardLayout(nodes[0], name)
  for (const group of copy.groups) {
    const targets = isSplit
      ? (await getShardLayout(nodes[0], group.collection)).shards
      : layout.shards.filter(({ key }) => formatShardKey(key) === formatShardKey(group.key))
    for (const [index, { id }] of group.shards.entries()) {
      const artifact = artifacts.get(id)
      if (!artifact)
        throw errors.integrity(`${job.manifest.id} has no snapshot of shard ${id} of ${collection}`, {
          object: collection,
        })
      const target = targets[index]
      const servers = Object.keys(target?.replicas ?? {}).map((peer) => peers.get(peer))
      if (!target || servers.includes(undefined))
        throw errors.sourceUnreachable(
          `Cannot restore shard ${id} of ${collection}: no known node has its shard of ${group.collection}`,
          {
            object: group.collection,
            next: 'check the shard placement and the log of the Qdrant server',
          },
        )
      for (const server of servers as QdrantServer[])
        await upload(job, server, artifact, collection, {
          collection: group.collection,
          shard: target.id,
          beforeEnd: requireCurrent,
        })
    }
  }
}

async function upload(
  job: QdrantRestoreJob,
  server: QdrantServer,
  artifact: Artifact,
  collection: string,
  target: Pick<SnapshotUpload, 'collection' | 'shard' | 'beforeEnd'>,
): Promise<void> {
  const { key, plainBytes: bytes } = artifact
  if (bytes === undefined) throw errors.integrity(`the manifest has no size for ${key}`, { object: key })
  job.onProgress({ phase: `restore ${collection}`, totalBytes: bytes })
  job.signal.throwIfAborted()
  const file = { file: uploadFileName(job), bytes, sha256: artifact['sha256'] as string | undefined }
  await uploadSnapshot(server, { ...target, ...file, stream: await job.artifacts.read(artifact) })
}

/** Applies the recorded settings that a copy lacks after its load. */
export async function applySettings(copy: CollectionCopy): Promise<void> {
  for (const name of copy.names) await applyReadFanOut(copy.nodes[0], name, copy.recorded.config)
  await setCopyLimits(copy)
}

/**
 * Creates a copy from the export, and applies the recorded settings. Each batch is read back and compared, because a
 * digest cannot cover vectors that Qdrant rounds on every write.
 *
 * @returns The result of that comparison.
 */
export async function loadFromExport(
  job: QdrantRestoreJob,
  copy: CollectionCopy,
  hooks: LoadHooks = {},
): Promise<VerificationCheck> {
  await hooks.requireCurrent?.()
  await createCopy(copy, { keepsShardIds: false, onCreated: hooks.onCreated })
  const reader = await openCopyReader(copy)
  const tolerances = getWriteTolerances(copy.recorded)
  const digest = createContentDigest()
  const mismatches: string[] = []
  for await (const batch of upsertExport(job, copy, hooks)) {
    for (const point of batch) digest.add(point)
    if (mismatches.length < MAX_MISMATCHES)
      mismatches.push(...listMismatches(batch, await reader.get(batch, BATCH_POINTS), tolerances))
  }
  await applySettings(copy)
  const expected = formatContent(job.manifest.inventory?.[exportInventoryKey(copy.collection)] ?? {})
  const actual = [formatContent(digest.content()), ...mismatches.slice(0, MAX_MISMATCHES)].join('; ')
  return { ...equalCheck('loaded-points', `points of ${copy.collection}`, expected, actual), object: copy.collection }
}

/**
 * The change of a vector component that a write may cause, by data type. Qdrant normalizes Cosine vectors again and
 * rounds the result. It quantizes `turbo4` vectors again, so only their length is compared.
 */
const WRITE_TOLERANCES: Record<string, number> = { float32: 1e-5, float16: 2e-3, turbo4: Number.POSITIVE_INFINITY }

function getWriteTolerances({ config }: RecordedCollection): Record<string, number | undefined> {
  const vectors = Object.entries(getDenseVectors(config.params))
  return Object.fromEntries(
    vectors.map(([name, { datatype }]) => [name, WRITE_TOLERANCES[String(datatype ?? 'float32')]]),
  )
}

/** Maximum size of an upsert batch. Qdrant accepts 32 MB per request by default. */
const BATCH_BYTES = 8 * 1024 * 1024
const BATCH_POINTS = 1000

/**
 * Upserts the exported points into an existing copy whose limits are lifted, and yields each batch after it was
 * written.
 */
export async function* upsertExport(
  job: QdrantRestoreJob,
  copy: CollectionCopy,
  hooks: LoadHooks,
): AsyncGenerator<QdrantPoint[]> {
  const collections = new Map(copy.groups.map(({ key, collection }) => [formatShardKey(key), collection]))
  let written = 0
  for await (const batch of readBatches(job, copy.collection)) {
    const key = batch[0]?.shard_key
    const collection_name = collections.get(formatShardKey(key)) ?? copy.name
    const points = batch.map(({ shard_key: _, ...point }) => toUpsertPoint(point)) as Schemas['PointStruct'][]
    const body = {
      collection_name,
      wait: true,
      points,
      shard_key: (copy.isSplit ? undefined : key) as string | undefined,
    }
    await hooks.requireCurrent?.()
    await copy.nodes[0].request(`points into ${collection_name}`, 'upsertPoints', body, SLOW)
    written += batch.length
    job.onProgress({ phase: `restore ${copy.collection}`, parts: written })
    yield batch
  }
}

/**
 * Reads an export in batches. All points of a batch have the same shard key, because Qdrant takes one key per request.
 */
async function* readBatches(job: QdrantRestoreJob, collection: string): AsyncGenerator<QdrantPoint[]> {
  let batch: QdrantPoint[] = []
  let bytes = 0
  for await (const line of parseLines(
    await job.artifacts.read(requireArtifact(job.manifest, collection, 'export')),
    String,
  )) {
    const point = parseJson(line) as QdrantPoint
    const size = Buffer.byteLength(line)
    if (
      batch.length > 0 &&
      (bytes + size > BATCH_BYTES || batch.length >= BATCH_POINTS || batch[0]?.shard_key !== point.shard_key)
    ) {
      yield batch
      batch = []
      bytes = 0
    }
    batch.push(point)
    bytes += size
  }
  if (batch.length > 0) yield batch
}

/**
 * Reads the sample of a collection's points (Qdrant records) that the backup stored for verification, as JSON lines.
 * Returns an empty string if the backup has no sample, or if the job restores from a point export instead of a
 * snapshot.
 */
export async function readStoredSample(job: QdrantRestoreJob, collection: string): Promise<string> {
  const [artifact] = findArtifacts(job.manifest, collection, 'sample')
  return artifact && !isExportRestore(job) ? readPart(job.manifest, job.artifacts, artifact.part) : ''
}
