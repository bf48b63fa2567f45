/**
 * Reads and writes the records of exported recovery kits. A record has digests only; the kit itself is never in a
 * repository.
 */
import { z } from 'zod'
import { defineRecord, isoTime } from '../../core/records/schemas.ts'
import { KITS_PREFIX, listOwnObjects, timestampedKey } from './layout.ts'
import { type CatalogContext, readOrReport, readRecord, signRecord } from './signed-records.ts'

const fingerprintSchema = z.object({
  keys: z.string(),
  repositories: z.string(),
  sources: z.string(),
  /** Absent if the credentials or the signing key are unreadable. */
  credentials: z.string().optional(),
  /** Identifies the machine that `credentials` applies to. */
  machine: z.string(),
})
/** Digests, in hex, of the parts of an installation that a kit depends on. */
export type KitFingerprint = z.infer<typeof fingerprintSchema>

const kitRecordSchema = defineRecord('kit', { createdAt: isoTime, ...fingerprintSchema.shape })

/** Stores a signed record of an exported kit. Throws KEY_MISSING without a signing key. */
export async function recordKit(context: CatalogContext, kit: KitFingerprint & { createdAt: string }): Promise<void> {
  const { bytes } = signRecord(context, kitRecordSchema, { format: 'holdfast/v1', type: 'kit', ...kit })
  await context.store.put(timestampedKey(KITS_PREFIX, kit.createdAt), bytes, { ifAbsent: true })
}

/** Returns the newest kit record that has a trusted signature, or undefined if there is none. */
export async function findNewestKit(context: CatalogContext) {
  for (const { key } of (await listOwnObjects(context.store, KITS_PREFIX)).toReversed()) {
    const found = await readOrReport([], key, () => readRecord(context, kitRecordSchema, key))
    if (found) return found.record
  }
  return undefined
}
