/** Defines the artifacts and inventory entries in the manifest of a Qdrant recovery point. */
import { errors } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import type { DriverRestoreOptions } from '../job.ts'
import type { CollectionSettings } from './collections.ts'
import { digestJson } from './sample-points.ts'

/**
 * The kinds of object that a backup stores for a Qdrant collection: a server snapshot, the collection's settings, a sample of points for
 * verification, and an export of all points.
 */
type QdrantArtifactRole = 'snapshot' | 'config' | 'sample' | 'export'

export const partName = (collection: string, role: QdrantArtifactRole, peer?: string): string =>
  `collections/${encodeURIComponent(collection)}/${role}${peer === undefined ? '' : `.${peer}`}`

export const ALIASES = 'aliases'

const getArtifactCollection = ({ part }: Artifact): string => decodeURIComponent(part.split('/')[1] ?? '')

export const findArtifacts = ({ artifacts }: Manifest, collection: string, role: QdrantArtifactRole): Artifact[] =>
  artifacts.filter((artifact) => artifact.role === role && getArtifactCollection(artifact) === collection)

export function requireArtifact(manifest: Manifest, collection: string, role: QdrantArtifactRole): Artifact {
  const [found] = findArtifacts(manifest, collection, role)
  if (found) return found
  throw errors.notFound(`${manifest.source}/${manifest.id} has no ${role} of ${collection}`, {
    object: collection,
    next:
      role === 'export'
        ? 'omit --mode to restore its snapshot, or choose a recovery point that has an export'
        : 'choose another recovery point',
  })
}

/**
 * Returns the names of the collections to restore: the user's selection in `parts`, or all collections in the backup.
 * @throws INPUT_INVALID if the backup lacks a selected collection, or if a new name (`into`) is given without exactly one collection.
 */
export function selectCollectionsToRestore(manifest: Manifest, { parts, into }: DriverRestoreOptions): string[] {
  const known = manifest.artifacts.filter(({ role }) => role === 'config').map(getArtifactCollection)
  const unknown = parts?.find((part) => !known.includes(part))
  if (unknown !== undefined)
    throw errors.inputInvalid(`${manifest.id} has no collection ${unknown}`, { object: unknown, next: `choose from ${known.join(', ')}` })
  const selected = parts ? known.filter((name) => parts.includes(name)) : known
  if (into !== undefined && selected.length !== 1)
    throw errors.inputInvalid('--into needs exactly one collection', { object: into, next: 'choose one with --part' })
  return selected
}

export const collectionInventoryKey = (collection: string): string => `collection ${collection}`
export const exportInventoryKey = (collection: string): string => `export of ${collection}`

/**
 * Returns digests of a collection's vector and shard layout (`shape`), payload indexes (`schema`) and full settings (`config`). `config` is
 * comparable only within one Qdrant version, because other versions may report more settings.
 */
export function digestSettings({ config, payload_schema }: CollectionSettings) {
  const { vectors, sparse_vectors, shard_number } = config.params
  // Ignore an index's point count, which is too high after a point is overwritten.
  const indexes = Object.entries(payload_schema)
  const schema = indexes.map(([field, index]) => [field, { data_type: index?.data_type, params: index?.params ?? null }])
  return {
    shape: digestJson({ vectors, sparse_vectors, shard_number }),
    schema: digestJson(Object.fromEntries(schema)),
    config: digestJson(config),
  }
}
