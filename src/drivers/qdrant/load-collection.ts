/** Loads a collection from its snapshots, which need a compatible server version, or from its export, which any version accepts. */
import type { Schemas } from '@qdrant/js-client-rest'
import { errors } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type CollectionAlias, type CollectionInfo, findCollection } from './collections.ts'
import { ALIASES, requireArtifact, findArtifacts, requirePlainBytes } from './manifest.ts'
import { type QdrantPoint, parseJson } from './points.ts'
import type { QdrantServer } from './client.ts'
import { uploadSnapshot } from './snapshot-transfer.ts'

export interface CollectionLoadContext {
  context: DriverContext
  manifest: Manifest
  source: ArtifactSource
}

export interface SnapshotLoadTarget {
  /** Name of the target collection. */
  name: string
  /** File name of the uploaded snapshot. The server keeps the file until it is deleted. */
  file: string
  /** Returns the server that receives this peer's snapshot. */
  serverOf(peer: string): QdrantServer
  last?: () => Promise<void>
}

export async function loadFromSnapshots(
  { context, manifest, source }: CollectionLoadContext,
  collection: string,
  into: SnapshotLoadTarget,
): Promise<void> {
  for (const artifact of findArtifacts(manifest, collection, 'snapshot')) {
    const bytes = requirePlainBytes(artifact)
    context.onProgress({ phase: `restore ${collection}`, totalBytes: bytes })
    context.signal.throwIfAborted()
    await uploadSnapshot(into.serverOf(String(artifact['peer'])), {
      collection: into.name,
      file: into.file,
      bytes,
      sha256: artifact['sha256'] as string | undefined,
      stream: await source.read(artifact),
      ...(into.last && { last: into.last }),
    })
  }
}

/** Maximum size of an upsert batch. Qdrant accepts 32 MB per request by default. */
const REQUEST_BYTES = 8 * 1024 * 1024

/**
 * Upserts all exported points and keeps existing points with other IDs. If the collection is missing, creates it and calls `made` before
 * writing any point.
 */
export async function loadFromExport(
  filling: CollectionLoadContext,
  collection: string,
  server: QdrantServer,
  { name, made }: { name: string; made?: () => Promise<void> },
): Promise<void> {
  const { context, manifest, source } = filling
  const artifact = requireArtifact(manifest, collection, 'export')
  if (!(await findCollection(server, name))) {
    await createCollectionFromConfig(server, name, await readCollectionConfig(filling, collection))
    await made?.()
  }
  let batch: QdrantPoint[] = []
  let bytes = 0
  let written = 0
  const flush = async () => {
    if (batch.length > 0) await upsert(server, name, batch)
    written += batch.length
    context.onProgress({ phase: `restore ${collection}`, parts: written })
    batch = []
    bytes = 0
  }
  for await (const line of splitLines((await source.read(artifact)) as AsyncIterable<Buffer>)) {
    batch.push(parseJson(line) as QdrantPoint)
    bytes += line.length
    if (bytes > REQUEST_BYTES || batch.length >= 1000) await flush()
  }
  await flush()
}

async function upsert(server: QdrantServer, collection_name: string, batch: readonly QdrantPoint[]): Promise<void> {
  const points = batch as unknown as Schemas['PointStruct'][]
  await server.ask(`points into ${collection_name}`, (api, init) => api.upsertPoints({ collection_name, wait: true, points }, init), {
    timeout: 'snapshot',
  })
}

/** Creates an empty collection with the recorded vectors, settings and payload indexes. */
async function createCollectionFromConfig(
  server: QdrantServer,
  collection_name: string,
  { config, payload_schema }: RecordedCollectionInfo,
): Promise<void> {
  const { params, hnsw_config, optimizer_config, wal_config, quantization_config, ...rest } = config
  if (params.sharding_method === 'custom')
    throw errors.inputInvalid(`Cannot restore ${collection_name} from its export: it has named shards`, {
      object: collection_name,
      next: 'restore its snapshot: leave --mode out',
    })
  const settings = {
    ...params,
    hnsw_config,
    // Qdrant reports this setting as `optimizer_config` but accepts it as `optimizers_config`.
    optimizers_config: optimizer_config,
    ...(wal_config && { wal_config }),
    ...(quantization_config && { quantization_config }),
    ...('metadata' in rest && rest.metadata ? { metadata: rest.metadata } : {}),
  } as unknown as Schemas['CreateCollection']
  const what = `the collection ${collection_name}`
  await server.ask(what, (api, init) => api.createCollection({ collection_name, ...settings }, init), { timeout: 'snapshot' })
  for (const [field_name, index] of Object.entries(payload_schema)) {
    const field_schema = (index?.params ?? index?.data_type) as Schemas['PayloadFieldSchema']
    await server.ask(`the index ${field_name} of ${collection_name}`, (api, init) =>
      api.createFieldIndex({ collection_name, wait: true, field_name, field_schema }, init),
    )
  }
}

