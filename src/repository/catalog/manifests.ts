/** Publishes and reads manifests. A manifest is written once, after all of its artifacts are confirmed to be in the store. */
import { errors } from '../../core/errors.ts'
import { type Manifest, manifestSchema, type VerificationCheck } from '../../core/records.ts'
import { readObject, type StoreReader } from '../stores/store.ts'
import { mapConcurrently } from '../../process/concurrency.ts'
import { dataPrefix, manifestKey, reservationKey } from './layout.ts'
import { type CatalogContext, misplacedRecordError, parseSignedRecord, readRecord, signRecord } from './signed-records.ts'

/** A stored manifest with its object key and the BLAKE3 digest of its stored bytes. */
export interface PublishedManifest {
  manifest: Manifest
  digest: string
  key: string
}

export interface PublishOptions {
  /** Called just before the write. Throws if this attempt is stale, because its objects may be in the process of being deleted. */
  requireCurrent?(): Promise<void>
  /**
   * Returns true if the run was abandoned. A missing reservation then means that the backup was discarded, not published by another
   * attempt.
   */
  givenUp?(): Promise<boolean>
}

/**
 * Makes a recovery point visible. Idempotent within a run.
 *
 * @throws INTEGRITY if the stored artifacts do not match the manifest.
 * @throws STORE_CONFLICT if another run's manifest exists at the key.
 */
export async function publishManifest(
  context: CatalogContext,
  manifest: Manifest,
  { requireCurrent, givenUp }: PublishOptions = {},
): Promise<PublishedManifest> {
  const { source, id } = manifest
  const key = manifestKey(source, id)
  checkArtifactKeys(manifest, key)
  const { bytes, digest, signed } = signRecord(context, manifestSchema, manifest)
  await requireArtifacts(context, manifest, key, RETRY_HINTS.backup)
  await requireCurrent?.()
  const outcome = await context.store.put(key, bytes, { ifAbsent: true })
  if (outcome === 'created') {
    await withdrawIfIncomplete(context, manifest, key, RETRY_HINTS.backup, givenUp)
    return releaseReservation(context, { manifest: signed, digest, key })
  }
  const found = await findOwnManifest(context, manifest, key)
  if (found) return releaseReservation(context, found)
  throw errors.storeConflict(`Cannot write ${key}: another manifest was written there at the same time; it was kept`, { object: key })
}

/**
 * Publishes a replica by writing the manifest bytes that were signed in the original repository. Idempotent. Throws like `publishManifest`.
 */
export async function publishReplica(
  { store }: Pick<CatalogContext, 'store'>,
  { manifest, bytes }: { manifest: Manifest; bytes: Buffer },
  requireCurrent?: PublishOptions['requireCurrent'],
): Promise<void> {
  const key = manifestKey(manifest.source, manifest.id)
  await requireArtifacts({ store }, manifest, key, RETRY_HINTS.copy)
  await requireCurrent?.()
  if ((await store.put(key, bytes, { ifAbsent: true })) === 'created')
    await withdrawIfIncomplete({ store }, manifest, key, RETRY_HINTS.copy)
  else if (!(await readObject(store, key)).equals(bytes))
    throw errors.storeConflict(`Cannot write ${key} to ${store.name}: a different manifest is there; it was kept`, { object: key })
}

const RETRY_HINTS = { backup: 'start the backup again', copy: 'start the copy again' }

/** Reads a manifest and validates its signature, schema and location. Verification records refer to the returned `digest`. */
export async function readManifest(
  context: Pick<CatalogContext, 'store' | 'verifier'>,
  source: string,
  id: string,
): Promise<PublishedManifest> {
  const key = manifestKey(source, id)
  const { record, digest } = await readRecord(context, manifestSchema, key)
  if (record.source !== source || record.id !== id) throw misplacedRecordError(key, `it is the manifest of ${record.source} ${record.id}`)
  checkArtifactKeys(record, key)
  return { manifest: record, digest, key }
}

/** Throws INTEGRITY if a part is listed twice, or if an artifact lies outside this recovery point and its declared parents. */
function checkArtifactKeys({ source, id, artifacts, parents }: Manifest, key: string): void {
  const below = [id, ...parents].map((point) => dataPrefix(source, point))
  const parts = new Set<string>()
  for (const artifact of artifacts) {
    if (!below.some((prefix) => artifact.key.startsWith(prefix)))
      throw misplacedRecordError(key, `its part ${artifact.part} refers to ${artifact.key}, outside ${below.join(', ')}`)
    if (parts.has(artifact.part)) throw misplacedRecordError(key, `it lists the part ${artifact.part} twice`)
    parts.add(artifact.part)
  }
}

