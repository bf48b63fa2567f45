/**
 * Publishes and reads manifests. A manifest is written once, after all of its artifacts are confirmed to be in the
 * store.
 */
import { errors, type HoldfastError, ignoreErrorCodes } from '../../core/errors.ts'
import { listStoredObjects, type Manifest, manifestSchema, type VerificationCheck } from '../../core/records/schemas.ts'
import type { StoreReader, Store } from '../stores/store.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { dataPrefix, listOwnerIds, manifestKey, reservationKey, type SourceObjects } from './layout.ts'
import {
  type CatalogContext,
  misplacedRecordError,
  readRecord,
  signRecord,
  type CatalogReadContext,
} from './signed-records.ts'

/** A stored manifest with its object key and the BLAKE3 digest of its stored bytes. */
export interface PublishedManifest {
  manifest: Manifest
  digest: string
  key: string
}

export interface PublishOptions {
  /**
   * Called just before the manifest is written. Must throw if this activity attempt has timed out or was replaced by a
   * retry, because the objects that the attempt uploaded may already be in the process of being deleted.
   */
  requireCurrent?(): Promise<void>
  /**
   * Returns true if the workflow has given up on this backup. Used to find out why the marker object that reserves the
   * backup's ID is missing: either an abandoned backup was cleaned up, or another attempt has published the backup.
   */
  isAbandoned?(): Promise<boolean>
  /**
   * Lists the source after the manifest was written. The second check of the artifacts then needs no request per
   * artifact.
   */
  list?(): Promise<SourceObjects>
}

/**
 * Publishes a recovery point: signs and writes its manifest, then deletes the reservation of its ID. This is the last
 * step of a backup. Idempotent within a run.
 *
 * @throws INTEGRITY if the stored artifacts do not match the manifest.
 * @throws STORE_CONFLICT if another run's manifest exists at the key.
 */
export async function publishManifest(
  context: CatalogContext,
  manifest: Manifest,
  options?: PublishOptions,
): Promise<PublishedManifest> {
  const { source, id } = manifest
  const key = manifestKey(source, id)
  checkArtifactKeys(manifest, key)
  const { bytes, digest, signed } = signRecord(context, manifestSchema, manifest)
  // The reservation is deleted before the listing, so that either the listing or a stale attempt itself finds that
  // attempt's leftovers.
  const afterWrite = () => context.store.delete(reservationKey(source, id), { isExpected: true })
  const isCreated = await writeManifest(context.store, manifest, bytes, {
    ...options,
    afterWrite,
    next: 'start the backup again',
  })
  if (isCreated) return { manifest: signed, digest, key }
  const published = await readOwnManifest(context, manifest, key)
  await afterWrite()
  return published
}

interface WriteOptions extends PublishOptions {
  /** The advice for the operator that errors include. */
  next: string
  /** Called between the write and the second check. */
  afterWrite?(): Promise<unknown>
}

/**
 * Writes a signed manifest. Checks that the backup's artifacts exist, both before and after the write.
 *
 * The second check is needed because a concurrent cleanup (`discardUnpublished`) may delete the artifacts. The cleanup
 * in turn checks for a manifest after deleting them. Whichever finishes last detects the conflict, so no manifest
 * remains without its data. `deletePoint` and the check of the base's manifest exclude each other in the same way.
 *
 * @returns False if a manifest already exists for this recovery point. The existing manifest is kept.
 * @throws INTEGRITY if an artifact is missing or differs. If the second check fails, the new manifest is deleted,
 *   unless an object lock prevents that.
 */
export async function writeManifest(store: Store, manifest: Manifest, bytes: Buffer, options: WriteOptions) {
  const { requireCurrent, isAbandoned, next } = options
  const key = manifestKey(manifest.source, manifest.id)
  const mismatches = await describeMismatches(store, manifest)
  if (mismatches) {
    const message = `Cannot publish ${key}: the stored objects do not match the manifest: ${mismatches}`
    throw errors.integrity(message, { object: key, next })
  }
  await requireCurrent?.()
  if ((await store.put(key, bytes, { ifAbsent: true })) === 'exists') return false

  const damage =
    (await describeLostReservation(store, manifest, isAbandoned)) || (await recheckArtifacts(store, manifest, options))
  if (!damage) return true
  const isLocked = (await store.delete(key)) === 'locked'
  const state = isLocked ? 'the manifest is locked and could not be deleted' : 'the manifest was deleted'
  throw errors.integrity(`the objects of ${key} were deleted during publication, and ${state}: ${damage}`, {
    object: key,
    next: isLocked ? `do not restore ${manifest.id}; delete it after its object lock expires` : next,
  })
}

async function recheckArtifacts(store: Store, manifest: Manifest, { afterWrite, list }: WriteOptions): Promise<string> {
  await afterWrite?.()
  const listed = new Map((await list?.())?.objects.map((object) => [object.key, object]))
  return describeMismatches({ head: async (key) => listed.get(key) ?? store.head(key) }, manifest)
}

/**
 * Reads a manifest and validates its signature, schema and location. Verification records refer to the returned
 * `digest`.
 */
