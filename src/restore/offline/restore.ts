/** Implements `restore --offline`, which needs only a repository and keys: no Temporal, configuration or worker. */
import { parseNameValuePairs } from '../../core/shell.ts'
import { type Catalog, createCatalog } from '../../repository/catalog/catalog.ts'
import { describeMissingRecords } from '../../contract/expected-records.ts'
import { runRestoreSequence } from '../../contract/restore-sequence.ts'
import { pointPrefix, sourcePrefix } from '../../repository/catalog/layout.ts'
import type { Store } from '../../repository/stores/store.ts'
import { createVerifier } from '../../repository/catalog/signing.ts'
import { readKeyFile } from '../../repository/key-files.ts'
import { getSourceConfig, listEngineRepositories, selectRepositories } from '../../config/lookup.ts'
import type { Config, RepositoryConfig } from '../../config/schema.ts'
import { readStanzaSettings } from '../../drivers/postgres-physical/pgbackrest/config-file.ts'
import type { ReplayStopTarget } from '../../driver-kit/job.ts'
import { choosePointAt, requireDefaultPoint } from '../../core/select-point.ts'
import { chooseForRestore } from '../../core/shrink.ts'
import { amendError, errors, hasErrorCode, HoldfastError, messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { Manifest } from '../../core/records.ts'
import { createArtifactSource } from '../../repository/stream/artifact-source.ts'
import { openStore } from '../../repository/stores/open.ts'
import { describeFork } from '../../core/forked-history.ts'
import { toWarnings } from '../../core/warnings.ts'
import { parseRepository } from '../../schema/repository-url.ts'
import type { DestinationSteps, OpenedPoint } from './destinations.ts'
import { checkNewerPoints } from '../../repository/catalog/newer-records.ts'
import { needsUpgrade } from '../../repository/catalog/signed-records.ts'

/** Names a recovery point, and the key that decrypts it. */
export interface PointRequest extends DriverContext {
  source: string
  /** A recovery point ID, or `latest`. */
  point: string
  /** The target of a point-in-time recovery, which determines the recovery point later. Without pgBackRest, a time selects a backup. */
  target?: ReplayStopTarget
  /** The URL of the repository, or its name in the configuration. */
  repository: string
  /** Reads the repository as it was at this time (ISO 8601). */
  asOf?: string
  identityFile: string
}

interface OfflineRequest extends PointRequest {
  /** The settings of the repository, if `repository` is a name. */
  location?: RepositoryConfig
  /** Trusted signing keys, each as `id=base64`. */
  publicKeys: string[]
}

/**
 * Reads the fields of an offline restore from the configuration. The pgBackRest options, which include the credentials, are empty if
 * this host lacks the pgBackRest configuration of the repository.
 *
 * @param requested - The name of a repository, by default the source's own. With null, only the keys are read.
 * @throws NOT_FOUND if the source has no such repository.
 */
export async function readOfflineDefaults(config: Config, name: string, requested?: string | null) {
  const source = requested === null ? undefined : getSourceConfig(config, name)
  const [repository] = source ? selectRepositories(source, name, requested ?? undefined) : []
  const engine = source && listEngineRepositories(source).find((found) => found.repository === repository)
  const settings = engine ? await readStanzaSettings(engine.pgbackrestConfig, engine.stanza).catch(() => ({})) : {}
  return {
    repository,
    location: repository === undefined ? undefined : config.repositories[repository],
    identityFile: config.encryption.identityFile,
    publicKeys: Object.entries(config.signing.publicKeys).map((pair) => pair.join('=')),
    engineSettings: Object.fromEntries(Object.entries<string>(settings).filter(([option]) => option.startsWith('repo1-'))),
  }
}

/**
 * Opens a repository with the given keys, and restores a recovery point from it.
 *
 * @throws INPUT_INVALID if an argument is malformed.
 * @see restoreDirectly
 */
export async function restoreOffline(request: OfflineRequest, steps: DestinationSteps) {
  const { repository, location, asOf } = request
  const verifier = createVerifier(parsePublicKeys(request.publicKeys))
  await readKeyFile('identity', request.identityFile)
  const store = await openStore(repository, { ...(location ?? parseRepository(repository)), asOf })
  try {
    return await restoreDirectly({ store, catalog: createCatalog({ store, verifier }) }, request, steps)
  } finally {
    store.close()
  }
}

/**
 * Runs the restore sequence in this process. A failed restore is rolled back.
 *
 * @returns The ID and the time of the recovery point, the written files, notes, warnings, and in `next` the commands to run, in order.
 * @throws NOT_FOUND if the recovery point does not exist.
 * @throws SIGNATURE_INVALID if the trusted keys signed no recovery point of the source.
 * @throws INTEGRITY if an artifact is missing or damaged.
 */
export async function restoreDirectly(
  { store, catalog }: { store: Store; catalog: Catalog },
  request: PointRequest,
  steps: DestinationSteps,
) {
  const { identityFile, signal, onProgress } = request
  const select = async (): Promise<OpenedPoint> => ({
    ...(await selectManifest(catalog, store, request)),
    context: { signal, onProgress },
    catalog,
    artifacts: createArtifactSource({ store, identityFile, findHeaders: catalog.headers(), signal }),
  })
  const { point, staged, committed = {} } = await runRestoreSequence(steps.destination, { ...steps, select, withRollback })

  const { files = [], notes = [], next = committed.notes ?? [] } = staged
  const { id, warnings } = staged.base ?? { id: point.manifest.id, warnings: point.warnings }
  return {
    id,
    createdAt: point.manifest.createdAt,
    files,
    notes: point.note ? [point.note, ...notes] : notes,
    next,
    warnings: [...warnings, ...(staged.warnings ?? []), ...(committed.warnings ?? [])],
  }
}

/** Runs `undo` if `body` fails. If that fails too, the error says so, because staged data may remain. */
async function withRollback<T>(undo: () => Promise<unknown>, body: () => Promise<T>): Promise<T> {
  try {
    return await body()
  } catch (error) {
    await undo().catch((cause: unknown) => {
      if (error instanceof HoldfastError) throw amendError(error, { message: `${error.message}. Rollback failed: ${messageOf(cause)}` })
    })
    throw error
  }
}

/**
 * Parses the `--public-key id=base64` arguments.
 *
 * @throws INPUT_INVALID if an ID is missing. The message omits the argument, in case the user passed a private key by mistake.
 */
function parsePublicKeys(pairs: string[]): Record<string, string> {
  // In a key without an ID, the base64 padding must not be mistaken for the separator.
  if (!pairs.every((pair) => /^[^=]+=[^=]/.test(pair)))
    throw errors.inputInvalid('a --public-key has no id: write id=base64', {
      object: '--public-key',
      next: 'copy the id and the key from signing.publicKeys of the worker that signs, like --public-key key-2026=mQ9x…=',
    })
  return parseNameValuePairs(pairs, '--public-key', 'key-2026=mQ9x…=')
}

const CHECK_ADDRESS_HINT = 'check the address: the repository must have a folder holdfast/v1/'
/** The number of IDs to suggest if the requested recovery point does not exist. */
const MAX_SUGGESTED_IDS = 5

/**
 * Reads the manifest of the requested recovery point, given as an ID or as `latest`. `latest` considers only recovery points that are
 * signed with a trusted key, and `chooseForRestore` picks among them.
 */
async function selectManifest(
  catalog: Catalog,
  store: Store,
  request: PointRequest,
): Promise<Pick<OpenedPoint, 'manifest' | 'warnings' | 'note'>> {
  const { source, point, repository, target } = request
  if (point !== 'latest') {
    const manifest = await readManifestById(catalog, request)
    // A key that can read the recovery point may be unable to list the repository.
    const points = await catalog.listPoints(source).catch(() => [])
    return { manifest, warnings: toWarnings('forked-history', ...points.filter(({ id }) => id === point).map(describeFork)) }
  }
  const { points, problems } = await catalog.scan(source)
  if (target?.time !== undefined && points.length > 0 && !points.some(({ label }) => label)) {
    const { id, ...choice } = choosePointAt(points, target.time)
    choice.warnings.unshift(...checkNewerPoints(problems, id))
    return { ...choice, manifest: (await catalog.readManifest(source, id)).manifest }
  }

  // A point-in-time recovery selects its own base backup, and needs this one only to find the pgBackRest repository.
  const candidates = target ? points.map((listed) => ({ ...listed, fork: undefined, repairs: undefined })) : points
  requireDefaultPoint(candidates)
  const found = chooseForRestore(candidates, Date.now())
  const newer = checkNewerPoints(problems, found?.id)
  if (found) {
    found.warnings.unshift(...newer)
    const keys = [
      ...problems.flatMap((problem) => (needsUpgrade(problem) ? [] : problem.key)),
      ...(request.asOf ? [] : await listHiddenKeys(store, source)),
    ]
    const later = keys.filter((key) => key > pointPrefix(source, found.id) && key.startsWith(sourcePrefix(source)))
    const warnings =
      later.length > 0
        ? [describeMissingRecords(repository, found.id, later, store.name.startsWith('s3:')), ...found.warnings]
        : found.warnings
    return { manifest: (await catalog.readManifest(source, found.id)).manifest, warnings }
  }
  const problem = problems[0]
  if (problem) {
    throw errors.signatureInvalid(`${repository} has no recovery point of ${source} that these keys signed: ${problem.message}`, {
      object: problem.key,
      next: 'give every public key with --public-key id=base64, as in signing.publicKeys',
    })
  }
  throw errors.notFound(`${repository} has no recovery point of ${source}`, { object: source, next: CHECK_ADDRESS_HINT })
}

/** Lists the records of a source that have a delete marker. Empty if the store has no versions, or the key may not list them. */
async function listHiddenKeys({ versions }: Store, source: string): Promise<string[]> {
  const histories = await Array.fromAsync(versions?.list(sourcePrefix(source)) ?? []).catch(() => [])
  return histories.flatMap(({ key, markers }) => (markers.some(({ isCurrent }) => isCurrent) && key.endsWith('.json') ? key : []))
}

/**
 * Reads the manifest of the recovery point with the requested ID. If the ID is unknown, the error suggests existing IDs, because `holdfast
 * point list` does not work without a configuration.
 */
async function readManifestById(catalog: Catalog, { source, point, repository }: PointRequest): Promise<Manifest> {
  try {
    return (await catalog.readManifest(source, point)).manifest
  } catch (error) {
    if (!hasErrorCode(error, 'NOT_FOUND')) throw error
    const ids = (await catalog.listPoints(source)).slice(-MAX_SUGGESTED_IDS).map(({ id }) => id)
    throw errors.notFound(`${repository} has no recovery point ${point} of ${source}`, {
      object: point,
      next: ids.length > 0 ? `choose one of these, the newest first: ${ids.reverse().join(', ')}` : CHECK_ADDRESS_HINT,
      cause: error,
    })
  }
}
