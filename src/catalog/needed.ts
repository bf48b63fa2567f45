/** Points whose objects are among the artifacts of others: they stay as long as one of those is there. */
import { HoldfastError } from '../core/errors.ts'
import { readAll } from '../storage/store.ts'
import type { Problem } from './generations.ts'
import { parseKey } from './keys.ts'
import { type CatalogContext, isGone } from './records.ts'
import { survey } from './survey.ts'

/** Returns the IDs of the published recovery points that have this one as a parent. */
export async function neededBy(context: CatalogContext, source: string, id: string): Promise<string[]> {
  const { points, problems } = await survey(context, source)
  const needing = points.filter(({ parents }) => parents.includes(id)).map((point) => point.id)
  return [...needing, ...(await claimedBy(context, problems, id))]
}

/**
 * Returns the IDs of untrusted manifests that name `id` as a parent. They become valid again if a removed public key is put back. Reading
 * them unverified is safe, because the result can only prevent a deletion.
 */
async function claimedBy({ store }: CatalogContext, problems: readonly Problem[], id: string): Promise<string[]> {
  const claiming: string[] = []
  for (const { key } of problems) {
    const place = parseKey(key)
    if (place?.kind === 'manifest' && parentsIn(await readAll(store, key).catch(gone)).includes(id)) claiming.push(place.id)
  }
  return claiming
}

/** Treats an object that was deleted after the listing as empty. */
function gone(error: unknown): Buffer {
  if (isGone(error)) return Buffer.alloc(0)
  throw error
}

function parentsIn(manifest: Buffer): unknown[] {
  try {
    const { parents }: { parents?: unknown } = JSON.parse(manifest.toString('utf8'))
    return Array.isArray(parents) ? parents : []
  } catch {
    return []
  }
}

/** Throws POINT_PROTECTED if a published recovery point depends on this one. */
export async function refuseNeeded(context: CatalogContext, source: string, id: string): Promise<void> {
  const children = await neededBy(context, source, id)
  if (children.length === 0) return
  throw new HoldfastError('POINT_PROTECTED', `Cannot delete ${id}: ${children.join(', ')} need${children.length === 1 ? 's' : ''} it`, {
    object: id,
    next: `delete ${children.join(', ')} first`,
  })
}