export async function readManifest(
  context: CatalogReadContext,
  source: string,
  id: string,
): Promise<PublishedManifest> {
  const key = manifestKey(source, id)
  const { record, digest } = await readRecord(context, manifestSchema, key)
  if (record.source !== source || record.id !== id)
    throw misplacedRecordError(key, `it is the manifest of ${record.source} ${record.id}`)
  checkArtifactKeys(record, key)
  return { manifest: record, digest, key }
}

/** Creates the NOT_FOUND error for a recovery point that has no manifest. */
export function pointNotFoundError(source: string, id: string, cause?: unknown): HoldfastError {
  return errors.notFound(`${source} has no recovery point ${id}`, {
    object: id,
    next: `holdfast point list ${source}`,
    cause,
  })
}

/**
 * Throws INTEGRITY if a manifest lists an artifact name twice, or refers to an object that belongs neither to its own
 * recovery point nor to a declared parent (an earlier recovery point whose data it reuses).
 */
function checkArtifactKeys({ source, id, artifacts, chunkIndex, parents }: Manifest, key: string): void {
  const allowedPrefixes = [id, ...parents].map((point) => dataPrefix(source, point))
  const parts = new Set<string>()
  for (const artifact of chunkIndex ? [...artifacts, chunkIndex] : artifacts) {
    for (const object of [artifact, ...(artifact.bases ?? [])])
      if (!allowedPrefixes.some((prefix) => object.key.startsWith(prefix)))
        throw misplacedRecordError(
          key,
          `its part ${artifact.part} refers to ${object.key}, outside ${allowedPrefixes.join(', ')}`,
        )
    if (parts.has(artifact.part)) throw misplacedRecordError(key, `it lists the part ${artifact.part} twice`)
    parts.add(artifact.part)
  }
}

/**
 * Reads the existing manifest and returns it if an earlier attempt of this run published it. Timestamps may differ, but
 * the artifacts must match. Throws STORE_CONFLICT otherwise.
 */
async function readOwnManifest(context: CatalogContext, manifest: Manifest, key: string): Promise<PublishedManifest> {
  const conflict = (reason: string) =>
    errors.storeConflict(`Cannot write ${key}: ${reason}; it was not overwritten`, { object: key })
  const existing = await readRecord(context, manifestSchema, key).catch(ignoreErrorCodes('NOT_FOUND'))
  if (!existing) throw conflict('another manifest was written to this key concurrently')
  const { record, digest } = existing
  if (fingerprintRun(record) === fingerprintRun(manifest)) return { manifest: record, digest, key }
  throw conflict(`it holds the manifest of another run (${record.workflowId}, ${record.runId})`)
}

function fingerprintRun({ workflowId, runId, artifacts, reference }: Manifest): string {
  return JSON.stringify([
    workflowId,
    runId,
    artifacts.map(({ key, blake3 }) => [key, blake3]),
    reference?.label,
    reference?.manifestDigest,
  ])
}

/**
 * Detects whether a cleanup has deleted a backup that has no artifacts in the repository, such as a pgBackRest backup.
 * For such a backup, the only evidence is that the marker object that reserves its ID is missing.
 *
 * @returns A description of the problem, or an empty string if there is none.
 */
async function describeLostReservation(
  store: Store,
  { source, id, artifacts }: Manifest,
  isAbandoned: PublishOptions['isAbandoned'],
) {
  const reservation = reservationKey(source, id)
  if (artifacts.length > 0 || (await store.head(reservation)) || !(await isAbandoned?.())) return ''
  return `${reservation} is missing, and its run is stale`
}

/**
 * Describes the stored objects that differ from the manifest, and the deleted bases. Returns an empty string if all
 * match.
 */
async function describeMismatches(store: Pick<StoreReader, 'head'>, manifest: Manifest): Promise<string> {
  const checks = await checkStoredObjects(store, manifest)
  const mismatches = checks.flatMap(({ ok, name, expected, actual }) =>
    ok ? [] : `${name}: ${actual} instead of ${expected}`,
  )
  // A deletion removes the manifest first, so the objects of a base can still exist although they are about to be
  // deleted.
  const owners = listOwnerIds(checks.map(({ name }) => name)).filter((id) => id !== manifest.id)
  const bases = manifest.deltaNumber ? manifest.parents : owners
  const deleted = await mapConcurrently(bases, async (id) =>
    (await store.head(manifestKey(manifest.source, id))) ? [] : `its base ${id} was deleted`,
  )
  return [...deleted.flat(), ...mismatches].join('; ')
}

/**
 * Checks each object that a restore needs against the store's metadata, without a download. Compares the size, and also
 * the CRC32 if both the manifest and the store have one. Each check is named after the object's key.
 */
export async function checkStoredObjects(
  store: Pick<StoreReader, 'head'>,
  manifest: Pick<Manifest, 'artifacts'>,
): Promise<VerificationCheck[]> {
  return mapConcurrently(listStoredObjects(manifest), async ({ key, storedBytes, storeChecksum }) => {
    const stored = await store.head(key)
    const canCompareCrc = storeChecksum !== undefined && stored?.crc32 !== undefined
    const expected = `${storedBytes} bytes${canCompareCrc ? `, crc32 ${storeChecksum.value}` : ''}`
    const actual = stored ? `${stored.size} bytes${canCompareCrc ? `, crc32 ${stored.crc32}` : ''}` : 'no object'
    return { id: 'stored-object', object: key, name: key, ok: expected === actual, expected, actual }
  })
}