/**
 * Returns the manifest that an earlier attempt of this run published before its worker died. Timestamps may differ, but artifacts must
 * match.
 */
async function findOwnManifest(context: CatalogContext, manifest: Manifest, key: string): Promise<PublishedManifest | undefined> {
  if (!(await context.store.head(key))) return undefined
  const { record, digest } = parseSignedRecord(context.verifier, manifestSchema, key, await readObject(context.store, key))
  const same =
    record.workflowId === manifest.workflowId &&
    record.runId === manifest.runId &&
    fingerprintArtifacts(record) === fingerprintArtifacts(manifest)
  if (!same) {
    throw errors.storeConflict(
      `Cannot write ${key}: it holds the manifest of another run (${record.workflowId}, ${record.runId}); it was kept`,
      { object: key },
    )
  }
  return { manifest: record, digest, key }
}

function fingerprintArtifacts({ artifacts, reference }: Manifest): string {
  return JSON.stringify([artifacts.map(({ key, blake3 }) => [key, blake3]), reference?.label, reference?.manifestDigest])
}

type StoreContext = Pick<CatalogContext, 'store'>

async function requireArtifacts(context: StoreContext, manifest: Manifest, key: string, next: string): Promise<void> {
  const list = await describeMismatches(context, manifest)
  if (list === '') return
  throw errors.integrity(`Cannot publish ${key}: the objects in the repository are not those that it names: ${list}`, { object: key, next })
}

/**
 * Deletes a just-published manifest and throws INTEGRITY if its objects are missing.
 *
 * A worker can stall before the write and resume after its backup was discarded. `discardUnpublished` checks for a manifest after deleting
 * the objects, and this function checks the objects after writing the manifest. In either order, no recovery point without data remains
 * listed.
 */
async function withdrawIfIncomplete(
  context: StoreContext,
  manifest: Manifest,
  key: string,
  retryHint: string,
  givenUp?: PublishOptions['givenUp'],
): Promise<void> {
  const list = (await describeMismatches(context, manifest)) || (await describeLostReservation(context, manifest, givenUp))
  if (list === '') return
  const outcome = await context.store.delete(key)
  const now = outcome === 'locked' ? 'it is locked and could not be withdrawn' : 'it was withdrawn'
  throw errors.integrity(`the objects of ${key} were removed while it was published, and ${now}: ${list}`, {
    object: key,
    next: outcome === 'locked' ? `do not restore ${manifest.id}; delete it when its lock has ended` : retryHint,
  })
}

/** Detects a discarded backup that has no artifacts because an engine stores its data. Returns a description, or an empty string. */
async function describeLostReservation(
  { store }: StoreContext,
  { source, id, artifacts }: Manifest,
  givenUp: PublishOptions['givenUp'],
): Promise<string> {
  const reservation = reservationKey(source, id)
  if (artifacts.length > 0 || (await store.head(reservation)) || !(await givenUp?.())) return ''
  return `${reservation} is missing, and its run is stale`
}

/** Describes the stored objects that differ from the manifest. Returns an empty string if all match. */
async function describeMismatches({ store }: StoreContext, manifest: Manifest): Promise<string> {
  const wrong = (await checkStoredObjects(store, manifest)).filter(({ ok }) => !ok)
  return wrong.map(({ name, expected, actual }) => `${name}: ${actual} instead of ${expected}`).join('; ')
}

async function releaseReservation(context: CatalogContext, published: PublishedManifest): Promise<PublishedManifest> {
  await context.store.delete(reservationKey(published.manifest.source, published.manifest.id))
  return published
}

/** Returns one check per artifact without downloading it. Compares the size, and the CRC32 if both the manifest and the store have one. */
export async function checkStoredObjects(
  store: Pick<StoreReader, 'head'>,
  { artifacts }: Pick<Manifest, 'artifacts'>,
): Promise<VerificationCheck[]> {
  return mapConcurrently(artifacts, async ({ key, storedBytes, storeChecksum }) => {
    const found = await store.head(key)
    const canCompareCrc = storeChecksum !== undefined && found?.crc32 !== undefined
    const expected = `${storedBytes} bytes${canCompareCrc ? `, crc32 ${storeChecksum.value}` : ''}`
    const actual = found ? `${found.size} bytes${canCompareCrc ? `, crc32 ${found.crc32}` : ''}` : 'no object'
    return { name: key, ok: expected === actual, expected, actual }
  })
}
