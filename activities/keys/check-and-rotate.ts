/**
 * Activities that check that old recovery points can still be decrypted, and rotate their keys to the current
 * recipients.
 */
import { mapConcurrently } from '../../src/util/concurrency/parallel.ts'
import { listOwnEncryptedArtifacts } from '../../src/repository/catalog/annotations.ts'
import { listRecipients } from '../../src/repository/key-files.ts'
import { listSourceRepositories } from '../../src/config/lookup.ts'
import type { DecryptionCheck, KeyCheck, RotationReport } from '../../src/contract/results.ts'
import {
  amendError,
  errors,
  hasErrorCode,
  HoldfastError,
  ignoreErrorCodes,
  isUnusableRecordError,
} from '../../src/core/errors.ts'
import { type Artifact, listStoredObjects } from '../../src/core/records/schemas.ts'
import { findArchiveClass } from '../../src/core/retention/storage-classes.ts'
import {
  type AgeIdentity,
  buildAgeHeader,
  decodeRecipient,
  readAgeHeader,
  readAgeIdentities,
  unwrapFileKey,
} from '../../src/repository/stream/key-rotation.ts'
import { checkDecryptable } from '../../src/repository/stream/artifact-source.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { type AttemptContext, withContext } from '../runtime/heartbeat-context.ts'
import { getSourceConfig, openRecoveryPoint, openSourceRepository, type Services } from '../runtime/services.ts'
import { needsUpgrade } from '../../src/repository/catalog/signed-records.ts'
import { parsePointKey } from '../../src/repository/catalog/layout.ts'
import { formatShortList, plural } from '../../src/core/format.ts'
import { inspectHeaders } from './inspect-headers.ts'

type RotationProblem = RotationReport['problems'][number]

/**
 * Identifies the repository for a key operation: the source's own repository, or the replica repository named in
 * `repository`.
 */
interface KeyLocation {
  services: Services
  context: AttemptContext
  source: string
  repository?: string
}

interface PointRecipients {
  id: string
  /** The age recipients (public keys) for which the recovery point is encrypted. */
  readers: string[]
}

/** Maximum number of ids and problems that a report lists. */
const MAX_LISTED = 20
/**
 * Maximum number of archived recovery points to retrieve in one run, because each adds events to the workflow history.
 * The next run handles the rest.
 */
const MAX_RETRIEVED_PER_RUN = 500

/** The activities that check and rotate encryption keys. */
export type KeyActivities = ReturnType<typeof createKeyActivities>

/** Creates the activities that check and rotate encryption keys. */
export function createKeyActivities(services: Services) {
  return {
    /**
     * Decrypts the smallest encrypted artifact of the oldest readable recovery point in each repository, and tries
     * the header of every other one.
     *
     * @throws KEY_WRONG, KEY_MISSING or INTEGRITY if one cannot be decrypted, or not with the key that its records name.
     */
    checkKeys: withContext(async ({ source }: { source: string }, context): Promise<KeyCheck> => {
      const own = await checkRepositoryKeys({ services, context, source })
      const replicas = []
      for (const repository of listReplicaRepositories(services, source))
        replicas.push({ repository, ...(await checkRepositoryKeys({ services, context, source, repository })) })
      return { source, ...own, replicas: replicas.length > 0 ? replicas : undefined }
    }),

    rotateKeys: withContext((input: RotationRequest, context) => rotateKeys(services, context, input)),
  }
}

const listReplicaRepositories = ({ config }: Services, source: string) =>
  listSourceRepositories(getSourceConfig(config, source)).slice(1)

async function checkRepositoryKeys(location: KeyLocation): Promise<DecryptionCheck> {
  const oldest = await decryptOldest(location)
  if (oldest.point !== undefined) await checkHeaders(location)
  return oldest
}

/**
 * Tries the header of each recovery point that is not archived. Damaged objects and records are left to the check of the
 * repository.
 *
 * @throws KEY_WRONG if the worker's identities open none, or a header contradicts a record that names a configured key.
 */
