/** Verifies a recovery point by checking its objects or by restoring and comparing it, and records the result. */
import { mkdir, rm } from 'node:fs/promises'
import { hostname } from 'node:os'
import { basename, join } from 'node:path'
import type { VerificationResult } from '../../src/contract/results.ts'
import { ERRORS, hasErrorCode, HoldfastError } from '../../src/core/errors.ts'
import {
  type Artifact,
  listStoredObjects,
  type StoredObject,
  type VerificationCheck,
  type VerificationDepth,
} from '../../src/core/records/schemas.ts'
import type { PointKind } from '../../src/core/points/ids.ts'
import { formatWarning } from '../../src/core/warnings.ts'
import { describeSkippedChecks } from '../../src/core/points/verification-failures.ts'
import { mapConcurrently } from '../../src/util/concurrency/parallel.ts'
import { parsePointKey } from '../../src/repository/catalog/layout.ts'
import {
  checkDecryptable,
  DOWNLOAD_CONCURRENCY,
  readAndDiscardArtifact,
} from '../../src/repository/stream/artifact-source.ts'
import { instanceDir } from '../restore/instance-dirs.ts'
import { recordInstance, recordUnfinishedInstance } from '../restore/instance-records.ts'
import { createRetrievalActivities } from '../restore/retrieve-archived.ts'
import { createPointSelectionActivities } from '../restore/resolve-point.ts'
import { type AttemptContext, withContext } from '../runtime/heartbeat-context.ts'
import { suggestUndeleteOnce } from '../runtime/hidden-objects.ts'
import {
  getSourceConfig,
  openRecoveryPoint,
  type RecoveryPointRef,
  type Services,
  requireSameDriver,
} from '../runtime/services.ts'
import { findRecentReads, type ObjectReads } from './read-back.ts'
import {
  findPageViolation,
  getObjectDamage,
  type ObjectDamage,
  recordDamage,
  recordVerification,
} from './record-result.ts'
import { formatFailedCheck } from '../../src/driver-kit/checks.ts'
import { ruleOutMissingExtensions } from './missing-extensions.ts'
import { type ReplayWalInput, replayWal } from './replay-wal.ts'
import { getTraits } from '../../src/drivers/registry.ts'

interface VerifyPointInput extends RecoveryPointRef {
  depth: VerificationDepth
  /** At depth `read`, skips the objects that were recently read in this repository. See `findRecentReads`. */
  isReadBack?: boolean
  keep: boolean
  /** The person for whom the instance is kept. */
  owner?: string
  workflowId: string
  runId: string
}

/** A restored instance of a recovery point. `isReplayed` is true if WAL from after the recovery point was replayed. */
interface VerifyInstanceInput extends RecoveryPointRef {
  instance: string
  connection: string
  database: string
  isReplayed: boolean
}

interface VerificationJob extends VerifyPointInput, Awaited<ReturnType<typeof openRecoveryPoint>> {
  services: Services
  context: AttemptContext
  /** Collects the damaged objects that the checks find. */
  damage: ObjectDamage
}

/** `walBackupKind` is the kind of the recovery point, if it is a base backup of a source that archives its WAL. */
type VerifiedPoint = VerificationResult & { walBackupKind?: PointKind }

type CheckResults = Pick<VerificationResult, 'connection' | 'instance' | 'notes'> & {
  checks: VerificationCheck[]
  /** True if a read-back has skipped objects. */
  isPartial?: boolean
}

/** Maximum number of problems in the result. A lost disk can cause thousands. */
const MAX_PROBLEMS_LISTED = 20
const MAX_VALUE_LENGTH = 500

/** The activities that select, retrieve and verify recovery points. */
export type VerifyActivities = ReturnType<typeof createVerifyActivities>

