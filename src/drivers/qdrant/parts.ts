/** Defines the artifacts and inventory entries in the manifest of a Qdrant recovery point. */
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import type { DriverRestoreOptions } from '../driver.ts'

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
  throw new HoldfastError('NOT_FOUND', `${manifest.source}/${manifest.id} has no ${role} of ${collection}`, {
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
  throw new HoldfastError('INTEGRITY', `the manifest does not say how large ${key} is`, { object: key })
}

/**
 * Returns the collections to restore: `parts`, or all by default.
 * @throws INPUT_INVALID if a part is unknown, or if `into` is set and the selection is not exactly one collection.
 */
export function selectCollectionsToRestore(manifest: Manifest, { parts, into }: DriverRestoreOptions): string[] {
  const known = listStoredCollections(manifest)
  const unknown = parts?.find((part) => !known.includes(part))
  if (unknown !== undefined)
    throw new HoldfastError('INPUT_INVALID', `${manifest.id} has no collection ${unknown}`, {
      object: unknown,
      next: `choose from ${known.join(', ')}`,
    })
  const wanted = parts ? known.filter((name) => parts.includes(name)) : known
  if (into !== undefined && wanted.length !== 1)
    throw new HoldfastError('INPUT_INVALID', '--into needs exactly one collection', { object: into, next: 'choose one with --part' })
  return wanted
}
