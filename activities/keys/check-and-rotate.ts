/** Activities that check that old recovery points can still be decrypted, and rotate their keys to the current recipients. */
import type { Catalog } from '../../src/repository/catalog/catalog.ts'
import { mapConcurrently } from '../../src/process/concurrency.ts'
import { listPointRecipients, listOwnEncryptedArtifacts } from '../../src/repository/catalog/annotations.ts'
import { listRecipients } from '../../src/config/keys.ts'
import { listSourceRepositories } from '../../src/config/lookup.ts'
import type { Config } from '../../src/config/schema.ts'
import type { DecryptionCheck, KeyCheck, RotationReport } from '../../src/contract/results.ts'
import { errors, HoldfastError } from '../../src/core/errors.ts'
import type { Artifact, KeyRotationRecord } from '../../src/core/records.ts'
import { findArchiveClass } from '../../src/core/storage-classes.ts'
import {
  type AgeIdentity,
  buildAgeHeader,
  decodeRecipient,
  readAgeHeader,
  readAgeIdentities,
  unwrapFileKey,
} from '../../src/repository/stream/age-header.ts'
import { checkDecryptable } from '../../src/repository/stream/artifact-source.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { type AttemptContext, withProgress } from '../runtime/context.ts'
import { getSourceConfig, openSourceRepository, type Services } from '../runtime/services.ts'

/** Creates the activities that check and rotate encryption keys. */
export function createKeyActivities(services: Services) {
  const { config } = services
  const { identityFile } = config.encryption

  return {
    ...createKeyRotationActivities(services),

    /**
     * Decrypts the smallest encrypted artifact of the oldest readable recovery point in each repository.
     *
     * @throws KEY_WRONG, KEY_MISSING or INTEGRITY if it cannot be decrypted.
     */
    async checkKeys({ source }: { source: string }): Promise<KeyCheck> {
      return withProgress(async (context) => {
        const own = await openOldest(context, source, undefined)
        const replicas: NonNullable<KeyCheck['replicas']> = []
        for (const repository of listOwnAndReplicaRepositories(config, source))
          if (repository !== undefined) replicas.push({ repository, ...(await openOldest(context, source, repository)) })
        return { source, ...own, ...(replicas.length > 0 && { replicas }) }
      })
    },
  }

  async function openOldest(context: AttemptContext, source: string, repository: string | undefined): Promise<DecryptionCheck> {
    const { store, catalog } = await openSourceRepository(services, source, repository)
    const points = await catalog.listPoints(source)
    const readable = points.filter((point) => findArchiveClass(point, points) === undefined)
    const archived = points.length - readable.length
    const skipped = archived > 0 ? { archived } : {}
    for (const { id } of readable) {
      const { manifest } = await catalog.readManifest(source, id)
      const encrypted = manifest.artifacts.filter(({ encryption }) => encryption === 'age')
      const [smallest] = encrypted.sort((a, b) => a.storedBytes - b.storedBytes)
      if (!smallest) continue
      context.onProgress({ phase: `open ${smallest.key}` })
      const options = { store, identityFile, headersOf: catalog.headers(), signal: context.signal }
      const extent = await checkDecryptable(smallest, options).catch((error: unknown) => {
        throw repository === undefined ? error : addReplicaHint(source, repository, error)
      })
      return { point: id, part: smallest.part, extent, ...skipped }
    }
    return skipped
  }
}
/** The activities that check and rotate encryption keys. */
export type KeyActivities = ReturnType<typeof createKeyActivities>

/**
 * Adds a hint to KEY_WRONG in a replica: a rotation writes its key notes to the source's own repository, so they must be replicated too.
 */
function addReplicaHint(source: string, repository: string, error: unknown): unknown {
  if (!(error instanceof HoldfastError) || error.code !== 'KEY_WRONG') return error
  return errors.keyWrong(`${error.message} in ${repository}`, {
    ...(error.object !== undefined && { object: error.object }),
    next: `put the earlier identity into encryption.identityFile, then run: holdfast keys rotate ${source} && holdfast point replicate ${source} --to ${repository}`,
    cause: error,
  })
}

type PointToRetrieve = NonNullable<RotationReport['toRetrieve']>[number]
type RotationProblem = RotationReport['problems'][number]

