/**
 * Replaces a damaged or missing object by a validated copy from another repository. The caller must hold the lock that
 * keeps retention away.
 */
import { Readable } from 'node:stream'
import type { RepairedObject } from '../../contract/repository-check.ts'
import {
  errors,
  hasErrorCode,
  type HoldfastError,
  ignoreErrorCodes,
  isIntegrityError,
  messageOf,
} from '../../core/errors.ts'
import { formatKeyTimestamp } from '../../core/points/ids.ts'
import type { StoredObject } from '../../core/records/schemas.ts'
import type { RepositoryOpener } from '../catalog/audit-replication.ts'
import { DAMAGED_ROOT } from '../catalog/layout.ts'
import { abortPendingUploads, type ObjectInfo, readObject, type Store, tolerateDeniedCleanup } from '../stores/store.ts'
import { downloadArtifact } from '../stream/download.ts'
import { type BandwidthLimiter, uploadStream } from '../stream/multipart-upload.ts'
import { tryRepositories } from '../try-repositories.ts'
import { type CheckedRecord, findFault, type InspectionOptions, readData } from './inspection.ts'

/** The repository to repair, and the others. */
export interface RepairJob extends InspectionOptions {
  repositories: RepositoryOpener
  /** The names of all other repositories. */
  others: string[]
  /** Receives the error of each of them that does not answer, so that only the first object waits for it. */
  unreachable: Map<string, HoldfastError>
  bandwidth?: BandwidthLimiter
  /** Throws if this attempt is stale. A newer one may have repaired the object. */
  requireCurrent(): Promise<void>
  /** Receives each object that was written and read back. */
  onRepaired(object: RepairedObject): void
}

/** The maximum number of damaged versions of one object that a repair removes. */
const MAX_VERSIONS = 10

/**
 * Repairs a data object, or a record with the data that it needs. Idempotent. Does nothing if the object is intact.
 *
 * @throws NOT_FOUND if no other repository has an intact copy.
 * @throws POINT_PROTECTED if the record was or may have been deleted on purpose. The details of both errors have
 *   `isRepairable` if another repository could not be read.
 * @throws OBJECT_LOCKED or STORE_DENIED if the store forbids the repair.
 */
export const repairObject = (job: RepairJob, target: CheckedRecord | StoredObject): Promise<void> =>
  'validate' in target ? repairRecord(job, target) : repairData(job, target)

async function repairData(job: RepairJob, object: StoredObject): Promise<void> {
  const { store, signal, intact } = job
  const { key } = object
  const read = (from: Store) => {
    let bytes = 0
    return readData(from, object, signal, (more) => {
      bytes += more
      job.onProgress({ phase: 'repair', bytes })
    })
  }
  if (!intact.has(key) && (await findFault(key, read(store)))) {
    const { from, copy } = await findCopy(job, key, (other) => read(other).then(() => other))
    const write = () => upload(job, key, async () => downloadArtifact(copy, object, { signal }).stream)
    await replace(job, { key, from }, read, write)
  }
  intact.add(key)
}

async function repairRecord(job: RepairJob, { key, validate, deletion }: CheckedRecord): Promise<void> {
  if (deletion) await refuseRevival(job, deletion)

  // The repair must write exactly the bytes that it has validated.
  const { from, copy } = await findCopy(job, key, async (other) => {
    const bytes = await readObject(other, key)
    const store = { ...other, get: async () => Readable.from([bytes]) }
    return { bytes, objects: await validate({ store, verifier: job.verifier }) }
  })

  // As in a backup, the record is written after its data.
  for (const object of copy.objects) await repairData(job, object).catch(ignoreErrorCodes('POINT_ARCHIVED'))
  await replace(
    job,
    { key, from },
    (store) => validate({ ...job, store }),
    () => job.store.put(key, copy.bytes, { ifAbsent: true }),
  )
}

/** Throws POINT_PROTECTED unless every other repository answers, and has no deletion record for this record. */
async function refuseRevival(job: RepairJob, { scope, key }: { scope: string; key: string }) {
  const { found, failures } = await tryOthers(job, async (name) => {
    const catalog = await job.repositories.catalog(name)
    await catalog.checkRepositoryId()
    return (await catalog.omitDeleted(scope, [key])).length === 0 ? name : undefined
  })
  if (found) throw errors.pointProtected(`${found} has a signed record of its deletion`, { object: key })
  for (const { repository, error } of failures)
    throw errors.pointProtected(`it is unknown whether ${repository} has a record of its deletion: ${error.message}`, {
      details: { isRepairable: true },
    })
}

/** Calls `read` for the other repositories, as `tryRepositories` does. */
async function tryOthers<T>({ others, unreachable }: RepairJob, read: (name: string) => Promise<T | undefined>) {
  const result = await tryRepositories(others, (name) =>
    unreachable.has(name) ? Promise.reject(unreachable.get(name)) : read(name),
  )
  for (const { repository, error } of result.failures)
    if (error.code === 'STORE_UNREACHABLE') unreachable.set(repository, error)
  return result
}

