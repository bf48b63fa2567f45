/** Reads and writes the signed records that say which control plane owns a repository. */
import { z } from 'zod'
import { formatKeyTimestamp } from '../../core/points/ids.ts'
import { defineRecord, isoTime } from '../../core/records/schemas.ts'
import type { Takeover } from '../../core/records/takeovers.ts'
import { listOwnObjects, numberedKey, TAKEOVERS_PREFIX } from './layout.ts'
import { type CatalogContext, type CatalogReadContext, readOrReport, readRecord, signRecord } from './signed-records.ts'

const takeoverSchema = defineRecord('takeover', {
  number: z.number().int().positive(),
  createdAt: isoTime,
  address: z.string(),
  actor: z.string(),
})

/** The key includes the time, so that an untrusted record cannot occupy the key of the next number. */
const takeoverKey = ({ number, createdAt }: Takeover): string =>
  numberedKey(TAKEOVERS_PREFIX, number).replace(/json$/, `${formatKeyTimestamp(new Date(createdAt))}.json`)

/** Stores the signed record of a takeover. Idempotent. Throws KEY_MISSING without a signing key. */
export async function recordTakeover(context: CatalogContext, takeover: Takeover): Promise<void> {
  const { bytes } = signRecord(context, takeoverSchema, { format: 'holdfast/v1', type: 'takeover', ...takeover })
  await context.store.put(takeoverKey(takeover), bytes, { ifAbsent: true })
}

/** Returns the newest takeover whose record has a trusted signature and is stored under its own key, if any. */
export async function findTakeover(context: CatalogReadContext): Promise<Takeover | undefined> {
  for (const { key } of (await listOwnObjects(context.store, TAKEOVERS_PREFIX)).toReversed()) {
    const found = await readOrReport([], key, () => readRecord(context, takeoverSchema, key))
    if (!found || takeoverKey(found.record) !== key) continue
    const { number, createdAt, address, actor } = found.record
    return { number, createdAt, address, actor }
  }
  return undefined
}
