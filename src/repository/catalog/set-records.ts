/** Reads and writes recovery set records, which are stored in every repository that has a member of the set. */
import { errors, type HoldfastError, isUnusableRecordError } from '../../core/errors.ts'
import { type SetRecord, setRecordSchema } from '../../core/points/sets.ts'
import { findMissingSets } from './completeness.ts'
import { listOwnObjects, SETS_PREFIX } from './layout.ts'
import {
  type CatalogContext,
  misplacedRecordError,
  readRecord,
  signRecord,
  type CatalogReadContext,
} from './signed-records.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { formatNameTimestamp } from '../../core/points/ids.ts'

const SET_ID_PATTERN = /^\d{8}_\d{6}_[a-z0-9][a-z0-9_-]*$/

/** Returns a recovery set ID such as `20251018_214530_everything`. The time is UTC, so IDs sort chronologically. */
export const formatSetId = (set: string, at: Date): string => `${formatNameTimestamp(at)}_${set}`

function setRecordKey(id: string): string {
  if (SET_ID_PATTERN.test(id)) return `${SETS_PREFIX}${id}.json`
  throw errors.inputInvalid(`"${id}" is not a valid recovery set ID, such as 20251018_214530_everything`, {
    object: id,
  })
}

/** Stores a recovery set record. Idempotent within a run. Throws STORE_CONFLICT if another run has used the ID. */
export async function publishSet(context: CatalogContext, record: SetRecord): Promise<void> {
  const key = setRecordKey(record.id)
  const { bytes } = signRecord(context, setRecordSchema, record)
  if ((await context.store.put(key, bytes, { ifAbsent: true })) === 'created') return
  if ((await readSet(context, key)).record.runId === record.runId) return
  throw errors.storeConflict(`Cannot write ${key}: another recovery set began in the same second`, {
    object: key,
    next: 'start it again',
  })
}

/** Reads the recovery set record at a key, with its stored bytes. Throws NOT_FOUND, SIGNATURE_INVALID or INTEGRITY. */
export async function readSet(context: CatalogReadContext, key: string): Promise<{ record: SetRecord; bytes: Buffer }> {
  const { record, bytes } = await readRecord(context, setRecordSchema, key)
  if (key !== `${SETS_PREFIX}${record.id}.json`) throw misplacedRecordError(key, `it is the record of ${record.id}`)
  return { record, bytes }
}

/**
 * Lists recovery sets, newest first, optionally filtered by set name.
 *
 * @param onInvalid - Receives the error of each record that is invalid or needs a newer version, and is then skipped.
 *   Without it, that error is thrown. In a worker, it also receives an INTEGRITY error for each record that is gone
 *   without a signed deletion.
 */
export async function listSets(context: CatalogContext, set?: string, onInvalid?: (error: HoldfastError) => void) {
  for (const key of await findMissingSets(context))
    onInvalid?.(
      errors.integrity(`${SETS_PREFIX}${key} is missing, and has no signed deletion`, {
        object: key,
        next: 'holdfast audit verify',
      }),
    )
  const records = await mapConcurrently(await listOwnObjects(context.store, SETS_PREFIX), async ({ key }) => {
    try {
      const { record } = await readSet(context, key)
      return set === undefined || record.set === set ? [record] : []
    } catch (error) {
      if (!onInvalid || !isUnusableRecordError(error)) throw error
      onInvalid(error)
      return []
    }
  })
  return records.flat().reverse()
}
