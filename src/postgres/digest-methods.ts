/** Selects the code that computes digests in the way that a recovery point records. docs/format.md specifies the methods. */
import { errors } from '../core/errors.ts'
import type { Manifest } from '../core/records.ts'
import { VERSION } from '../core/version.ts'

/**
 * Returns the entry of `methods` that the manifest's `content.digestMethod` names.
 *
 * A change of a digest needs a new method, and the code of the old one must stay, because its backups are kept for years.
 *
 * @throws UPGRADE_REQUIRED if the method is unknown. Comparing its digests with those of another method would report damage.
 */
export function selectDigestMethod<T>({ source, id, content }: Manifest, methods: Readonly<Record<string, T>>): T {
  const method = content?.digestMethod ?? ''
  if (Object.hasOwn(methods, method)) return methods[method] as T
  throw errors.upgradeRequired(
    `Cannot compare the rows of ${id} with Holdfast ${VERSION}, which does not know the digest method "${method}"`,
    {
      object: id,
      next: `upgrade Holdfast on this machine. This version can still restore it to a new instance: holdfast restore ${source} ${id}`,
    },
  )
}