async function checkHeaders({ services, context, source, repository }: KeyLocation): Promise<void> {
  const { encryption } = services.config
  const opened = await openSourceRepository(services, source, repository)
  const points = await opened.catalog.listPoints(source)
  const identities =
    (await readAgeIdentities(encryption.identityFile ?? '').catch(ignoreErrorCodes('KEY_MISSING'))) ?? []
  const misrecorded: string[] = []
  const unreadable: string[] = []
  const check = async (id: string) => {
    context.onProgress({ phase: `try the header of ${id}` })
    const { manifest, readOptions } = await openRecoveryPoint(services, { source, id, repository }, context.signal)
    const readers = await inspectHeaders(opened, manifest, identities)
    const [artifact] = listOwnEncryptedArtifacts(manifest)
    if (!readers?.isRead || !artifact) return
    const { recorded, credible, openedBy } = readers
    if (listRecipients(encryption).some((key) => recorded.includes(key) && !credible.includes(key)))
      misrecorded.push(id)
    // Only the age program can try the other kinds of keys.
    else if (openedBy.length === 0) await checkDecryptable(artifact, { ...readOptions, wholeUpTo: 0 })
  }
  await mapConcurrently(
    points.filter((point) => findArchiveClass(point, points) === undefined),
    ({ id }) =>
      check(id).catch((error: unknown) => {
        if (hasErrorCode(error, 'KEY_WRONG')) unreadable.push(id)
        else if (!isUnusableRecordError(error) && !hasErrorCode(error, 'NOT_FOUND', 'POINT_ARCHIVED')) throw error
      }),
  )

  const failed = misrecorded.length > 0 ? misrecorded : unreadable
  if (failed.length === 0) return
  const subject = `${plural(failed.length, 'recovery point')} of ${source}${repository ? ` in ${repository}` : ''}`
  const problem =
    misrecorded.length > 0
      ? `The data of ${subject} is encrypted for other keys than the manifest says`
      : `Cannot decrypt ${subject} with the age identity of this worker`
  const replicate = repository ? ` && holdfast point replicate ${source} --to ${repository}` : ''
  throw errors.keyWrong(`${problem}: ${formatShortList(failed.sort())}`, {
    object: failed[0],
    next: `keep every earlier identity, put them all into encryption.identityFile, then run: holdfast keys rotate ${source}${replicate}`,
  })
}

async function decryptOldest({ services, context, source, repository }: KeyLocation): Promise<DecryptionCheck> {
  const { catalog } = await openSourceRepository(services, source, repository)
  const points = await catalog.listPoints(source)
  const readable = points.filter((point) => findArchiveClass(point, points) === undefined)
  const archived = points.length - readable.length || undefined
  for (const { id } of readable) {
    const { manifest, readOptions } = await openRecoveryPoint(services, { source, id, repository }, context.signal)
    const [smallest] = listStoredObjects(manifest)
      .filter(({ encryption }) => encryption === 'age')
      .sort((a, b) => a.storedBytes - b.storedBytes)
    if (!smallest) continue
    context.onProgress({ phase: `decrypt ${smallest.key}` })
    const extent = await checkDecryptable(smallest, readOptions).catch((error: unknown) => {
      if (repository === undefined || !hasErrorCode(error, 'KEY_WRONG')) throw error
      // A rotation writes its key rotation records to the source's own repository, so they must be replicated too.
      throw amendError(error, {
        message: `${error.message} in ${repository}`,
        next: `put the earlier identity into encryption.identityFile, then run: holdfast keys rotate ${source} && holdfast point replicate ${source} --to ${repository}`,
      })
    })
    return { point: id, part: smallest.part, extent, archived }
  }
  return { archived }
}

interface RotationRequest {
  source: string
  dryRun: boolean
  /**
   * True if the workflow will request the retrieval of recovery points from cold storage, such as S3 Glacier, to rotate
   * their keys.
   */
  retrieve?: boolean
}

/**
 * Makes a source's recovery points decryptable by the configured recipients (age public keys). Only the file keys are
 * encrypted again, and stored in a key rotation record next to each recovery point. The backup data is not rewritten.
 *
 * Idempotent: skips recovery points whose records name all recipients, unless a header contradicts those records.
 */
async function rotateKeys(
  services: Services,
  context: AttemptContext,
  { source, dryRun, retrieve }: RotationRequest,
): Promise<RotationReport> {
  const recipients = listRecipients(services.config.encryption)
  for (const recipient of recipients) decodeRecipient(recipient)
  const { identityFile } = services.config.encryption
  const readIdentities = async () => (identityFile === undefined ? undefined : readAgeIdentities(identityFile))
  const identities = await readIdentities().catch(dryRun ? ignoreErrorCodes('KEY_MISSING') : undefined)
  const seen = new Set<string>()
  const encrypted: PointRecipients[] = []
  const rotated: string[] = []
  const problems: RotationProblem[] = []
  const toRetrieve: RotationReport['toRetrieve'] = []
  // The next replication run copies key rotation records to the replicas. Only recovery points that exist solely in a
  // replica are rotated in that repository.
  for (const repository of [undefined, ...listReplicaRepositories(services, source)]) {
    const location = { services, context, source, repository }
    const { store, catalog } = await openSourceRepository(services, source, repository)
    await catalog.checkRepositoryId()
    const { points: all, problems: unreadable } = await catalog.scan(source)
    // The old key must be kept for recovery points that this version cannot list.
    for (const { key, code, message } of unreadable.filter(needsUpgrade)) {
      const point = parsePointKey(key)
      if (point?.kind === 'manifest') problems.push({ id: point.id, repository, code, message })
    }
    const unseen = all.filter(({ id }) => !seen.has(id))
    for (const { id } of unseen) seen.add(id)
    const listed = await mapConcurrently(unseen, async (point) => {
      try {
        const { manifest } = await catalog.readManifest(source, point.id)
        context.onProgress({ phase: `try the header of ${point.id}` })
        const found = await inspectHeaders({ store, catalog }, manifest, identities ?? [])
        return found ? [{ ...point, ...found, readers: [...new Set([...found.recorded, ...found.openedBy])] }] : []
      } catch (error) {
        problems.push(toRotationProblem(location, point.id, error))
        return []
      }
    })
    encrypted.push(...listed.flat())
    const outdated = listed
      .flat()
      .filter(({ credible }) => recipients.some((recipient) => !credible.includes(recipient)))
    // Without an identity, even a rotation that has nothing to do could not say that the records are true.
    const rewrap =
      dryRun || listed.flat().length === 0 ? undefined : await createRewrapper(location, recipients, identities)
    for (const point of outdated) {
      const { id } = point
      context.onProgress({ phase: `rotate the keys of ${id}`, parts: rotated.length })
      const problem = await rewrap?.(id).catch((error: unknown) => toRotationProblem(location, id, error))
      if (!problem) rotated.push(id)
      else if (retrieve && problem.code === 'POINT_ARCHIVED')
        toRetrieve.push({ id, repository, archived: findArchiveClass(point, all) ?? 'an archive' })
      else problems.push(problem)
    }
  }
  return {
    source,
    recipients,
    points: encrypted.length,
    rotated: rotated.length,
    ids: rotated.slice(0, MAX_LISTED),
    formerRecipients: countFormerRecipients(encrypted, recipients),
    problems: problems.slice(0, MAX_LISTED),
    toRetrieve: toRetrieve.length > 0 ? toRetrieve.slice(0, MAX_RETRIEVED_PER_RUN) : undefined,
  }
}

