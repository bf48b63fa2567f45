/** Verifies every unverified recovery point of a source. One that fails does not stop the others. */
import { getSourceConfig } from '../config/named.ts'
import { EXIT } from '../core/errors.ts'
import { newestFirst } from '../core/points.ts'
import { getDepthRank } from '../core/proofs.ts'
import type { PointSummary, VerificationDepth } from '../core/records.ts'
import { findArchiveClass } from '../core/transitions.ts'
import { type CommandContext, withServices } from './context.ts'
import { Detached } from './follow.ts'
import { failureOf } from '../runs/failure.ts'
import { listRecoveryPoints } from '../state/points.ts'

interface BulkVerifyOptions {
  source: string
  depth: string
  /** If set, verifies the replicas in this repository. */
  repository?: string | undefined
  /** If true, also retrieves and verifies recovery points in an archive storage class, waiting for each retrieval. */
  thaw: boolean
}
interface VerifiedPoint {
  id: string
  depth: string
  passed: number
  assertions: number
  warnings?: string[]
}

/**
 * Verifies every unverified recovery point of a source, newest first, and returns the exit code. A failed verification does not stop the
 * others, but an unreachable Temporal server or Ctrl-C does.
 */
export async function verifyUnverifiedPoints(
  context: CommandContext,
  options: BulkVerifyOptions,
  verifyPoint: (id: string) => Promise<VerifiedPoint>,
): Promise<number> {
  const { source, depth } = options
  const { points, problems } = await listPointsToVerify(context, options)
  const unverified = points.filter((point) => !isVerifiedAtDepth(point, depth as VerificationDepth)).sort(newestFirst)
  const archived =
    options.thaw || depth === 'list' ? [] : unverified.filter((point) => findArchiveClass(point, points) !== undefined).map(({ id }) => id)
  const proved: VerifiedPoint[] = []
  const failed: { id: string; code: string; message: string; next: string }[] = []
  let exitCode: number = EXIT.ok
  for (const { id } of unverified) {
    if (archived.includes(id)) continue
    try {
      proved.push(await verifyPoint(id))
    } catch (error) {
      const { code, message, next, exitCode: pointExitCode } = failureOf(error)
      if (error instanceof Detached || code === 'TEMPORAL_UNREACHABLE') throw error
      failed.push({ id, code, message, next })
      // A failed verification takes precedence over a verification that could not run.
      exitCode = [exitCode, pointExitCode].includes(EXIT.integrity) ? EXIT.integrity : exitCode || pointExitCode
    }
  }
  context.output.result({ source, depth, points: points.length, proved, failed, archived, problems }, [
    ...proved.flatMap(({ id, passed, assertions, warnings = [] }) => [
      `${id}: ${passed} of ${assertions} checks passed (${depth})`,
      ...warnings.map((warning) => `  warning: ${warning}`),
    ]),
    ...failed.map(({ id, code, message }) => `FAILED ${id}: ${code}: ${message}`),
    ...archived.map((id) => `Skipped ${id}: it is in an archive storage class. To retrieve it, add --retrieve`),
    ...problems.map(({ key, code, message }) => `NOT TRUSTED ${key}: ${code}: ${message}`),
    `${source}: ${points.length} recovery points; ${points.length - unverified.length} were verified before, ${proved.length} now, ${failed.length} failed`,
  ])
  return exitCode || (archived.length + problems.length > 0 ? EXIT.degraded : EXIT.ok)
}

function listPointsToVerify(context: CommandContext, { source, repository }: BulkVerifyOptions) {
  return withServices(context, async (services, config) => {
    getSourceConfig(config, source)
    if (repository === undefined) return listRecoveryPoints(services, config, source)
    return (await services.catalog(repository)).survey(source)
  })
}

/**
 * Returns true if the recovery point passed a verification of at least this depth. The depths `restore` and `full` both require a verified
 * restore.
 */
const isVerifiedAtDepth = ({ good, proof }: PointSummary, depth: VerificationDepth): boolean =>
  depth === 'restore' || depth === 'full' ? good : proof?.ok === true && getDepthRank(proof) >= getDepthRank({ depth })