/** Creates the activities that select, retrieve and verify recovery points. */
export function createVerifyActivities(services: Services) {
  return {
    ...createPointSelectionActivities(services),
    ...createRetrievalActivities(services),

    verifyInstance: withContext((input: VerifyInstanceInput, context) => verifyInstance(services, context, input)),

    replayWal: withContext((input: ReplayWalInput, context) => replayWal(services, context, input)),

    /**
     * Verifies a recovery point at the given depth. Failed checks are returned with `ok: false` instead of thrown. A
     * read-back that skips objects and passes has the depth `list`, in its result and in its record.
     */
    verifyPoint: withContext(async (input: VerifyPointInput, context): Promise<VerifiedPoint> => {
      const { source, id, workflowId, runId } = input
      const started = Date.now()
      const job = {
        ...input,
        ...(await openRecoveryPoint(services, input, context.signal)),
        services,
        context,
        damage: new Map(),
      }
      const { isPartial, ...results } =
        job.depth === 'list' || job.depth === 'read'
          ? await checkIntegrity(job)
          : await restoreAndCompare(job, job.depth)
      const marks = job.manifest.consistency.pages?.skippedPages ? await findPageViolation(job.catalog, source, id) : []
      const checks = [...marks, ...requireAnyCheck(results.checks)]
      // A partial read must not count as a read of the whole chain. Its failure keeps the depth `read`, so that no
      // `list` can clear it.
      const depth = isPartial && checks.every(({ ok }) => ok) ? 'list' : job.depth
      const seconds = (Date.now() - started) / 1000
      await context.requireCurrent()
      const verification = { source, id, depth, seconds, manifestDigest: job.digest, checks, workflowId, runId }
      const record = async () => {
        const error = await recordVerification(job.catalog, verification)
        return (await recordDamage(job.catalog, job.damage, { source, depth, workflowId, runId })) ?? error
      }
      // A result for an earlier state of the repository says nothing about the present objects.
      const error = services.config.asOf ? undefined : await record()
      const failures = checks.filter(({ ok }) => !ok).map(formatFailedCheck)
      const changedTables = checks.flatMap(({ hasOtherValues, object }) => (hasOtherValues && object) || [])
      const advice = failures.length > 0 && (await suggestUndeleteOnce(services.config))
      return {
        ...results,
        ok: failures.length === 0,
        source,
        id,
        depth,
        seconds,
        location: hostname(),
        checks: checks.length,
        passed: checks.length - failures.length,
        failures: failures.slice(0, MAX_PROBLEMS_LISTED).concat(advice || []),
        changedTables: changedTables.length > 0 ? changedTables.slice(0, MAX_PROBLEMS_LISTED) : undefined,
        notRecorded: error && { code: error.code, message: error.message },
        walBackupKind: hasReplayableWal(services, source) ? job.manifest.kind : undefined,
      }
    }),
  }
}

/** A view of an earlier state and a retired source have no WAL of their own to test. */
const hasReplayableWal = ({ config, retiredSource }: Services, source: string): boolean =>
  !config.asOf && retiredSource !== source && Boolean(getTraits(getSourceConfig(config, source)).archivesWal)

const failedCheck = (id: string, name: string, expected: string, actual: string): VerificationCheck => ({
  id,
  name,
  ok: false,
  expected,
  actual,
})

/** Replaces an empty list with a failed check, because a verification without checks must not pass. */
const requireAnyCheck = (checks: VerificationCheck[]): VerificationCheck[] =>
  checks.length > 0
    ? checks
    : [
        failedCheck(
          'content',
          'verifiable content',
          'at least one check',
          'none: it has neither artifacts nor a reference',
        ),
      ]

/**
 * Runs the checks of a full verification on an instance that a restore has created. The result is small enough for an
 * audit record: it lists the first failed and the first passed checks, and one more check that counts the others.
 */
async function verifyInstance(services: Services, context: AttemptContext, input: VerifyInstanceInput) {
  const { source, instance, connection, database, isReplayed } = input
  const { manifest } = await openRecoveryPoint(services, input, context.signal)
  const driver = await services.repositoryDriver(source, context.host, input.repository)
  const target = {
    kind: isReplayed ? 'new-instance' : 'scratch',
    dir: instanceDir(services, source, instance),
    connection,
    database,
  } as const
  const userChecks = getSourceConfig(services.config, source).verify.checks.map(withDefaultName)
  const all = requireAnyCheck(await driver.verify(context, manifest, target, { depth: 'full', checks: userChecks }))
  const failed = all.filter(({ ok }) => !ok)
  const passed = all.filter(({ ok }) => ok)
  const listed = [...failed.slice(0, MAX_PROBLEMS_LISTED), ...passed.slice(0, MAX_PROBLEMS_LISTED)]
  const total = {
    name: `all ${all.length} checks`,
    ok: failed.length === 0,
    expected: '0 failed',
    actual: `${failed.length} failed`,
  }
  const checks = [...listed, ...(listed.length < all.length ? [total] : [])].map(({ name, ok, expected, actual }) => ({
    name,
    ok,
    expected: expected.slice(0, MAX_VALUE_LENGTH),
    found: actual.slice(0, MAX_VALUE_LENGTH),
  }))
  return { checks, passed: passed.length, total: all.length, location: context.host ?? hostname() }
}