export type RecordedCollectionInfo = Pick<CollectionInfo, 'config' | 'payload_schema'>

export async function readCollectionConfig(
  { manifest, source }: Pick<CollectionLoadContext, 'manifest' | 'source'>,
  collection: string,
): Promise<RecordedCollectionInfo> {
  return parseJson(await readArtifactText(source, requireArtifact(manifest, collection, 'config'))) as RecordedCollectionInfo
}

/** Returns the aliases that pointed to these collections at backup time. */
export async function recordedAliases(
  { manifest, source }: Pick<CollectionLoadContext, 'manifest' | 'source'>,
  collections: readonly string[],
): Promise<CollectionAlias[]> {
  const artifact = manifest.artifacts.find(({ role }) => role === ALIASES)
  const aliases = artifact ? (parseJson(await readArtifactText(source, artifact)) as CollectionAlias[]) : []
  return aliases.filter(({ collection_name }) => collections.includes(collection_name))
}

/** Reads a collection's sample points from the recovery point. */
export async function readStoredSample(
  { manifest, source }: Pick<CollectionLoadContext, 'manifest' | 'source'>,
  collection: string,
): Promise<QdrantPoint[]> {
  const [artifact] = findArtifacts(manifest, collection, 'sample')
  if (!artifact) return []
  return (await readArtifactText(source, artifact))
    .split('\n')
    .filter(Boolean)
    .map((line) => parseJson(line) as QdrantPoint)
}

async function readArtifactText(source: ArtifactSource, artifact: Artifact): Promise<string> {
  const chunks: Buffer[] = []
  for await (const chunk of await source.read(artifact)) chunks.push(chunk as Buffer)
  return Buffer.concat(chunks).toString('utf8')
}

async function* splitLines(stream: AsyncIterable<Buffer>): AsyncGenerator<string> {
  const decoder = new TextDecoder()
  let rest = ''
  for await (const chunk of stream) {
    const lines = (rest + decoder.decode(chunk, { stream: true })).split('\n')
    rest = lines.pop() ?? ''
    yield* lines
  }
  if (rest !== '') yield rest
}

const parseVersion = (version: string): [number, number, number] => {
  const [major = 0, minor = 0, patch = 0] = version.split('.').map((part) => Number.parseInt(part, 10) || 0)
  return [major, minor, patch]
}

export const getBackupVersion = ({ versions }: Manifest): string => versions['qdrant'] ?? ''

/**
 * Version rule for scratch restores. Any newer server is allowed, and verification shows whether the restore worked.
 * @throws VERSION_UNFIT if the server is older than the snapshots.
 */
export function requireSameOrNewerVersion(manifest: Manifest, server: string, url: string): void {
  const [had, has] = [parseVersion(getBackupVersion(manifest)), parseVersion(server)]
  const place = had.findIndex((number, index) => number !== has[index])
  if (place < 0 || (has[place] ?? 0) > (had[place] ?? 0)) return
  throw versionError(manifest, server, url)
}

/**
 * Version rule for restores in place. Qdrant guarantees compatibility only within a minor version, for the same or a later patch.
 * @throws VERSION_UNFIT otherwise.
 */
export function requireCompatibleVersion(manifest: Manifest, server: string, url: string): void {
  const [had, has] = [parseVersion(getBackupVersion(manifest)), parseVersion(server)]
  if (had[0] === has[0] && had[1] === has[1] && has[2] >= had[2]) return
  throw versionError(manifest, server, url)
}

const versionError = (manifest: Manifest, server: string, url: string) =>
  errors.versionUnfit(
    `Cannot restore ${manifest.id} to ${url}: its snapshots are from Qdrant ${getBackupVersion(manifest)}, and the server is ${server}`,
    {
      object: url,
      next: 'restore the export with --mode upsert, or use a server of the same minor version with the same patch or a later one',
    },
  )
