/** What a point says of its collections, for a proof to compare. */
import type { Inventory } from '../../core/records.ts'
import { canonicalJson, digestOf } from './canonical.ts'
import type { Alias, CollectionInfo } from './collections.ts'
import type { CollectionNote } from './note.ts'
import type { Content } from './scroll.ts'

type Facts = Inventory[string]

export const entryOf = (collection: string): string => `collection ${collection}`
export const exportEntryOf = (collection: string): string => `export of ${collection}`

/**
 * Returns digests of a collection's vector and shard layout (`shape`), payload indexes (`schema`) and full settings (`config`). Another
 * server version may report more settings.
 */
export function settingsOf({ config, payload_schema }: Pick<CollectionInfo, 'config' | 'payload_schema'>): {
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
    shape: digestOf({ vectors, sparse_vectors, shard_number }),
    schema: digestOf(Object.fromEntries(schema)),
    config: digestOf(config),
  }
}

/** Builds a collection's inventory entry. It includes content digests only if the scans before and after the snapshot agree. */
export function factsOf(note: CollectionNote, after: Content | undefined, sampled: number): Facts {
  const { from, to, content, info } = note
  const quiet = content !== undefined && after !== undefined && canonicalJson(content) === canonicalJson(after)
  const points: Facts = quiet
    ? { points: content.points, payloads: content.payloads, vectors: content.vectors }
    : from === to
      ? { points: from }
      : { 'points from': Math.min(from, to), 'points to': Math.max(from, to) }
  return { ...points, ...settingsOf(info), sampled }
}

export const aliasFacts = (aliases: readonly Alias[]): Facts => ({ count: aliases.length, digest: digestOf(aliases) })
