/** Loads a collection from its snapshots, which need a compatible server version, or from its export, which any version accepts. */
import { blake3 } from '@napi-rs/blake-hash'
import type { Schemas } from '@qdrant/js-client-rest'
import { errors } from '../../core/errors.ts'
import type { RestoreJob } from '../job.ts'
import { readPart } from '../kit/manifest.ts'
import { parseLines } from '../kit/sorted-index.ts'
import type { QdrantNodes, QdrantServer } from './client.ts'
import { type CollectionSettings, getShardInfo, hasCollection, SLOW } from './collections.ts'
import type { QdrantSourceConfig } from './config.ts'
import { findArtifacts, partName, requireArtifact } from './manifest.ts'
import { parseJson } from './sample-points.ts'
import { uploadSnapshot } from './snapshot-transfer.ts'

export type QdrantRestoreJob = RestoreJob<QdrantSourceConfig>

export const isExportRestore = ({ options }: Pick<QdrantRestoreJob, 'options'>): boolean => options.mode === 'upsert'

/** Returns a tag that is unique to this restore, for use in the names of temporary collections and files. */
export const getRunTag = ({ manifest, dir }: QdrantRestoreJob): string => `${manifest.id}_${blake3(dir).toString('hex').slice(0, 12)}`

/**
 * Returns the file name for the snapshots that this restore uploads to Qdrant. The name is the same in every attempt, so that cleanup can
 * find the files. Qdrant does not delete them by itself.
 */
export const uploadFileName = (job: QdrantRestoreJob): string => `holdfast-${getRunTag(job)}.snapshot`

/**
 * Restores the snapshots of `collection` under `name`. With several nodes, each snapshot is sent to the node that created it.
 *
 * @param beforeEnd - Called before the end of each upload. If it throws, the server does not apply the snapshot.
 */
export async function loadFromSnapshots(
  job: QdrantRestoreJob,
  nodes: QdrantNodes,
  collection: string,
  name: string,
  beforeEnd?: () => Promise<void>,
): Promise<void> {
  const peers = nodes.length > 1 ? await Promise.all(nodes.map(async (node) => (await getShardInfo(node, name)).peer)) : []
  for (const artifact of findArtifacts(job.manifest, collection, 'snapshot')) {
    const { key, plainBytes: bytes } = artifact
    if (bytes === undefined) throw errors.integrity(`the manifest has no size for ${key}`, { object: key })
    job.onProgress({ phase: `restore ${collection}`, totalBytes: bytes })
    job.signal.throwIfAborted()
    const server = nodes[peers.indexOf(String(artifact['peer']))] ?? nodes[0]
    const upload = { collection: name, file: uploadFileName(job), bytes, sha256: artifact['sha256'] as string | undefined, beforeEnd }
    await uploadSnapshot(server, { ...upload, stream: await job.artifacts.read(artifact) })
  }
}

/** Maximum size of an upsert batch. Qdrant accepts 32 MB per request by default. */
const BATCH_BYTES = 8 * 1024 * 1024
const BATCH_POINTS = 1000

/**
 * Upserts the points (Qdrant records) that the backup exported from `collection` into the server's collection `name`. Existing points with
 * other IDs are kept.
 *
 * @param onCreated - Called before any point is written, if the collection was missing and has been created.
 */
export async function loadFromExport(
  job: QdrantRestoreJob,
  server: QdrantServer,
  collection: string,
  name: string,
  onCreated?: () => Promise<void>,
): Promise<void> {
  const artifact = requireArtifact(job.manifest, collection, 'export')
  if (!(await hasCollection(server, name))) {
    const settings = await readPart(job.manifest, job.artifacts, partName(collection, 'config'))
    await createCollection(server, name, parseJson(settings) as CollectionSettings)
    await onCreated?.()
  }
  let points: Schemas['PointStruct'][] = []
  let bytes = 0
  let written = 0
  const flush = async () => {
    if (points.length > 0) await server.request(`points into ${name}`, 'upsertPoints', { collection_name: name, wait: true, points }, SLOW)
    written += points.length
    job.onProgress({ phase: `restore ${collection}`, parts: written })
    points = []
    bytes = 0
  }
  for await (const line of parseLines(await job.artifacts.read(artifact), String)) {
    points.push(parseJson(line) as Schemas['PointStruct'])
    bytes += line.length
    if (bytes > BATCH_BYTES || points.length >= BATCH_POINTS) await flush()
  }
  await flush()
}

/** Creates an empty collection with the recorded vectors, settings and payload indexes. */
async function createCollection(server: QdrantServer, collection_name: string, recorded: CollectionSettings): Promise<void> {
  const { params, hnsw_config, optimizer_config, wal_config, quantization_config, metadata } = recorded.config
  if (params.sharding_method === 'custom')
    throw errors.inputInvalid(`Cannot restore ${collection_name} from its export: it uses custom sharding`, {
      object: collection_name,
      next: 'omit --mode to restore its snapshot',
    })
  const settings = {
    ...params,
    hnsw_config,
    // Qdrant reports this setting as `optimizer_config` but accepts it as `optimizers_config`.
    optimizers_config: optimizer_config,
    wal_config: wal_config ?? undefined,
    quantization_config: quantization_config ?? undefined,
    metadata: metadata ?? undefined,
  } as unknown as Schemas['CreateCollection']
  await server.request(`the collection ${collection_name}`, 'createCollection', { collection_name, ...settings }, SLOW)
  for (const [field_name, index] of Object.entries(recorded.payload_schema)) {
    const field_schema = (index?.params ?? index?.data_type) as Schemas['PayloadFieldSchema']
    const body = { collection_name, wait: true, field_name, field_schema }
    await server.request(`the index ${field_name} of ${collection_name}`, 'createFieldIndex', body)
  }
}

/**
 * Reads the sample of a collection's points (Qdrant records) that the backup stored for verification, as JSON lines. Returns an empty
 * string if the backup has no sample, or if the job restores from a point export instead of a snapshot.
 */
export async function readStoredSample(job: QdrantRestoreJob, collection: string): Promise<string> {
  const [artifact] = findArtifacts(job.manifest, collection, 'sample')
  return artifact && !isExportRestore(job) ? readPart(job.manifest, job.artifacts, artifact.part) : ''
}
