/** Points whose objects are among the artifacts of others: they stay as long as one of those is there. */
import { HoldfastError } from '../core/errors.ts'
import { readObject } from '../storage/store.ts'
import type { CatalogProblem } from './generations.ts'
import { parsePointKey } from './keys.ts'
import { type CatalogContext, isNotFoundError } from './records.ts'
import { listCatalog } from './survey.ts'

/** Returns the IDs of the published recovery points that have this one as a parent. */
export async function findDependentPoints(context: CatalogContext, source: string, id: string): Promise<string[]> {
  const { points, problems } = await listCatalog(context, source)
  const needing = points.filter(({ parents }) => parents.includes(id)).map((point) => point.id)
  return [...needing, ...(await findUntrustedDependents(context, problems, id))]
}

/**
 * Returns the IDs of untrusted manifests that name `id` as a parent. They become valid again if a removed public key is put back. Reading
 * them unverified is safe, because the result can only prevent a deletion.
 */
async function findUntrustedDependents({ store }: CatalogContext, problems: readonly CatalogProblem[], id: string): Promise<string[]> {
  const claiming: string[] = []
  for (const { key } of problems) {
    const place = parsePointKey(key)
    if (place?.kind === 'manifest' && parseParents(await readObject(store, key).catch(emptyIfMissing)).includes(id)) claiming.push(place.id)
  }
  return claiming
}

/** Treats an object that was deleted after the listing as empty. */
function emptyIfMissing(error: unknown): Buffer {
  if (isNotFoundError(error)) return Buffer.alloc(0)
  throw error
}

function parseParents(manifest: Buffer): unknown[] {
  try {
    const { parents }: { parents?: unknown } = JSON.parse(manifest.toString('utf8'))
    return Array.isArray(parents) ? parents : []
  } catch {
    return []
  }
}

/** Throws POINT_PROTECTED if a published recovery point depends on this one. */
export async function requireNoDependents(context: CatalogContext, source: string, id: string): Promise<void> {
  const children = await findDependentPoints(context, source, id)
  if (children.length === 0) return
  throw new HoldfastError('POINT_PROTECTED', `Cannot delete ${id}: ${children.join(', ')} need${children.length === 1 ? 's' : ''} it`, {
    object: id,
    next: `delete ${children.join(', ')} first`,
  })
}
