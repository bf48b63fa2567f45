/** Defines the artifacts and inventory entries in the manifest of a Qdrant recovery point. */
import { errors } from '../../core/errors.ts'
import type { Artifact, Inventory, Manifest } from '../../core/records.ts'
import type { DriverRestoreOptions } from '../job.ts'
import type { CollectionAlias, CollectionInfo } from './collections.ts'
import type { CollectionNote } from './backup-notes.ts'
import { canonicalJson, type CollectionContent, digestJson } from './points.ts'

export type QdrantArtifactRole = 'snapshot' | 'config' | 'sample' | 'export'

export const partName = (collection: string, role: QdrantArtifactRole, peer?: string): string =>
  `collections/${encodeURIComponent(collection)}/${role}${peer === undefined ? '' : `.${peer}`}`

export const ALIASES = 'aliases'

/** Additional manifest fields of a snapshot artifact. */
export interface SnapshotFacts {
  snapshot: string
  sha256?: string
  peer: string
  shards: string
}

export const getArtifactCollection = ({ part }: Artifact): string => decodeURIComponent(part.split('/')[1] ?? '')

/** Returns the collection names of a recovery point, in manifest order. */
export const listStoredCollections = ({ artifacts }: Manifest): string[] => [
  ...new Set(artifacts.filter(({ role }) => role === 'config').map(getArtifactCollection)),
]

export const findArtifacts = ({ artifacts }: Manifest, collection: string, role: QdrantArtifactRole): Artifact[] =>
  artifacts.filter((artifact) => artifact.role === role && getArtifactCollection(artifact) === collection)

export function requireArtifact(manifest: Manifest, collection: string, role: QdrantArtifactRole): Artifact {
  const [found] = findArtifacts(manifest, collection, role)
  if (found) return found
  throw errors.notFound(`${manifest.source}/${manifest.id} has no ${role} of ${collection}`, {
    object: collection,
    next:
      role === 'export'
        ? 'restore its snapshot (leave --mode out), or choose a recovery point that has an export'
        : 'choose another recovery point',
  })
}

/** Returns an artifact's original size in bytes, which an upload needs for its `content-length` header. */
export function requirePlainBytes({ plainBytes, key }: Artifact): number {
  if (plainBytes !== undefined) return plainBytes
  throw errors.integrity(`the manifest does not say how large ${key} is`, { object: key })
}

/**
 * Returns the collections to restore: `parts`, or all by default.
 * @throws INPUT_INVALID if a part is unknown, or if `into` is set and the selection is not exactly one collection.
 */
export function selectCollectionsToRestore(manifest: Manifest, { parts, into }: DriverRestoreOptions): string[] {
  const known = listStoredCollections(manifest)
  const unknown = parts?.find((part) => !known.includes(part))
  if (unknown !== undefined)
    throw errors.inputInvalid(`${manifest.id} has no collection ${unknown}`, { object: unknown, next: `choose from ${known.join(', ')}` })
  const wanted = parts ? known.filter((name) => parts.includes(name)) : known
  if (into !== undefined && wanted.length !== 1)
    throw errors.inputInvalid('--into needs exactly one collection', { object: into, next: 'choose one with --part' })
  return wanted
}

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
