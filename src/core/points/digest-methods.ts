/**
 * Selects the code that computes digests in the way that a recovery point records. docs/format.md specifies the
 * methods.
 */
import { errors, type HoldfastError } from '../errors.ts'
import type { Manifest } from '../records/schemas.ts'
import { VERSION } from '../version.ts'

/** The values of a manifest's `content.digestMethod` that this version can verify. */
export const KNOWN_DIGEST_METHODS = ['copy-1', 'sql-2'] as const
type DigestMethod = (typeof KNOWN_DIGEST_METHODS)[number]

/**
 * Returns the entry of `methods` that the manifest's `content.digestMethod` names.
 *
 * A change of a digest needs a new method, and the code of the old one must stay, because its backups are kept for
 * years.
 *
 * @throws UPGRADE_REQUIRED if the method is unknown. Comparing its digests with another method's digests would report
 *   damage.
 */
export function selectDigestMethod<T>(manifest: Manifest, methods: Partial<Record<DigestMethod, T>>): T {
  const method = manifest.content?.digestMethod ?? ''
  if (Object.hasOwn(methods, method)) return methods[method as DigestMethod] as T
  throw unknownMethodError(manifest, method)
}

/** Throws UPGRADE_REQUIRED if the manifest names a digest method that this version does not know. */
export function requireKnownDigestMethod(manifest: Manifest): void {
  const method = manifest.content?.digestMethod
  if (method !== undefined && !KNOWN_DIGEST_METHODS.includes(method as DigestMethod))
    throw unknownMethodError(manifest, method)
}

function unknownMethodError({ source, id }: Manifest, method: string): HoldfastError {
  const message = `Cannot compare the rows of ${source} ${id} with Holdfast ${VERSION}, which does not know the digest method "${method}"`
  return errors.upgradeRequired(message, {
    object: id,
    next: `upgrade Holdfast on this machine. This version can still restore it to a new instance: holdfast restore ${source} ${id}`,
  })
}