/** Returns the first other repository for which `read` succeeds, with its result. */
async function findCopy<Copy>(job: RepairJob, key: string, read: (store: Store) => Promise<Copy>) {
  const { found, failures } = await tryOthers(job, async (from) => {
    const store = await job.repositories.store(from)
    // A download would be resumed for a minute before it fails. On an unmounted disk, every object seems to be missing.
    if (!(await store.head(key))) await store.checkId?.(0).catch(ignoreErrorCodes('UPGRADE_REQUIRED'))
    return { from, copy: await read(store) }
  })
  if (found) return found

  // Only a repository that was read shows that it has no intact copy.
  const isRepairable = failures.some(({ error }) => error.code !== 'NOT_FOUND' && !isIntegrityError(error))
  const verdict = isRepairable ? 'it is unknown whether an intact copy exists' : 'no intact copy was found'
  const reasons = failures.map(({ repository, error }) => `${repository}: ${error.message}`)
  throw errors.notFound(`${verdict} (${reasons.join('; ') || 'there is no other repository'})`, {
    object: key,
    details: { isRepairable },
  })
}

/** Removes the damaged object, writes the copy, and reads it back. `read` throws unless the stored object is intact. */
async function replace(
  job: RepairJob,
  { key, from }: RepairedObject,
  read: (store: Store) => Promise<unknown>,
  write: () => Promise<unknown>,
): Promise<void> {
  let savedAs: string | undefined
  let lastChange: 'write' | 'uncover' | undefined
  // In a versioned bucket, a deletion can uncover an earlier version, which may be intact or damaged too.
  for (let changes = 0; changes <= MAX_VERSIONS; changes++) {
    const fault = await findFault(key, read(job.store))
    const origin = lastChange === 'write' ? from : 'a version in the same store'
    if (!fault) return lastChange && job.onRepaired({ key, from: origin, savedAs })

    const damaged = fault.isMissing ? undefined : await job.store.head(key)
    const isWriteIgnored: boolean = !damaged && lastChange === 'write'
    await job.requireCurrent()
    if (damaged) savedAs = await setAside(job, damaged, read)
    else await (isWriteIgnored ? removeDeleteMarkers(job.store, key) : write())
    lastChange = damaged || isWriteIgnored ? 'uncover' : 'write'
  }
  throw errors.integrity(`it is still damaged after it was replaced. Check the storage of ${job.store.name}`, {
    object: key,
  })
}

/** versitygw 1.8 refuses a create-only write over a delete marker: findings/versitygw-create-over-marker.sh. */
async function removeDeleteMarkers({ versions }: Store, key: string): Promise<void> {
  for await (const history of versions?.list(key) ?? [])
    if (history.key === key && history.versions[0]) await versions?.restore(history, history.versions[0])
}

/** Saves the bytes of a damaged object, deletes it, and returns the key of the saved bytes. */
async function setAside(
  job: RepairJob,
  { key, modified, size }: ObjectInfo,
  read: (store: Store) => Promise<unknown>,
): Promise<string> {
  const { store, signal } = job
  const fallback = 'Restores use the replica meanwhile'
  const lockedError = () => errors.objectLocked(`an object lock forbids its replacement. ${fallback}`, { object: key })
  if (await store.locks?.isLocked(key)) throw lockedError()

  const savedAs = `${DAMAGED_ROOT}${formatKeyTimestamp(modified)}-${size}/${key}`
  try {
    if (!(await store.head(savedAs))) await upload(job, savedAs, () => store.get(key, { signal }))
  } catch (cause) {
    if (signal.aborted) throw cause
    throw errors.storeDenied(`its damaged bytes cannot be saved first: ${messageOf(cause)}. ${fallback}`, { cause })
  }

  // A read can fail by chance, and a replication may have replaced the object meanwhile.
  const isConfirmed = await findFault(key, read({ ...store, get: (_, options) => store.get(savedAs, options) }))
  if (!isConfirmed || (await store.head(key))?.modified.getTime() !== modified.getTime()) return savedAs

  // The witness is not told of the deletion, so that an interruption leaves a record that is known to be missing.
  await job.requireCurrent()
  const outcome = await store.delete(key, { isExpected: true, isBatched: true }).catch((cause: unknown) => {
    throw hasErrorCode(cause, 'STORE_DENIED') ? errors.storeDenied(`${cause.message}. ${fallback}`, { cause }) : cause
  })
  if (outcome === 'locked') throw lockedError()
  return savedAs
}

/** Uploads an object, unless another attempt is faster. */
async function upload({ store, signal, bandwidth, onProgress }: RepairJob, key: string, open: () => Promise<Readable>) {
  await abortPendingUploads(tolerateDeniedCleanup(store), key)
  const onStored = ({ bytes }: { bytes: number }) => onProgress({ phase: 'repair', bytes })
  await uploadStream(store, key, await open(), { signal, bandwidth, onStored }).catch(
    ignoreErrorCodes('STORE_CONFLICT'),
  )
}
