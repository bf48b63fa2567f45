/** Marks a recovery point as failed if a restore finds it damaged. */
import { amendError, HoldfastError, messageOf } from '../../src/core/errors.ts'
import {
  listStoredObjects,
  type Manifest,
  type PointSummary,
  type VerificationDepth,
} from '../../src/core/records/schemas.ts'
import { chooseForRestore } from '../../src/core/retention/shrink.ts'
import { describeVerificationFailure } from '../../src/core/points/verification-failures.ts'
import type { AttemptContext } from '../runtime/heartbeat-context.ts'
import { openSourceRepository, type Services } from '../runtime/services.ts'
import { getObjectDamage, recordDamage, recordVerification } from '../verify/record-result.ts'

interface FailedRestore {
  manifest: Manifest
  /** The replica repository that was read, if it was not the repository of the source. */
  repository?: string
  /**
   * True for a complete restore to a new instance, whose failure cannot be due to an option, a target or a live server.
   */
  isPlain: boolean
  /** True if the driver can restore the intact part of a damaged recovery point. */
  canSkipDamaged?: boolean
}

/**
 * Marks a recovery point as failed if a restore error shows that its data is damaged. Later restores then skip the
 * recovery point, and the next replication run replaces a damaged replica. Ignores errors that may have another cause,
 * such as the live server, the recovery target or the worker.
 *
 * @returns The error to throw. If the mark could not be written, the message reports that failure too.
 */
export async function markPointIfDamaged(
  services: Services,
  context: AttemptContext,
  error: unknown,
  restore: FailedRestore,
) {
  if (!(error instanceof HoldfastError)) return error
  const { manifest, isPlain } = restore
  const isDamaged = indicatesDamage(manifest, error)
  if (!isDamaged && !(isPlain && error.details['isDataAtFault'] === true)) return error
  const { source, id } = manifest
  const salvage =
    isDamaged && restore.canSkipDamaged
      ? `To get its intact part: holdfast restore ${source} ${id} --skip-unrestorable. `
      : ''
  const { message, next } = await recordFailure(services, context, restore, isDamaged ? 'read' : 'restore', error).then(
    (points) => ({
      message: error.message,
      next: `${id} is now marked as failed. ${salvage}${adviseAlternative(restore, points)}`,
    }),
    (cause) => ({
      message: `${error.message} (${id} could not be marked as failed: ${messageOf(cause)})`,
      next: `name another recovery point from: holdfast point list ${source}`,
    }),
  )
  return amendError(error, { message, next, retryable: false })
}

function adviseAlternative({ manifest: { source }, repository }: FailedRestore, points: PointSummary[]): string {
  const alternative = chooseForRestore(
    points.filter((point) => !describeVerificationFailure(point, points)),
    Date.now(),
  )
  if (!alternative)
    return `No intact recovery point of ${source} is left in this repository. Put back a copy of the damaged data, or take a new backup: holdfast backup ${source} --verify full`
  return `Restore the newest one without a known failure: holdfast restore ${source} ${alternative.id}${repository ? ` --repository ${repository}` : ''}`
}

/**
 * Stores a failed verification record for a recovery point whose restore failed, and for all others that use the
 * damaged object. Each counts as failed until it passes a verification that is at least as thorough as `depth`.
 *
 * @returns The recovery points of the source afterwards.
 */
async function recordFailure(
  services: Services,
  { workflowId, runId }: AttemptContext,
  { manifest: { source, id }, repository }: FailedRestore,
  depth: VerificationDepth,
  error: HoldfastError,
): Promise<PointSummary[]> {
  const { catalog } = await openSourceRepository(services, source, repository)
  const { digest: manifestDigest } = await catalog.readManifest(source, id)
  const checks = [
    { id: 'restore', name: 'restore', ok: false, expected: 'an intact recovery point', actual: error.message },
  ]
  const finding = { source, depth, workflowId, runId }
  const writeError =
    (await recordVerification(catalog, { ...finding, id, manifestDigest, checks, seconds: 0 })) ??
    (await recordDamage(catalog, getObjectDamage(error), finding))
  if (writeError) throw writeError
  return catalog.listPoints(source)
}

/**
 * Returns true if the error reports damage to this recovery point: to an object that it needs, or to the pgBackRest
 * stanza that stores it.
 */
const indicatesDamage = ({ artifacts, reference }: Manifest, { object, details }: HoldfastError): boolean =>
  // The error code INTEGRITY is not specific enough: problems with a key or a live server use it too.
  details['isDamaged'] === true &&
  (object === reference?.stanza || listStoredObjects({ artifacts }).some(({ key }) => key === object))
