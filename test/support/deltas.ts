/** Takes full and delta backups with a sink, without the activities that normally choose the base. */
import { listStoredObjects, type Manifest } from '../../src/core/records.ts'
import { parsePointKey } from '../../src/repository/catalog/layout.ts'
import { chooseChunkBytes, IndexBuilder, loadChunkIndex } from '../../src/repository/delta/chunk-index.ts'
import type { Deltas } from '../../src/repository/delta/chunk-writer.ts'
import type { StoreReader } from '../../src/repository/stores/store.ts'
import type { ArtifactSink } from '../../src/repository/stream/artifact-sink.ts'

export const INDEX_SECRET = Buffer.alloc(32, 7)

/** Returns the sink option `deltas` for a delta of `base`. Without a base that has a chunk index, the backup is a full backup. */
export async function openDeltas(
  store: StoreReader,
  base?: Pick<Manifest, 'artifacts' | 'chunkIndex'>,
  previous?: Manifest,
): Promise<Deltas> {
  const readPreviousAttachment = async () => previous && (await openDeltas(store, previous)).attachment
  if (!base?.chunkIndex) return Object.assign(new IndexBuilder(INDEX_SECRET, chooseChunkBytes(0)), { readPreviousAttachment })
  return loadChunkIndex(store, { ...base, chunkIndex: base.chunkIndex }, INDEX_SECRET)
}

/** Stores the chunk index of a full backup. If the backup reuses objects, sets `parents` and counts only its own objects as stored. */
export async function addChunkIndex(sink: ArtifactSink, manifest: Manifest): Promise<Manifest> {
  const chunkIndex = await sink.storeChunkIndex(manifest.artifacts)
  if (chunkIndex) return { ...manifest, chunkIndex }
  const ownerOf = ({ key }: { key: string }) => parsePointKey(key)?.id ?? manifest.id
  const parents = [...new Set(listStoredObjects(manifest).map(ownerOf))].filter((id) => id !== manifest.id)
  const own = manifest.artifacts.filter((artifact) => ownerOf(artifact) === manifest.id)
  return parents.length === 0 ? manifest : { ...manifest, parents, storedBytes: own.reduce((sum, { storedBytes }) => sum + storedBytes, 0) }
}
