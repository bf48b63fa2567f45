/** What a point says of its collections, for a proof to compare. */
import type { Inventory } from '../../core/records.ts'
import { canonicalJson, digestJson } from './canonical.ts'
import type { CollectionAlias, CollectionInfo } from './collections.ts'
import type { CollectionNote } from './note.ts'
import type { CollectionContent } from './scroll.ts'

type Facts = Inventory[string]

export const collectionInventoryKey = (collection: string): string => `collection ${collection}`
export const exportInventoryKey = (collection: string): string => `export of ${collection}`

/**
 * Returns digests of a collection's vector and shard layout (`shape`), payload indexes (`schema`) and full settings (`config`). Another
 * server version may report more settings.
 */
export function digestSettings({ config, payload_schema }: Pick<CollectionInfo, 'config' | 'payload_schema'>): {
  shape: string
  schema: string
  config: string
} {
  const { vectors, sparse_vectors, shard_number } = config.params
  // Ignore an index's point count, which is too high after a point is overwritten.
  const schema = Object.entries(payload_schema).map(([field, index]) => [
    field,
    { data_type: index?.data_type, params: index?.params ?? null },
  ])
  return {
    shape: digestJson({ vectors, sparse_vectors, shard_number }),
    schema: digestJson(Object.fromEntries(schema)),
    config: digestJson(config),
  }
}

/** Builds a collection's inventory entry. It includes content digests only if the scans before and after the snapshot agree. */
export function buildCollectionFacts(note: CollectionNote, after: CollectionContent | undefined, sampled: number): Facts {
  const { from, to, content, info } = note
  const isUnchanged = content !== undefined && after !== undefined && canonicalJson(content) === canonicalJson(after)
  const points: Facts = isUnchanged
    ? { points: content.points, payloads: content.payloads, vectors: content.vectors }
    : from === to
      ? { points: from }
      : { 'points from': Math.min(from, to), 'points to': Math.max(from, to) }
  return { ...points, ...digestSettings(info), sampled }
}

export const aliasFacts = (aliases: readonly CollectionAlias[]): Facts => ({ count: aliases.length, digest: digestJson(aliases) })
