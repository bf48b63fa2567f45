/**
 * Takes full and delta backups with a sink, without the activities that normally choose the base. Any delta can be the
 * base of another.
 */
import { listChainIds } from '../../src/core/points/delta-policy.ts'
import { listStoredObjects, type Manifest } from '../../src/core/records/schemas.ts'
import { parsePointKey } from '../../src/repository/catalog/layout.ts'
import { loadChunkIndex } from '../../src/repository/delta/chunk-index.ts'
import type { Deltas } from '../../src/repository/delta/chunk-writer.ts'
import { chooseChunkBytes, IndexBuilder } from '../../src/repository/delta/index-builder.ts'
import type { StoreReader } from '../../src/repository/stores/store.ts'
import type { ArtifactSink } from '../../src/repository/stream/artifact-sink.ts'

export const INDEX_SECRET = Buffer.alloc(32, 7)

type IndexedPoint = Pick<Manifest, 'artifacts' | 'chunkIndex'>

/** The base of each delta, by the digest of the delta's index. It stands in for the catalog. */
const bases = new Map<string | undefined, IndexedPoint>()

function listChain(point: IndexedPoint): IndexedPoint[] {
  const base = bases.get(point.chunkIndex?.blake3)
  return [...(base ? listChain(base) : []), point]
}

/**
 * Returns the sink option `deltas` for a delta of `base`. Without a base that has a chunk index, the backup is a full
 * backup.
 */
export async function openDeltas(store: StoreReader, base?: IndexedPoint, previous?: Manifest): Promise<Deltas> {
  const readPreviousAttachments = async () => (await openDeltas(store, previous)).chain?.attachments ?? []
  if (!base?.chunkIndex)
    return { builder: new IndexBuilder(INDEX_SECRET, chooseChunkBytes(0)), readPreviousAttachments }
  const chain = await loadChunkIndex(store, listChain(base), INDEX_SECRET)
  return { chain, builder: new IndexBuilder(INDEX_SECRET, chain.averageChunkBytes, chain.entryCount) }
}

/** Stores the chunk index of a backup with these artifacts, and remembers its base for `openDeltas`. */
export async function storeIndex(
  sink: ArtifactSink,
  artifacts: Manifest['artifacts'],
  base?: IndexedPoint,
): Promise<IndexedPoint> {
  const chunkIndex = await sink.storeChunkIndex(artifacts)
  if (chunkIndex && base?.chunkIndex) bases.set(chunkIndex.blake3, base)
  return { artifacts, ...(chunkIndex && { chunkIndex }) }
}

/**
 * Stores the chunk index of a backup. If the backup reuses objects, sets `parents` and counts only its own artifacts as
 * stored.
 */
export async function addChunkIndex(sink: ArtifactSink, backup: Manifest, base?: Manifest): Promise<Manifest> {
  const manifest = { ...backup, ...(await storeIndex(sink, backup.artifacts, base)) }
  const ownerOf = ({ key }: { key: string }) => parsePointKey(key)?.id ?? manifest.id
  const owners = [...new Set(listStoredObjects(manifest).map(ownerOf))].filter((id) => id !== manifest.id)
  if (owners.length === 0) return manifest
  const own = manifest.artifacts.filter((artifact) => ownerOf(artifact) === manifest.id)
  const parents = base?.chunkIndex ? listChainIds(base) : owners
  return { ...manifest, parents, storedBytes: own.reduce((sum, { storedBytes }) => sum + storedBytes, 0) }
}