/** Maximum number of ids and problems that a report lists. */
const MAX_LISTED = 20
/** Limit per run, because each retrieval adds events to the workflow history. The next run continues. */
const MAX_RETRIEVED_PER_RUN = 500

/** Creates the key rotation activity. It stores re-wrapped file keys in key notes next to each recovery point, so no data is rewritten. */
function createKeyRotationActivities(services: Services) {
  const { config } = services
  const { identityFile } = config.encryption

  return {
    /** Re-wraps the keys of every recovery point that at least one current recipient cannot decrypt. */
    async rotateKeys({
      source,
      dryRun,
      retrieve = false,
    }: {
      source: string
      dryRun: boolean
      retrieve?: boolean
    }): Promise<RotationReport> {
      return withProgress(async (context) => {
        const recipients = listRecipients(config.encryption)
        for (const recipient of recipients) decodeRecipient(recipient)
        const done: RotationProgress = { points: [], rotated: [], problems: [], toRetrieve: [], retrieve }
        const seen = new Set<string>()
        // The next replication run copies key notes to the replicas. Only recovery points that exist solely in a replica are rotated in
        // that repository.
        for (const repository of listOwnAndReplicaRepositories(config, source)) {
          const at = repository === undefined ? { source } : { source, repository }
          const { store, catalog } = await openSourceRepository(services, source, repository)
          await catalog.checkRepositoryId()
          const all = await catalog.listPoints(source)
          const unseen = all.filter(({ id }) => !seen.has(id))
          for (const { id } of unseen) seen.add(id)
          const archives = new Map(unseen.map((point) => [point.id, findArchiveClass(point, all) ?? 'an archive']))
          await rotateIn({ at, store, catalog, recipients, context }, archives, dryRun, done)
        }
        const { points, rotated, problems, toRetrieve } = done
        return {
          source,
          recipients,
          points: points.length,
          rotated: rotated.length,
          ids: rotated.slice(0, MAX_LISTED),
          former: countFormerRecipients(points, recipients),
          problems: problems.slice(0, MAX_LISTED),
          ...(toRetrieve.length > 0 && { toRetrieve: toRetrieve.slice(0, MAX_RETRIEVED_PER_RUN) }),
        }
      })
    },
  }

  /** Rotates the keys in one repository. A retry skips the recovery points that an earlier attempt has finished. */
  async function rotateIn(
    place: RewrapContext,
    archives: ReadonlyMap<string, string>,
    dryRun: boolean,
    done: RotationProgress,
  ): Promise<void> {
    const { at, catalog, recipients, context } = place
    const { points, problems } = await readPointRecipients(catalog, at, [...archives.keys()])
    done.points.push(...points)
    done.problems.push(...problems)
    const outdated = points.filter(({ open }) => recipients.some((one) => !open.includes(one)))
    const wrap = dryRun || outdated.length === 0 ? async () => {} : await createRewrapper(place)
    for (const { id } of outdated) {
      context.onProgress({ phase: `keys of ${id}`, parts: done.rotated.length })
      const problem = await wrap(id).catch((error: unknown) => toRotationProblem(at, id, error))
      if (!problem) done.rotated.push(id)
      else if (done.retrieve && problem.code === 'POINT_ARCHIVED') done.toRetrieve.push(toPointToRetrieve(problem, archives.get(id) ?? ''))
      else done.problems.push(problem)
    }
  }

  async function createRewrapper({
    at: { source },
    store,
    catalog,
    recipients,
    context,
  }: RewrapContext): Promise<(id: string) => Promise<undefined>> {
    if (identityFile === undefined)
      throw errors.keyMissing('Cannot rotate keys: this worker has no age identity', {
        next: 'set encryption.identityFile in the configuration of the worker',
      })
    const identities = await readAgeIdentities(identityFile)
    const headersOf = catalog.headers()
    return async (id) => {
      const { manifest } = await catalog.readManifest(source, id)
      const headers = await mapConcurrently(listOwnEncryptedArtifacts(manifest), async (artifact) => {
        const fileKey = await findArtifactFileKey(store, artifact, identities, await headersOf(artifact))
        return { key: artifact.key, header: buildAgeHeader(fileKey, recipients).toString() }
      })
      await context.requireCurrent()
      const { workflowId, runId } = context
      const now = new Date().toISOString()
      const note: KeyRotationRecord = { format: 'holdfast/v1', type: 'keys', source, id, at: now, recipients, headers, workflowId, runId }
      await catalog.addKeys(note)
      return undefined
    }
  }
}

