/** Reads and writes the signed results of repository checks. The newest one has all damage that is known. */
import { z } from 'zod'
import type { ScopeDamage } from '../../contract/repository-check.ts'
import { defineRecord, isoTime } from '../../core/records/schemas.ts'
import { CHECKS_PREFIX, listOwnObjects, timestampedKey } from './layout.ts'
import { type CatalogContext, readOrReport, readRecord, signRecord } from './signed-records.ts'

const checkSchema = defineRecord('check', {
  repositoryId: z.string().optional(),
  at: isoTime,
  /** The rotating part that this or an earlier check has read last, or 0. */
  lastPart: z.number().int(),
  damaged: z.array(z.custom<ScopeDamage>()),
})
/** The result that a check stores in the repository for the status and for the next check. */
export type RecordedCheck = Pick<z.infer<typeof checkSchema>, 'at' | 'lastPart' | 'damaged'>

/** Stores the result of a check. Idempotent for the same time. Throws KEY_MISSING without a signing key. */
export async function recordCheck(context: CatalogContext, check: RecordedCheck): Promise<void> {
  const { store, repositoryId } = context
  const { bytes } = signRecord(context, checkSchema, { format: 'holdfast/v1', type: 'check', repositoryId, ...check })
  await store.put(timestampedKey(CHECKS_PREFIX, check.at), bytes, { ifAbsent: true })
}

/** Returns the newest trusted result for this repository that is stored under its own key, if any. */
export async function findLastCheck(context: CatalogContext): Promise<RecordedCheck | undefined> {
  for (const { key } of (await listOwnObjects(context.store, CHECKS_PREFIX)).toReversed()) {
    const { record } = (await readOrReport([], key, () => readRecord(context, checkSchema, key))) ?? {}
    const isOwn = record?.repositoryId === (context.repositoryId ?? record?.repositoryId)
    if (record && isOwn && key === timestampedKey(CHECKS_PREFIX, record.at)) return record
  }
  return undefined
}
