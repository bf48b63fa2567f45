/** The step of a restore that turns a time into a dump, if the WAL of the source's server is archived. */
import { isCancellation, workflowInfo } from '@temporalio/workflow'
import { formatTimeSpan } from '../../src/core/format.ts'
import { cleanupWorker, control, controlCleanup, findRepositoryWorker } from '../lib/activity-options.ts'
import { rootFailure, toErrorCode, workflowFailure } from '../lib/failure.ts'
import { withLocks } from '../lib/with-locks.ts'
import type { RestoreJob } from './request.ts'

/**
 * Returns the ID of a new recovery point that has the database as it was at the requested time. Returns undefined if
 * the request asks for a stored backup, or if the WAL does not cover the time.
 */
export async function dumpFromWal(job: RestoreJob): Promise<string | undefined> {
  const { run, request, clusterSource: cluster } = job
  const { source, notAfter: time, recoveryPoint, repository, asOf } = request
  if (!cluster || !time || recoveryPoint !== 'latest' || repository || asOf) return undefined

  // The lock keeps retention from pruning the base backup and its WAL.
  const lock = { operation: 'restore', wait: true, description: `recovery of ${source}` } as const
  const recover = () => run.withRollback(() => recoverAndPublish(job, cluster, time))
  return withLocks(run, { ...lock, resources: [`points/${cluster}`] }, recover).catch((error: unknown) => {
    if (isCancellation(error)) throw error
    const { code, reason, next = 'fix that, and restore again' } = rootFailure(error)
    const message = `Cannot recover ${source} from the WAL of ${cluster}: ${reason}`
    throw workflowFailure(toErrorCode(code, 'PROCESS_FAILED'), message, {
      next: `${next}. Or replace --time with the ID of an earlier dump: holdfast point list ${source}`,
    })
  })
}

async function recoverAndPublish({ run, request }: RestoreJob, cluster: string, time: string) {
  const { source, timeline, switchWal } = request
  const { host, worker } = await findRepositoryWorker(cluster, 'restore')
  const { replay, dumpId, note, warnings } = await worker.planDumpFromWal({
    source,
    cluster,
    time,
    timeline,
    switchWal,
  })
  run.addWarnings(warnings)
  if (note) run.notes.push(note)
  if (!replay) return undefined

  const { workflowId, runId } = workflowInfo()
  const instance = `pitr-${runId.slice(-12)}w`
  const kind = 'recovered'
  const { id } = await control.reserveId({ source, kind, at: new Date().toISOString() })
  run.onRollback('discard', () => controlCleanup.discard({ source, id }))
  // A data worker removes the instance of a failed run by itself.
  if (host) run.onRollback('discardInstance', () => cleanupWorker(host).discardInstance({ source: cluster, instance }))
  const dump = () => worker.dumpFromWal({ ...replay, source, id, time, instance, dumpId }, time)
  const { dataTime, ...staged } = await run.step('dumpFromWal', dump)

  const description = `recovered from the WAL of ${cluster}`
  await control.publish({ ...staged, source, id, kind, tags: [], description, workflowId, runId })
  if (Date.parse(dataTime) < Date.parse(time))
    run.warn(
      'wal-missing',
      `The last commit in the WAL of ${cluster} is from ${dataTime}. Any writes of the following ${formatTimeSpan(dataTime, time)} are missing`,
    )
  return id
}
