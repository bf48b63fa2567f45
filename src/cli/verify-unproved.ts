/** Verifies every unverified recovery point of a source. One that fails does not stop the others. */
import { sourceOf } from '../config/named.ts'
import { EXIT } from '../core/errors.ts'
import { newestFirst } from '../core/points.ts'
import { depthOf } from '../core/proofs.ts'
import type { PointSummary, ProofDepth } from '../core/records.ts'
import { archiveOf } from '../core/transitions.ts'
import { type CommandContext, withServices } from './context.ts'
import { Detached } from './follow.ts'
import { failureOf } from '../runs/failure.ts'
import { surveyPlaces } from '../state/points.ts'

interface Wish {
  source: string
  depth: string
  /** If set, verifies the replicas in this repository. */
  repository?: string | undefined
  /** If true, also retrieves and verifies recovery points in an archive storage class, waiting for each retrieval. */
  thaw: boolean
}
interface Proved {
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
export async function verifyUnproved(context: CommandContext, wish: Wish, prove: (id: string) => Promise<Proved>): Promise<number> {
  const { source, depth } = wish
  const { points, problems } = await listed(context, wish)
  const open = points.filter((point) => !isProved(point, depth as ProofDepth)).sort(newestFirst)
  const archived = wish.thaw || depth === 'list' ? [] : open.filter((point) => archiveOf(point, points) !== undefined).map(({ id }) => id)
  const proved: Proved[] = []
  const failed: { id: string; code: string; message: string; next: string }[] = []
  let exitCode: number = EXIT.ok
  for (const { id } of open) {
    if (archived.includes(id)) continue
    try {
      proved.push(await prove(id))
    } catch (error) {
      const { code, message, next, exitCode: ofOne } = failureOf(error)
      if (error instanceof Detached || code === 'TEMPORAL_UNREACHABLE') throw error
      failed.push({ id, code, message, next })
      // A failed verification takes precedence over a verification that could not run.
      exitCode = [exitCode, ofOne].includes(EXIT.integrity) ? EXIT.integrity : exitCode || ofOne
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
    `${source}: ${points.length} recovery points; ${points.length - open.length} were verified before, ${proved.length} now, ${failed.length} failed`,
  ])
  return exitCode || (archived.length + problems.length > 0 ? EXIT.degraded : EXIT.ok)
}

function listed(context: CommandContext, { source, repository }: Wish) {
  return withServices(context, async (services, config) => {
    sourceOf(config, source)
    if (repository === undefined) return surveyPlaces(services, config, source)
    return (await services.catalog(repository)).survey(source)
  })
}

/**
 * Returns true if the recovery point passed a verification of at least this depth. The depths `restore` and `full` both require a verified
 * restore.
 */
const isProved = ({ good, proof }: PointSummary, depth: ProofDepth): boolean =>
  depth === 'restore' || depth === 'full' ? good : proof?.ok === true && depthOf(proof) >= depthOf({ depth })
