/** The workflow that verifies a recovery point. */
import { workflowInfo } from '@temporalio/workflow'
import type { ParsedInput } from '../src/contract/inputs.ts'
import type { VerificationResult } from '../src/contract/results.ts'
import { isRestoreDepth, type VerificationDepth } from '../src/core/points/verification-depths.ts'
import { fillKnownNames, doubleQuote, formatAcceptHint } from '../src/core/shell.ts'
import { ERRORS, type ErrorCode } from '../src/core/errors.ts'
import { formatReplayAdvice, formatWalReplay } from '../src/core/wal/wal-replay.ts'
import { findRepositoryWorker } from './lib/activity-options.ts'
import { describeMissingRecord, getStartedBy } from './lib/audit.ts'
import { rootFailure, toErrorCode, tolerate, workflowFailure } from './lib/failure.ts'
import { defineRetriedWorkflow, noteOutage } from './lib/outlast-outage.ts'
import { probeRepository, requireNamedPoint, resolvePoint, withReplicaFallback } from './lib/retry-on-replica.ts'
import { requireReadable, withLocksAndRetrieval } from './lib/await-retrieval.ts'
import { type Run, unlessEmpty } from './lib/run-state.ts'

/**
 * Verifies a recovery point and records the result. At the depths `restore` and `full`, the recovery point is restored
 * to an isolated scratch instance. That instance is removed afterwards unless `keep` is set. For a base backup, the
 * archived WAL is then replayed as well. A scheduled verification retries after an outage.
 *
 * @throws VERIFY_FAILED if a check or the replay fails. After any failure of the replay, the error has the detail
 *   `isPointVerified`.
 */
export const verifyRestore = defineRetriedWorkflow('verifyRestore', {
  kind: ({ depth }) => depth,
  probe: ({ source, repository }) => probeRepository(source, repository),
  async execute(input, run) {
    const { source } = input
    run.phase('verification')
    const beforeWait = () => requireNamedPoint(input)
    const result = await withLocksAndRetrieval(
      run,
      {
        resources: [`points/${source}`],
        operation: 'verify',
        wait: true,
        description: `verification of ${source}`,
        beforeWait,
      },
      (recoveryPoint = input.recoveryPoint) => verifyPoint(run, { ...input, recoveryPoint }),
    )
    if (!result.ok) throw verificationError(source, result)
    // The intended repository still lacks a verification if a replica was read, or if the result was not stored.
    if (run.warnings.some(({ id }) => id === 'replica-used' || id === 'not-recorded'))
      noteOutage({ probe: () => probeRepository(source, input.repository), repeatsWork: true })
    return result
  },
})

