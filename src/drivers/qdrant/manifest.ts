/** Defines the artifacts and inventory entries in the manifest of a Qdrant recovery point. */
import { errors } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../driver-kit/job.ts'
import type { CollectionSettings } from './collections.ts'
import type { QdrantShard } from './shards.ts'

/**
 * The contents of a collection's `config` part: its settings and payload indexes as Qdrant reports them, and its
 * shards.
 */
export interface RecordedCollection extends CollectionSettings {
  shards: QdrantShard[]
}

/**
 * The kinds of object that a backup stores for a Qdrant collection: a server snapshot, the collection's settings, a
 * sample of points for verification, and an export of all points.
 */
type QdrantArtifactRole = 'snapshot' | 'config' | 'sample' | 'export'

export const partName = (collection: string, role: QdrantArtifactRole, shard?: number): string =>
  `collections/${encodeURIComponent(collection)}/${role}${shard === undefined ? '' : `.${shard}`}`

export const ALIASES = 'aliases'

const getArtifactCollection = ({ part }: Artifact): string => decodeURIComponent(part.split('/')[1] ?? '')

export const findArtifacts = ({ artifacts }: Manifest, collection: string, role: QdrantArtifactRole): Artifact[] =>
  artifacts.filter((artifact) => artifact.role === role && getArtifactCollection(artifact) === collection)

export function requireArtifact(manifest: Manifest, collection: string, role: QdrantArtifactRole): Artifact {
  const [found] = findArtifacts(manifest, collection, role)
  if (found) return found
  throw errors.notFound(`${manifest.source}/${manifest.id} has no ${role} of ${collection}`, {
    object: collection,
    next: `choose a recovery point that has one: holdfast point list ${manifest.source}`,
  })
}

/**
 * Returns the names of the collections to restore: the user's selection in `parts`, or all collections in the backup.
 * @throws INPUT_INVALID if the backup lacks a selected collection, or if a new name (`into`) is given without exactly
 *   one collection.
 */
export function selectCollectionsToRestore(manifest: Manifest, { parts, into }: DriverRestoreOptions): string[] {
  const known = manifest.artifacts.filter(({ role }) => role === 'config').map(getArtifactCollection)
  const unknown = parts?.find((part) => !known.includes(part))
  if (unknown !== undefined)
    throw errors.inputInvalid(`${manifest.id} has no collection ${unknown}`, {
      object: unknown,
      next: `choose from ${known.join(', ')}`,
    })
  const selected = parts ? known.filter((name) => parts.includes(name)) : known
  if (into !== undefined && selected.length !== 1)
    throw errors.inputInvalid('--into needs exactly one collection', { object: into, next: 'choose one with --part' })
  return selected
}

export const collectionInventoryKey = (collection: string): string => `collection ${collection}`
export const exportInventoryKey = (collection: string): string => `export of ${collection}`

/**
 * True if the recovery point has an export of each of the collections. Only then may an error recommend
 * `--mode upsert`.
 */
export const hasExports = (manifest: Manifest, collections: readonly string[]): boolean =>
  collections.every((collection) => findArtifacts(manifest, collection, 'export').length > 0)