interface RotationLocation {
  source: string
  /** A replica repository. Defaults to the source's own repository. */
  repository?: string
}

interface RewrapContext {
  at: RotationLocation
  store: Store
  catalog: Catalog
  recipients: string[]
  context: AttemptContext
}

/** Results accumulated over all repositories. */
interface RotationProgress {
  points: PointRecipients[]
  rotated: string[]
  problems: RotationProblem[]
  toRetrieve: PointToRetrieve[]
  /** True if the workflow will retrieve recovery points from archive storage classes. */
  retrieve: boolean
}

const toPointToRetrieve = ({ id, repository }: RotationProblem, archived: string): PointToRetrieve => ({
  id,
  ...(repository !== undefined && { repository }),
  archived,
})

interface PointRecipients {
  id: string
  /** The recipients that can decrypt the recovery point. */
  open: string[]
}

/** Reads the recipients of each recovery point that has encrypted objects of its own. Unreadable records are returned as problems. */
async function readPointRecipients(
  catalog: Catalog,
  at: RotationLocation,
  ids: readonly string[],
): Promise<{ points: PointRecipients[]; problems: RotationProblem[] }> {
  const { source } = at
  const problems: RotationProblem[] = []
  const found = await mapConcurrently(ids, async (id) => {
    try {
      const { manifest } = await catalog.readManifest(source, id)
      if (listOwnEncryptedArtifacts(manifest).length === 0) return []
      return [{ id, open: listPointRecipients(manifest, await catalog.keysOf(source, id)) }]
    } catch (error) {
      problems.push(toRotationProblem(at, id, error))
      return []
    }
  })
  return { points: found.flat(), problems }
}

/** Counts, for each recipient that is no longer configured, the recovery points that it can decrypt. */
function countFormerRecipients(points: readonly PointRecipients[], recipients: readonly string[]): Record<string, number> {
  const counts: Record<string, number> = {}
  for (const one of points.flatMap(({ open }) => open)) if (!recipients.includes(one)) counts[one] = (counts[one] ?? 0) + 1
  return counts
}

/** Unwraps the file key from the object's own header, or else from a key note. Key notes are never moved to an archive storage class. */
async function findArtifactFileKey(
  store: Store,
  { key }: Artifact,
  identities: readonly AgeIdentity[],
  later: readonly (() => Promise<string | undefined>)[],
): Promise<Buffer> {
  const own = await readAgeHeader(store, key).catch((error: unknown) => {
    if (error instanceof HoldfastError && error.code === 'POINT_ARCHIVED') return error
    throw error
  })
  const opened = own instanceof HoldfastError ? undefined : unwrapFileKey(own, identities, key)
  if (opened) return opened
  for (const read of later) {
    const header = await read()
    const fileKey = header === undefined ? undefined : unwrapFileKey(Buffer.from(header), identities, key)
    if (fileKey) return fileKey
  }
  throw own instanceof HoldfastError ? own : errors.keyWrong(`Cannot decrypt ${key} with the age identity of this worker`, { object: key })
}

const POINT_ERROR_CODES: readonly string[] = ['KEY_WRONG', 'INTEGRITY', 'SIGNATURE_INVALID', 'NOT_FOUND', 'POINT_ARCHIVED']

/** Converts an error that affects only this recovery point into a reported problem. Rethrows other errors, which fail the attempt. */
function toRotationProblem({ source, repository }: RotationLocation, id: string, error: unknown): RotationProblem {
  if (!(error instanceof HoldfastError) || !POINT_ERROR_CODES.includes(error.code)) throw error
  const { code, message } = error
  const retrieveHint = `it is in an archive storage class. To retrieve it: holdfast keys rotate ${source} --retrieve`
  return { id, ...(repository !== undefined && { repository }), code, message: code === 'POINT_ARCHIVED' ? retrieveHint : message }
}

/** Lists the repositories of a source: `undefined` for its own repository, then the names of its replica repositories. */
function listOwnAndReplicaRepositories(config: Config, source: string): (string | undefined)[] {
  const [, ...replicas] = listSourceRepositories(getSourceConfig(config, source))
  return [undefined, ...replicas]
}