/** Restores a recovery point to a scratch instance, and compares the restored data with the manifest. */
async function restoreAndCompare(job: VerificationJob, depth: 'restore' | 'full'): Promise<CheckResults> {
  const { services, context, manifest, artifacts } = job
  requireSameDriver(services.config, manifest)
  const source = getSourceConfig(services.config, job.source)
  const driver = await services.repositoryDriver(job.source, context.host, job.repository)
  // Uses only the end of the run id, because a Unix socket path is limited to 107 bytes.
  const getDir = (attempt: number) => join(services.scratchRoot(source), `verify-${job.runId.slice(-12)}-${attempt}`)
  // Removes the directories of earlier attempts. A stale attempt that resumes then fails.
  for (let earlier = 1; earlier < context.attempt; earlier += 1) await driver.destroy({ dir: getDir(earlier) })
  const dir = getDir(context.attempt)
  await mkdir(dir, { recursive: true, mode: 0o755 })
  let isKept = false
  try {
    const onCreated = () =>
      recordUnfinishedInstance(services, context, { source: job.source, recoveryPoint: job.id, dir })
    const restored = await driver
      .restore(context, manifest, artifacts, { dir, onCreated, depth })
      .catch(toFailedCheck(context, 'restore'))
    if (Array.isArray(restored))
      return { checks: await ruleOutMissingExtensions(source, manifest, restored, context.signal) }
    const { target, warnings = [] } = restored
    const checks = await driver
      .verify(context, manifest, target, { depth, artifacts, checks: source.verify.checks.map(withDefaultName) })
      .catch(toFailedCheck(context, 'comparison'))
    await ruleOutMissingExtensions(source, manifest, checks, context.signal)
    const unchecked = describeSkippedChecks(checks)
    const notes = warnings.length + unchecked.length > 0 ? [...warnings.map(formatWarning), ...unchecked] : undefined
    if (job.keep)
      await recordInstance(services, target, {
        source: job.source,
        host: context.host,
        recoveryPoint: job.id,
        owner: job.owner,
      })
    isKept = job.keep
    return isKept ? { checks, notes, connection: target.connection, instance: basename(dir) } : { checks, notes }
  } finally {
    if (!isKept) {
      await driver.destroy({ dir })
      await rm(dir, { recursive: true, force: true })
    }
  }
}

/** Matches the failures of a program that ran out of disk space or memory on the worker. */
const WORKER_EXHAUSTED =
  /No space left on device|Disk quota exceeded|Cannot allocate memory|out of memory|signal 9\b|SIGKILL/

/**
 * Returns a `catch` handler that converts an error to a failed check if the backup cannot be restored: its content is
 * at fault, or a program failed permanently or on every attempt. Rethrows problems of the worker, the network and the
 * keys. Damaged or missing objects are rethrown too, so that the workflow can try a replica.
 */
const toFailedCheck =
  ({ isLastAttempt }: AttemptContext, step: 'restore' | 'comparison') =>
  (error: unknown): VerificationCheck[] => {
    if (!(error instanceof HoldfastError) || (error.retryable && !isLastAttempt)) throw error
    if (!(error.details['isDataAtFault'] ?? (error.code === 'PROCESS_FAILED' && !WORKER_EXHAUSTED.test(error.message))))
      throw error
    const advice = error.next === ERRORS[error.code].next ? '' : ` (${error.next})`
    return [failedCheck(step, step, `a complete ${step}`, `${error.message}${advice}`)]
  }

/**
 * Returns a verification check with a name. If the configuration has no name, builds a name from the check's values.
 */
function withDefaultName<T extends { name?: string }>(check: T): T & { name: string } {
  const { name, ...definition } = check
  const words = Object.values(definition).map((word) => (typeof word === 'string' ? word : JSON.stringify(word)))
  return { ...check, name: name ?? words.join(' ') }
}

/**
 * Verifies a recovery point without restoring it. Depth `list` checks sizes and checksums; depth `read` also reads all
 * data, and rebuilds each delta from its base. The chunk index is not checked, because no restore needs it. Damaged and
 * missing objects are returned as failed checks.
 */
async function checkIntegrity(job: VerificationJob): Promise<CheckResults> {
  const { catalog, manifest, depth, isReadBack } = job
  const at = new Date().toISOString()
  const { metadata, modifiedAt } = await checkObjectMetadata(job)
  const checkEngine = async () => (manifest.reference ? checkEngineRepository(job) : [])
  if (depth === 'list') return { checks: [...metadata, ...(await checkEngine())] }

  const skipped: ObjectReads = isReadBack ? await findRecentReads(catalog, manifest, modifiedAt) : new Map()
  const isPartial = skipped.size > 0
  const contents = await (isPartial ? checkUnreadObjects(job, skipped) : checkArtifacts(job))

  // Later read-backs decide by these times which objects they can skip.
  if (contents.every(({ ok }) => ok))
    for (const check of metadata) {
      const modified = modifiedAt.get(check.object)
      if (modified) check.lastRead = skipped.get(check.object) ?? { at, modifiedAt: modified }
    }
  return { checks: [...metadata, ...(await checkEngine()), ...contents], isPartial }
}