/**
 * Returns a function that encrypts the file keys of one recovery point for `recipients`, and stores them in a key
 * rotation record.
 */
async function createRewrapper(
  { services, context, source, repository }: KeyLocation,
  recipients: string[],
  identities: AgeIdentity[] | undefined,
) {
  if (!identities)
    throw errors.keyMissing('Cannot rotate keys: this worker has no age identity', {
      next: 'set encryption.identityFile in the configuration of the worker',
    })
  const { workflowId, runId } = context
  const { store, catalog } = await openSourceRepository(services, source, repository)
  const findHeaders = catalog.headers()
  return async (id: string): Promise<void> => {
    const { manifest } = await catalog.readManifest(source, id)
    const headers = await mapConcurrently(listOwnEncryptedArtifacts(manifest), async (artifact) => {
      const fileKey = await findArtifactFileKey(store, artifact, identities, await findHeaders(artifact))
      return { key: artifact.key, header: buildAgeHeader(fileKey, recipients).toString() }
    })
    await context.requireCurrent()
    const at = new Date().toISOString()
    await catalog.addKeyRotation({
      format: 'holdfast/v1',
      type: 'keys',
      source,
      id,
      at,
      recipients,
      headers,
      workflowId,
      runId,
    })
  }
}

/**
 * Counts the recovery points that each former recipient can still decrypt. A former recipient is an age public key that
 * was removed from the configuration.
 */
function countFormerRecipients(
  points: readonly PointRecipients[],
  recipients: readonly string[],
): Record<string, number> {
  const counts: Record<string, number> = {}
  for (const reader of points.flatMap(({ readers }) => readers))
    if (!recipients.includes(reader)) counts[reader] = (counts[reader] ?? 0) + 1
  return counts
}

/**
 * Decrypts the file key of an artifact. Reads the age header of the stored object first, and then the headers that key
 * rotations wrote. The rotated headers are readable even if the object is in an archive storage class.
 */
async function findArtifactFileKey(
  store: Store,
  { key }: Artifact,
  identities: readonly AgeIdentity[],
  rotatedHeaders: readonly (() => Promise<string | undefined>)[],
): Promise<Buffer> {
  const own = await readAgeHeader(store, key).catch((error: unknown) => {
    if (hasErrorCode(error, 'POINT_ARCHIVED')) return error
    throw error
  })
  const originalKey = own instanceof HoldfastError ? undefined : unwrapFileKey(own, identities, key)
  if (originalKey) return originalKey
  for (const read of rotatedHeaders) {
    const header = await read()
    const fileKey = header === undefined ? undefined : unwrapFileKey(Buffer.from(header), identities, key)
    if (fileKey) return fileKey
  }
  throw own instanceof HoldfastError
    ? own
    : errors.keyWrong(`Cannot decrypt ${key} with the age identity of this worker`, { object: key })
}

/**
 * Converts a key rotation error to a report entry if the error affects only one recovery point. Rethrows other errors.
 */
function toRotationProblem({ source, repository }: KeyLocation, id: string, error: unknown): RotationProblem {
  if (
    !hasErrorCode(
      error,
      'KEY_WRONG',
      'INTEGRITY',
      'SIGNATURE_INVALID',
      'UPGRADE_REQUIRED',
      'NOT_FOUND',
      'POINT_ARCHIVED',
    )
  )
    throw error
  const { code, message } = error
  const retrieveHint = `it is in an archive storage class. To retrieve it: holdfast keys rotate ${source} --retrieve`
  return { id, repository, code, message: code === 'POINT_ARCHIVED' ? retrieveHint : message }
}
