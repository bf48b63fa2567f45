/** The steps of a table restore that search the WAL for the mistake. */
import { isCancellation, workflowInfo } from '@temporalio/workflow'
import type { RestoreReport } from '../../src/contract/results.ts'
import type { ErrorCode } from '../../src/core/errors.ts'
import { cleanupWorker, dataWorker, findRepositoryWorker } from '../lib/activity-options.ts'
import { getStartedBy } from '../lib/audit.ts'
import { rootFailure, tolerate, workflowFailure } from '../lib/failure.ts'
import { measureRestore } from '../lib/measure-restore.ts'
import { withLocks } from '../lib/with-locks.ts'
import type { RestoreJob, RestoreRequest } from './request.ts'

function toUndoRequest(request: RestoreRequest) {
  const { source, tables = [], undo, where, revert, allRows, relatedTables, repository, jobs } = request
  const instance = `restore-${workflowInfo().runId.slice(-12)}u`
  const owner = request.requestedBy ?? getStartedBy()
  return { source, tables, undo, where, revert, allRows, relatedTables, repository, jobs, instance, owner }
}

/**
 * Restores the state before the named or the outstanding transaction to a new instance. Returns undefined if the
 * request names a recovery point or a time, or if the dumps are to be used.
 *
 * @throws INPUT_INVALID if a transaction is named, and the source has no `walSource`. Also if no single candidate fits,
 *   and the WAL contradicts the dumps.
 */
export async function undoTransaction({ run, request, walSource, objectives, host: ownHost }: RestoreJob) {
  const { source, tables, undo, recoveryPoint, target, notAfter, isLastCommit } = request
  if (undo !== undefined && !walSource)
    throw workflowFailure(
      'INPUT_INVALID',
      `Cannot undo a transaction of ${source}: it is no database with a walSource`,
      {
        object: source,
        next: 'name the source of the database, and not that of its server. Without streamed or archived WAL, leave out --undo',
      },
    )
  if (!walSource || !(tables || undo) || target || notAfter || isLastCommit) return undefined
  if (recoveryPoint !== 'latest')
    return void run.notes.push(
      'To undo exactly one transaction, also in rows that are newer than this dump, leave out the recovery point',
    )

  const input = toUndoRequest(request)
  const restore = async () => {
    // A data worker removes the instances of a failed run by itself.
    const { host = ownHost } = await findRepositoryWorker(walSource, 'restore')
    for (const letter of host ? ['', 'f', 'w'] : [])
      run.onRollback('discardInstance', () =>
        cleanupWorker(host).discardInstance({ source, instance: input.instance + letter }),
      )
    run.phase('restore')
    return run.step('undoTransaction', () =>
      dataWorker(host, 'restore').undoTransaction(input, (tables ?? undo)?.join(', ')),
    )
  }

  // The lock keeps retention from pruning the base backup and its WAL.
  const lock = { operation: 'restore', wait: true, description: `repair of ${source}` } as const
  const outcome = await withLocks(run, { ...lock, resources: [`points/${walSource}`] }, restore).catch(
    (error: unknown) => {
      const { code, reason, next, details } = rootFailure(error)
      const isRefused = code === 'INPUT_INVALID' || details.isUnknownName
      if (undo !== undefined || isCancellation(error) || code === 'PREEMPTED' || isRefused) throw error

      // The search has found changes that a dump knows nothing of, so only the user may choose that dump.
      if (details.dumpCommand !== undefined)
        throw workflowFailure(code as ErrorCode, `Cannot replay the mistake in the WAL of ${walSource}: ${reason}`, {
          object: source,
          next: `${next ?? 'try again'}. To use the dump, which lacks the later writes: ${details.dumpCommand}`,
        })
      run.warn(
        'wal-missing',
        `Cannot find the mistake in the WAL of ${walSource}: ${reason}. The dumps are used, which lack the later writes`,
      )
    },
  )
  run.notes.push(...(outcome?.notes ?? []))
  run.addWarnings(outcome?.warnings)
  if (!outcome?.report) return undefined

  const { warnings, notes = [], ...report } = outcome.report
  run.addWarnings(warnings)
  run.notes.push(...notes)
  const loss = { seconds: 0, basis: 'the restored state has every commit before the transaction' }
  return { ...report, host: outcome.host ?? report.host, measurement: measureRestore(run, objectives, loss) }
}

/** Warns if the WAL shows that the requested time of a table restore is after the mistake. */
export async function warnIfTimeIsLate(
  { run, request, walSource }: RestoreJob,
  { tables = [] }: Pick<RestoreReport, 'tables'>,
) {
  const { notAfter: time, where } = request
  const requested = tables.filter(({ lostWith }) => !lostWith)
  const rows = requested.reduce((sum, { counts, rows }) => sum + (counts?.restored ?? rows), 0)
  if (!walSource || !request.tables || time === undefined || (where !== undefined && rows > 0)) return

  const search = async () => {
    const { worker } = await findRepositoryWorker(walSource, 'restore')
    run.addWarnings(await worker.findEarlierMistake({ ...toUndoRequest(request), time, rows }, time))
  }
  await search().catch(
    tolerate(({ reason }) => run.notes.push(`The WAL was not searched for an earlier loss: ${reason}`)),
  )
}