/**
 * Compares the size and checksum of each stored object with the manifest. Also returns the modification times, by key.
 */
async function checkObjectMetadata({ store, manifest, damage }: VerificationJob) {
  const modifiedAt = new Map<string, string>()
  const checkObject = async (stored: StoredObject): Promise<VerificationCheck & { object: string }> => {
    const { key, storedBytes, storeChecksum } = stored
    const object = await store.head(key)
    const hasSameChecksum = !object?.crc32 || !storeChecksum || object.crc32 === storeChecksum.value
    const check = {
      id: 'stored-object',
      object: key,
      name: `object ${describeObject(stored, manifest.id)}`,
      ok: object?.size === storedBytes && hasSameChecksum,
      expected: `${storedBytes} bytes, crc32 ${storeChecksum?.value ?? 'not recorded'}`,
      actual: object ? `${object.size} bytes, crc32 ${object.crc32 ?? 'not recorded'}` : 'absent',
    }
    if (object) modifiedAt.set(key, object.modified.toISOString())
    if (!check.ok) damage.set(key, check.actual)
    return check
  }
  return { metadata: await mapConcurrently(listStoredObjects(manifest), checkObject), modifiedAt }
}

/** Names an object of the recovery point `id`, with the recovery point that stores it if that is another one. */
function describeObject({ key, part }: StoredObject, id: string): string {
  const owner = parsePointKey(key)?.id
  return owner === id ? part : `${part} of ${owner}`
}

/** Reads each artifact, and rebuilds it from its bases if it is a delta. */
function checkArtifacts(job: VerificationJob): Promise<VerificationCheck[]> {
  const { store, manifest, readOptions } = job
  const check = (artifact: Artifact) =>
    checkRead(job, artifact.part, artifact, readAndDiscardArtifact(store, artifact, readOptions))
  // Rebuilding a delta keeps one download open for each backup of its chain.
  const depth = manifest.artifacts.some(({ bases }) => bases) ? manifest.parents.length : 1
  return mapConcurrently(manifest.artifacts, check, Math.ceil(DOWNLOAD_CONCURRENCY / Math.max(1, depth)))
}

/**
 * Downloads, decrypts and decompresses each stored object that is not in `skipped`. Deltas are not rebuilt, because
 * that reads their bases.
 */
function checkUnreadObjects(job: VerificationJob, skipped: ObjectReads): Promise<VerificationCheck[]> {
  const options = { ...job.readOptions, wholeUpTo: Number.POSITIVE_INFINITY }
  const check = (object: StoredObject) =>
    checkRead(job, describeObject(object, job.id), object, checkDecryptable(object, options))
  const unread = listStoredObjects(job.manifest).filter(({ key }) => !skipped.has(key))
  return mapConcurrently(unread, check, DOWNLOAD_CONCURRENCY)
}

/** Converts the outcome of a read to a check, and collects the damaged objects. */
async function checkRead(
  { damage }: VerificationJob,
  name: string,
  { blake3 }: StoredObject,
  read: Promise<unknown>,
): Promise<VerificationCheck> {
  try {
    await read
    return { id: 'artifact', name: `read ${name}`, ok: true, expected: blake3, actual: blake3 }
  } catch (error) {
    if (!hasErrorCode(error, 'INTEGRITY', 'NOT_FOUND')) throw error
    for (const [key, cause] of getObjectDamage(error)) damage.set(key, cause)
    return failedCheck('artifact', `read ${name}`, blake3, error.message)
  }
}

async function checkEngineRepository({
  services,
  context,
  source,
  repository,
  manifest,
  depth,
}: VerificationJob): Promise<VerificationCheck[]> {
  const { kind, externalRepository } = await services.repositoryDriver(source, context.host, repository)
  if (!externalRepository)
    return [
      failedCheck(
        'engine-repository',
        'engine',
        'the state of the referenced backup',
        `the driver ${kind} cannot check it`,
      ),
    ]
  const listed = await externalRepository.check(context, manifest)
  // Skips the expensive read if the listing has already failed.
  if (depth === 'list' || listed.some(({ ok }) => !ok)) return listed
  context.onProgress({ phase: 'read the repository' })
  const { ok, problems } = await externalRepository.verify(context, manifest)
  const actual = ok ? 'no problems' : problems.slice(0, MAX_PROBLEMS_LISTED).join('; ') || 'not reported as ok'
  return [...listed, { id: 'engine-repository', name: 'engine repository', ok, expected: 'no problems', actual }]
}
