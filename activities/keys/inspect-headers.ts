/** Compares the age headers of a recovery point with the recipients that its signed records name. */
import { hasErrorCode } from '../../src/core/errors.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import { listOwnEncryptedArtifacts, listPointRecipients } from '../../src/repository/catalog/annotations.ts'
import type { Catalog } from '../../src/repository/catalog/catalog.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { type AgeIdentity, compareHeader, readAgeHeader } from '../../src/repository/stream/key-rotation.ts'

/** The age recipients (public keys) of one recovery point. */
export interface PointReaders {
  /** The recipients that the manifest and the key rotations name. */
  recorded: string[]
  /** The recorded recipients, without those that only a record names which its header contradicts. */
  credible: string[]
  /** The recipients of the given identities that open a header. */
  openedBy: string[]
  /** False if the stored object is archived, missing or damaged. Only the headers of rotations were tried then. */
  isRead: boolean
}

/**
 * Tries the identities on one stored object of a recovery point, and on its headers in the key rotations. One object
 * suffices, because a backup encrypts all of its own objects for the same recipients.
 *
 * @returns Undefined if the recovery point has no encrypted objects of its own.
 * @throws SIGNATURE_INVALID or INTEGRITY if a key rotation record is unusable, or a header was changed.
 */
export async function inspectHeaders(
  { store, catalog }: { store: Store; catalog: Catalog },
  manifest: Manifest,
  identities: readonly AgeIdentity[],
): Promise<PointReaders | undefined> {
  const [artifact] = listOwnEncryptedArtifacts(manifest)
  if (!artifact) return undefined
  const { key } = artifact
  const rotations = await catalog.listKeyRotations(manifest.source, manifest.id)
  const own = await readAgeHeader(store, key).catch((error: unknown) => {
    if (!hasErrorCode(error, 'POINT_ARCHIVED', 'NOT_FOUND', 'INTEGRITY')) throw error
    return undefined
  })

  const original = { recipients: manifest.encryption.recipients, header: own }
  const rotated = rotations.map(({ recipients, headers }) => ({
    recipients,
    header: headers.find((entry) => entry.key === key)?.header,
  }))
  const compared = [original, ...rotated].flatMap(({ recipients, header }) =>
    header === undefined ? [] : { recipients, ...compareHeader(Buffer.from(header), recipients, identities, key) },
  )

  // Retention copies the header of an object into a rotation before it archives the object, so that copy counts too.
  const recorded = listPointRecipients(manifest, rotations)
  const credible = compared.every(({ isAsListed }) => isAsListed)
    ? recorded
    : compared.flatMap(({ recipients, isAsListed }) => (isAsListed ? recipients : []))
  const openedBy = [...new Set(compared.flatMap(({ openedBy }) => openedBy))]
  return { recorded, credible, openedBy, isRead: own !== undefined }
}
