/** Marks a recovery point as failed if a restore finds it damaged. */
import { amendError, HoldfastError, ignoreErrorCodes, messageOf } from '../../src/core/errors.ts'
import { listStoredObjects, type Manifest, type VerificationDepth } from '../../src/core/records.ts'
import { parsePointKey } from '../../src/repository/catalog/layout.ts'
import type { AttemptContext } from '../runtime/heartbeat-context.ts'
import { openSourceRepository, type Services } from '../runtime/services.ts'
import { recordVerification } from '../verify/record-result.ts'

interface FailedRestore {
  manifest: Manifest
  /** The replica repository that was read, if it was not the repository of the source. */
  repository?: string
  /**
   * The kind of restore that failed. `plain` is a complete restore to a new instance, `point-in-time` also replays WAL to a target, and
   * `other` is any other restore.
   */
  kind: 'plain' | 'point-in-time' | 'other'
}

/**
 * Marks a recovery point as failed if a restore error shows that its data is damaged. Later restores then skip the recovery point, and the
 * next replication run replaces a damaged replica. Ignores errors that may have another cause, such as the live server, the recovery target
 * or the worker.
 *
 * @returns The error to throw. If the mark could not be written, the message reports that failure too.
 */
export async function markPointIfDamaged(services: Services, context: AttemptContext, error: unknown, restore: FailedRestore) {
  if (!(error instanceof HoldfastError)) return error
  const { manifest, kind } = restore
  const isDamaged = indicatesDamage(manifest, error)
  if (!isDamaged && !(kind === 'plain' && error.details['isDataAtFault'] === true)) return error
  const { source, id } = manifest
  const list = `holdfast point list ${source}`
  // Point-in-time recovery selects its base backup by time, even if that backup is marked as failed.
  const retry =
    kind === 'point-in-time'
      ? `Restore another recovery point from: ${list}`
      : `Restore again without naming a recovery point, or choose one from: ${list}`
  const mark = (point: string) => recordFailure(services, context, restore, point, isDamaged ? 'read' : 'restore', error.message)
  // If the object belongs to a base, marking the base makes the next restore skip its other unverified deltas too.
  const owner = (isDamaged && parsePointKey(error.object ?? '')?.id) || id
  const markAll = async () => {
    await mark(id)
    if (owner !== id) await mark(owner).catch(ignoreErrorCodes('NOT_FOUND'))
  }
  const { message, next } = await markAll().then(
    () => ({ message: error.message, next: `${id} is now marked as failed. ${retry}` }),
    (cause) => ({
      message: `${error.message} (${id} could not be marked as failed: ${messageOf(cause)})`,
      next: `name another recovery point from: ${list}`,
    }),
  )
  return amendError(error, { message, next, retryable: false })
}

/**
 * Stores a failed verification record for a recovery point whose restore failed. The recovery point counts as failed until it passes a
 * verification that is at least as thorough as `depth`.
 */
async function recordFailure(
  services: Services,
  context: AttemptContext,
  restore: FailedRestore,
  id: string,
  depth: VerificationDepth,
  cause: string,
) {
  const { source } = restore.manifest
  const { workflowId, runId } = context
  const { catalog } = await openSourceRepository(services, source, restore.repository)
  const { digest: manifestDigest } = await catalog.readManifest(source, id)
  const checks = [{ name: 'restore', ok: false, expected: 'an intact recovery point', actual: cause }]
  const writeError = await recordVerification(catalog, { source, id, depth, manifestDigest, checks, workflowId, runId, seconds: 0 })
  if (writeError) throw writeError
}

/** Returns true if the error reports damage to this recovery point: to an object that it needs, or to the pgBackRest stanza that stores it. */
const indicatesDamage = ({ artifacts, reference }: Manifest, { object, details }: HoldfastError): boolean =>
  // The error code INTEGRITY is not specific enough: problems with a key or a live server use it too.
  details['isDamaged'] === true && (object === reference?.stanza || listStoredObjects({ artifacts }).some(({ key }) => key === object))
