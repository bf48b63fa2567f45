/**
 * Reads and writes the signed records of promotions, from which an old primary learns of its successor without reaching
 * it.
 */
import { z } from 'zod'
import { defineRecord } from '../../core/records/schemas.ts'
import { listOwnObjects, PROMOTIONS_ROOT } from './layout.ts'
import { type CatalogContext, readOrReport, readRecord, signRecord } from './signed-records.ts'
import { blake3Hex, canonicalBytes } from './signing.ts'

const promotionSchema = z.object({
  group: z.string(),
  site: z.string(),
  /** The site's `address:port`. A copy of the installation has the same names and keys, but other servers. */
  server: z.string(),
  systemId: z.string(),
  timeline: z.number().int(),
  /** The ancestors of the timeline, oldest first, as in its history file. */
  forks: z.array(z.object({ timeline: z.number().int(), lsn: z.string() })),
})
/** States that a site of a failover group has accepted writes on a timeline. */
export type Promotion = z.infer<typeof promotionSchema>

const recordSchema = defineRecord('promotion', promotionSchema.shape)
const groupPrefix = (group: string): string => `${PROMOTIONS_ROOT}${group}/`

/** Stores a signed record of a promotion. Idempotent. Throws KEY_MISSING without a signing key. */
export async function recordPromotion(context: CatalogContext, promotion: Promotion): Promise<void> {
  const key = `${groupPrefix(promotion.group)}${promotion.timeline}-${blake3Hex(canonicalBytes(promotion)).slice(0, 16)}.json`
  const { bytes } = signRecord(context, recordSchema, { format: 'holdfast/v1', type: 'promotion', ...promotion })
  if (!(await context.store.head(key))) await context.store.put(key, bytes, { ifAbsent: true })
}

/**
 * Returns the promotions of a group to timelines above `timeline`, in no particular order. Ignores records without a
 * trusted signature.
 */
export async function listPromotions(context: CatalogContext, group: string, timeline: number): Promise<Promotion[]> {
  const prefix = groupPrefix(group)
  const newer = (await listOwnObjects(context.store, prefix)).filter(
    ({ key }) => Number.parseInt(key.slice(prefix.length), 10) > timeline,
  )
  const found = await Promise.all(
    newer.map(({ key }) => readOrReport([], key, () => readRecord(context, recordSchema, key))),
  )
  return found.flatMap((entry) => (entry?.record.group === group ? entry.record : []))
}