async function verifyPoint(run: Run, input: ParsedInput<'verifyRestore'>): Promise<VerificationResult> {
  const { source, recoveryPoint, depth, isReadBack, keep, retrieve } = input
  const { workflowId, runId } = workflowInfo()
  // Depth `list` reads no data and also works on archived objects. Other depths prefer a readable recovery point,
  // unless `retrieve` is set.
  const readsData = depth !== 'list'
  const { worker, ...resolved } = await findRepositoryWorker(source, 'verify')
  const query = { source, recoveryPoint, repository: input.repository, readable: readsData && !retrieve }
  const selected = await resolvePoint(resolved, query)
  if (readsData) await requireReadable({ source, ...selected }, retrieve)
  run.warn('replica-used', selected.fallbackWarning)
  const { id } = selected

  const owner = keep ? getStartedBy() : undefined
  const verifyIn = async (repository: string | undefined) => {
    const verifyAt = (depth: VerificationDepth) =>
      worker.verifyPoint(
        { source, id, repository, depth, isReadBack, keep, workflowId, runId, owner },
        `${id} ${depth}`,
      )
    try {
      return await verifyAt(depth)
    } catch (error) {
      // A restore that fails on damaged or missing objects records nothing. A verification at depth `read` records the
      // affected objects.
      if (isRestoreDepth(depth) && ['INTEGRITY', 'NOT_FOUND'].includes(rootFailure(error).code)) await verifyAt('read')
      throw error
    }
  }
  const point = { source, id, repository: selected.repository, isFixed: input.repository !== undefined }
  const {
    result: { walBackupKind, ...result },
    repository,
  } = await run.step('verifyPoint', () => withReplicaFallback(run, point, verifyIn, findRepositoryDamage), {
    detail: id,
  })
  run.setStep('verifyPoint', result.ok ? 'done' : 'failed', `${result.passed} of ${result.checks} checks`)
  run.warn('not-recorded', describeMissingRecord(result))

  // A replication verifies a copy of a backup whose WAL was already replayed. A restore or a migration waits for its
  // backup, and does not need the WAL before it.
  const isNewBackup = workflowInfo().parent !== undefined
  const isAwaited = isNewBackup && (walBackupKind === 'pre_restore' || walBackupKind === 'pre_migration')
  if (!walBackupKind || !result.ok || !isRestoreDepth(depth) || isReadBack || isAwaited)
    return { ...result, repository, warnings: unlessEmpty(run.warnings) }

  const { replay, notes, notRecorded } = await run
    .step('replayWal', () => worker.replayWal({ source, id, repository, isNewBackup }, id))
    .catch(
      tolerate(({ code, reason, next, isOutage }) => {
        throw replayError(toErrorCode(code), result, `its WAL could not be tested: ${reason}`, next, isOutage)
      }),
    )
  run.warn('not-recorded', notRecorded && `no record of the replay of the WAL was written: ${notRecorded}`)
  if (!replay) run.setStep('replayWal', 'skipped', notes.join('; ') || 'there is no earlier base backup')
  else if (!replay.ok) {
    run.setStep('replayWal', 'failed', replay.problem)
    throw replayError('VERIFY_FAILED', result, formatWalReplay(replay), formatReplayAdvice(source))
  }
  return {
    ...result,
    walReplay: replay,
    notes: unlessEmpty([...(result.notes ?? []), ...notes]),
    repository,
    warnings: unlessEmpty(run.warnings),
  }
}

/** Builds the error for a failed replay after a verification that has passed. */
function replayError(
  code: ErrorCode,
  { source, id, instance }: VerificationResult,
  problem: string,
  next?: string,
  isOutage = false,
) {
  const kept = instance ? `. The restored instance still runs: holdfast instance discard ${source} ${instance}` : ''
  return workflowFailure(code, `The base backup ${source} ${id} is verified, but ${problem}`, {
    object: id,
    details: { isPointVerified: true, ...(isOutage && { isOutage }) },
    next: `${next ?? ERRORS[code].next}${kept}`,
  })
}

/**
 * Describes the damage that a verification found in the stored objects, so that the caller can try a replica
 * repository. Returns undefined if the verification passed or included a test restore. A failed test restore indicates
 * a bad backup, whose replicas would fail too.
 */
const findRepositoryDamage = ({ ok, depth, failures }: VerificationResult): string | undefined =>
  ok || isRestoreDepth(depth) ? undefined : failures.join('; ')

/**
 * Builds the VERIFY_FAILED error for a verification. The message starts with the warnings from the test restore, which
 * name the objects that were not restored. The failed checks follow, because they may only say that a digest differs.
 */
function verificationError(source: string, verification: VerificationResult) {
  const { id, failures, notes = [], connection, instance, changedTables } = verification
  const problems = [...notes.slice(0, 20), ...failures, describeMissingRecord(verification)].filter(Boolean)
  const advice = [
    changedTables &&
      `a new dump is unlikely to help, because these values change when PostgreSQL loads them: add physical backups. To get the rows into a server, name the recovery point ${id} and ${formatAcceptHint(changedTables)}`,
    connection &&
      `inspect the restored instance, which still runs at ${doubleQuote(connection)}; then: holdfast instance discard ${source} ${instance}`,
  ]
  return workflowFailure('VERIFY_FAILED', `The verification of ${source} ${id} failed: ${problems.join('; ')}`, {
    object: id,
    details: { verification },
    next: advice.filter(Boolean).join('; or ') || fillKnownNames(ERRORS.VERIFY_FAILED.next, { source, id }),
  })
}
