/** The workflow that verifies a recovery point. */
import { proxyActivities, workflowInfo } from '@temporalio/workflow'
import type { BackupActivities } from '../activities/backup/backup.ts'
import type { VerifyActivities } from '../activities/verify/verify.ts'
import type { VerificationResult } from '../src/contract/results.ts'
import type { VerificationDepth } from '../src/core/records.ts'
import { doubleQuote } from '../src/core/shell.ts'
import type { VerifyRestoreInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import { workflowFailure, parseInput, rootFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { CONTROL_OPTIONS, dataOptions } from './lib/activities.ts'
import { withAuditRecord, warnIfNotRecorded } from './lib/audit.ts'
import { type RepositorySelection, type PointLocation, withReplicaFallback } from './lib/replica-fallback.ts'
import { type ArchivedPoint, requireReadable, withRetrieval } from './lib/retrieve.ts'
import { createProgressReporter, type ProgressReporter } from './lib/run.ts'

const { resolveSource } = proxyActivities<BackupActivities>(CONTROL_OPTIONS)
const { resolvePoint } = proxyActivities<VerifyActivities>(CONTROL_OPTIONS)

/**
 * Verifies a recovery point and records the result. The depths `restore` and `full` restore it to an isolated scratch instance, which is
 * removed unless `keep` is set.
 *
 * @throws VERIFY_FAILED if a check fails.
 */
export async function verifyRestore(given: VerifyRestoreInput): Promise<VerificationResult & RunCompletion> {
  const input = parseInput('verifyRestore', given)
  const view = createProgressReporter({ source: input.source, kind: input.depth })
  const { source } = input
  view.phase('verification')
  return withAuditRecord(
    view,
    { workflow: 'verifyRestore', source },
    async () => {
      const lock = { work: 'verify', wait: true, what: `verification of ${source}`, view } as const
      const result = await withRetrieval(view, (pinned) => withLocks([`points/${source}`], lock, () => verifyPoint(input, view, pinned)))
      if (!result.ok) throw verificationError(source, result)
      return result
    },
    ({ warnings }) => (warnings === undefined ? 'success' : 'degraded'),
  )
}

/** Lists the notes first, because they name the objects that were not restored. A failed check only shows that a digest differs. */
function verificationError(source: string, verification: VerificationResult) {
  const { id, failures, notes = [], kept, instance } = verification
  const problems = [...notes.slice(0, 20), ...failures, ...warnIfNotRecorded(verification)]
  return workflowFailure('VERIFY_FAILED', `The verification of ${source} ${id} failed: ${problems.join('; ')}`, {
    object: id,
    details: { verification },
    ...(kept && {
      next: `look at the restored instance, which still runs at ${doubleQuote(kept)}; then: holdfast instance discard ${source} ${instance}`,
    }),
  })
}

type ParsedVerifyInput = ReturnType<typeof parseInput<'verifyRestore'>>

async function verifyPoint(input: ParsedVerifyInput, view: ProgressReporter, pinned?: ArchivedPoint): Promise<VerificationResult> {
  const { source, depth, keep, retrieve } = input
  const recoveryPoint = pinned?.id ?? input.recoveryPoint
  const named: RepositorySelection = input.repository === undefined ? {} : { repository: input.repository }
  // Depth `list` reads no data and also works on archived objects. Other depths prefer a readable recovery point, unless `retrieve` is set.
  const isReadingData = depth !== 'list'
  const { id, repository, instead, archived } = await resolvePoint({
    source,
    recoveryPoint,
    ...named,
    ...(isReadingData && !retrieve && { readable: true }),
  })
  if (archived !== undefined && isReadingData)
    await requireReadable({ source, id, ...(repository !== undefined && { repository }), archived }, retrieve)
  const { host } = await resolveSource({ source, repositoryOnly: true })
  view.step('verifyPoint', 'running', id)
  const { verifyPoint } = proxyActivities<VerifyActivities>(dataOptions(host, 'verify'))
  const { workflowId, runId } = workflowInfo()
  const verifyIn = (location: RepositorySelection, to: VerificationDepth) =>
    verifyPoint.executeWithOptions({ summary: `${id} ${to}` }, [{ source, id, depth: to, keep, workflowId, runId, ...location }])
  const location: PointLocation = {
    source,
    id,
    location: repository === undefined ? {} : { repository },
    fixed: input.repository !== undefined,
  }
  const {
    result,
    location: readLocation,
    warnings,
  } = await withReplicaFallback(
    location,
    (selection) => verifyAndRecordDamage((to) => verifyIn(selection, to), depth),
    findRepositoryDamage,
  )
  view.step('verifyPoint', result.ok ? 'done' : 'failed', `${result.passed} of ${result.checks} checks`)
  const allWarnings = [...(instead === undefined ? [] : [instead]), ...warnings, ...warnIfNotRecorded(result)]
  return { ...result, ...readLocation, ...(allWarnings.length > 0 && { warnings: allWarnings }) }
}

/**
 * Verifies at `depth`. A restore that fails on damaged or missing objects records nothing, so a verification at depth `read` follows and
 * records the affected objects.
 */
async function verifyAndRecordDamage(
  verify: (depth: VerificationDepth) => Promise<VerificationResult>,
  depth: VerificationDepth,
): Promise<VerificationResult> {
  try {
    return await verify(depth)
  } catch (error) {
    if (!isRestoreDepth(depth)) throw error
    const { code } = rootFailure(error)
    if (code !== 'INTEGRITY' && code !== 'NOT_FOUND') throw error
    await verify('read')
    throw error
  }
}

const isRestoreDepth = (depth: VerificationDepth): boolean => depth === 'restore' || depth === 'full'

/** Returns the problem if a replica may help. A failed comparison after a restore would fail on every replica too. */
const findRepositoryDamage = ({ ok, depth, failures }: VerificationResult): string | undefined =>
  ok || isRestoreDepth(depth) ? undefined : failures.join('; ')
