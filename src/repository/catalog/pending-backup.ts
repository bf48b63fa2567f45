/**
 * Stores the temporary state of a running backup: the reservation of its ID, and the staged result that awaits
 * publication.
 */
import { errors, ignoreErrorCodes } from '../../core/errors.ts'
import { type PointKind, formatPointId } from '../../core/points/ids.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import { readObject, type Store } from '../stores/store.ts'
import { listSourceObjects, pointPrefix, reservationKey } from './layout.ts'
import { summarizeObjects } from './list.ts'
import type { CachingContext } from './memory-cache.ts'
import { requireSigner } from './signed-records.ts'
import { blake3Hex } from './signing.ts'

const MAX_IDS_PER_SECOND = 100

/**
 * Reserves an unused recovery point ID for the time `at`, so that backups started in the same second get different IDs.
 * A retry by the same owner gets the same ID. Also caches the source's recovery points for the later steps of the
 * backup; see `listEarlierPoints`.
 */
export async function reserveId(
  context: CachingContext,
  source: string,
  kind: PointKind,
  at: Date,
  owner?: string,
): Promise<string> {
  // A backup that cannot sign its manifest fails here, before it reads the source.
  requireSigner(context)
  const { store } = context
  await store.checkId?.(0)
  for (let attempt = 1; attempt <= MAX_IDS_PER_SECOND; attempt++) {
    const id = formatPointId(at, kind, attempt)
    if (context.cache?.sources.get(source)?.points.has(id)) continue
    const key = reservationKey(source, id)
    const marker = Buffer.from(
      JSON.stringify({ format: 'holdfast/v1', type: 'reservation', source, id, at: at.toISOString(), owner }),
    )
    if ((await store.put(key, marker, { ifAbsent: true, isTemporary: true })) === 'exists') {
      if (owner !== undefined && (await readReservationOwner(store, key)) === owner) return id
      continue
    }
    // Creating the marker does not guarantee that the ID is free, because completed and partly deleted backups no
    // longer have a marker.
    const listing = await listSourceObjects(store, source)
    if (listing.objects.some((object) => object.id === id && object.key !== key)) {
      await store.delete(key)
      continue
    }
    if (context.cache) await summarizeObjects(context, listing)
    return id
  }
  throw errors.busy(
    `Cannot reserve a recovery point ID: ${MAX_IDS_PER_SECOND} other backups of ${source} began in the same second`,
    {
      object: source,
      next: 'start it again',
    },
  )
}

async function readReservationOwner(store: Store, key: string): Promise<unknown> {
  const marker = await readObject(store, key).catch(ignoreErrorCodes('NOT_FOUND'))
  return marker && (JSON.parse(marker.toString()) as { owner?: unknown }).owner
}

/**
 * The result of a driver's backup. It is stored in the repository until the manifest is published, so that the Temporal
 * workflow history holds only a reference.
 */
export type StagedBackup = BackupOutput & {
  versions: Record<string, string>
  startedAt: string
  /**
   * The completion time of an imported backup. Absent for other backups, which use the time when their manifest is
   * published.
   */
  completedAt?: string
  imported?: Manifest['imported']
  unappliedConfig?: Manifest['unappliedConfig']
  chunkIndex?: Manifest['chunkIndex']
  /** Set for a delta. `parents` is its whole chain, because the next backups need all of its indexes. */
  delta?: Pick<Manifest, 'parents' | 'deltaNumber'>
}

/** A staged backup, with the age recipients for which the worker that uploaded it has encrypted the data. */
type StagingRecord = StagedBackup & { recipients: string[] }

type BackupAttempt = { source: string; id: string; attempt: number }

const stagedKey = ({ source, id, attempt }: BackupAttempt): string =>
  `${pointPrefix(source, id)}progress.${attempt}.json`

/**
 * Stores the result of a backup attempt. Returns the digest that `readStagedBackup` checks, so that a tampered result
 * is never signed.
 */
export async function writeStagedBackup(store: Store, ref: BackupAttempt, staged: StagingRecord): Promise<string> {
  const bytes = Buffer.from(JSON.stringify(staged))
  await store.put(stagedKey(ref), bytes, { ifAbsent: false })
  return blake3Hex(bytes)
}

/**
 * Reads the staged result of a backup attempt.
 *
 * @throws NOT_FOUND if the attempt did not finish or its result was deleted.
 * @throws INTEGRITY if the content does not match the digest.
 */
export async function readStagedBackup(store: Store, ref: BackupAttempt & { digest: string }): Promise<StagingRecord> {
  const key = stagedKey(ref)
  const bytes = await readObject(store, key).catch(ignoreErrorCodes('NOT_FOUND'))
  if (!bytes)
    throw errors.notFound(`Cannot publish ${ref.id}: the staged backup is no longer in the repository`, {
      object: key,
      next: 'start the backup again',
    })
  if (blake3Hex(bytes) !== ref.digest)
    throw errors.integrity(`${key} was changed after the backup wrote it`, {
      object: key,
      next: 'find out who else writes to the repository, then start the backup again',
    })
  return JSON.parse(bytes.toString()) as StagingRecord
}
