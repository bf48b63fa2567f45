/** Stores the temporary state of a running backup: the reservation of its ID, and the staged result that awaits publication. */
import { HoldfastError } from '../core/errors.ts'
import { type PointKind, formatPointId } from '../core/ids.ts'
import { readObject } from '../storage/store.ts'
import { pointPrefix, reservationKey } from './keys.ts'
import { type CatalogContext, isNotFoundError } from './records.ts'

const MAX_IDS_PER_SECOND = 100

/**
 * Reserves an unused recovery point ID for the time `at`, so that backups started in the same second get different IDs. A retry by the same
 * owner gets the same ID.
 */
export async function reserveId(
  { store }: Pick<CatalogContext, 'store'>,
  source: string,
  kind: PointKind,
  at: Date,
  owner?: string,
): Promise<string> {
  for (let attempt = 1; attempt <= MAX_IDS_PER_SECOND; attempt++) {
    const id = formatPointId(at, kind, attempt)
    const key = reservationKey(source, id)
    const mark = Buffer.from(
      JSON.stringify({
        format: 'holdfast/v1',
        type: 'reservation',
        source,
        id,
        at: at.toISOString(),
        ...(owner === undefined ? {} : { owner }),
      }),
    )
    if ((await store.put(key, mark, { ifAbsent: true })) === 'exists') {
      if (owner !== undefined && (await readReservationOwner(store, key)) === owner) return id
      continue
    }
    if (!(await isIdInUse(store, pointPrefix(source, id), key))) return id
    await store.delete(key)
  }
  throw new HoldfastError('BUSY', `Cannot name the recovery point: ${MAX_IDS_PER_SECOND} others of ${source} began in the same second`, {
    object: source,
    next: 'start it again',
  })
}

/** Returns true if other objects exist under the ID. Published and partly deleted recovery points have no reservation. */
async function isIdInUse(store: CatalogContext['store'], prefix: string, reservation: string): Promise<boolean> {
  for await (const { key } of store.list(prefix)) if (key !== reservation) return true
  return false
}

async function readReservationOwner(store: CatalogContext['store'], key: string): Promise<unknown> {
  try {
    return (JSON.parse(String(await readObject(store, key))) as { owner?: unknown }).owner
  } catch (error) {
    if (isNotFoundError(error)) return undefined
    throw error
  }
}
