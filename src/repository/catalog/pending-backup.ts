/** Stores the temporary state of a running backup: the reservation of its ID, and the staged result that awaits publication. */
import { blake3 } from '@napi-rs/blake-hash'
import { errors } from '../../core/errors.ts'
import { type PointKind, formatPointId } from '../../core/ids.ts'
import type { Manifest } from '../../core/records.ts'
import type { BackupOutput } from '../../drivers/job.ts'
import { readObject, type Store } from '../stores/store.ts'
import { pointPrefix, reservationKey } from './layout.ts'
import { type CatalogContext, isNotFoundError } from './signed-records.ts'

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
  throw errors.busy(`Cannot name the recovery point: ${MAX_IDS_PER_SECOND} others of ${source} began in the same second`, {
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

/** A driver's backup result. It waits in the repository until publication, so that the workflow history carries only a reference to it. */
export type StagedBackup = BackupOutput & {
  versions: Record<string, string>
  startedAt: string
  /** Set only for imported backups. Other backups complete at the time of publication. */
  completedAt?: string
  imported?: Manifest['imported']
}

export const stagedKey = (source: string, id: string, attempt: number): string => `holdfast/v1/${source}/${id}/capture.${attempt}.json`

/** Stores the result of a backup attempt. Returns the digest that `readStagedBackup` checks, so that a tampered result is never signed. */
export async function writeStagedBackup(
  store: Store,
  ref: { source: string; id: string; attempt: number },
  captured: StagedBackup,
): Promise<string> {
  const bytes = Buffer.from(JSON.stringify(captured))
  await store.put(stagedKey(ref.source, ref.id, ref.attempt), bytes, { ifAbsent: false })
  return blake3(bytes).toString('hex')
}

/**
 * Reads the staged result of a backup attempt.
 *
 * @throws NOT_FOUND if the attempt did not finish or its result was deleted.
 * @throws INTEGRITY if the content does not match the digest.
 */
export async function readStagedBackup(
  store: Store,
  ref: { source: string; id: string; attempt: number; digest: string },
): Promise<StagedBackup> {
  const key = stagedKey(ref.source, ref.id, ref.attempt)
  if (!(await store.head(key)))
    throw errors.notFound(`Cannot publish ${ref.id}: what was captured is no longer in the repository`, {
      object: key,
      next: 'start the backup again',
    })
  const bytes = await readObject(store, key)
  if (blake3(bytes).toString('hex') !== ref.digest)
    throw errors.integrity(`${key} was changed after it was captured`, {
      object: key,
      next: 'find out who else writes to the repository, then start the backup again',
    })
  return JSON.parse(bytes.toString()) as StagedBackup
}
