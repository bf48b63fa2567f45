/** The step of a restore that turns a time into a dump, if the WAL of the source's server is archived. */
import { isCancellation, workflowInfo } from '@temporalio/workflow'
import { formatTimeSpan } from '../../src/core/format.ts'
import { cleanupWorker, control, controlCleanup, findRepositoryWorker } from '../lib/activity-options.ts'
import { rootFailure, toErrorCode, tolerate, workflowFailure } from '../lib/failure.ts'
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

async function recoverAndPublish(job: RestoreJob, cluster: string, time: string) {
  const { run, request } = job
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
  const point = replay && (await reservePoint(job))
  if (!point) return undefined

  const { workflowId, runId } = workflowInfo()
  const instance = `pitr-${runId.slice(-12)}w`
  run.onRollback('discard', () => controlCleanup.discard(point))
  // A data worker removes the instance of a failed run by itself.
  if (host) run.onRollback('discardInstance', () => cleanupWorker(host).discardInstance({ source: cluster, instance }))
  const dump = () => worker.dumpFromWal({ ...replay, ...point, time, instance, dumpId }, time)
  const { dataTime, ...staged } = await run.step('dumpFromWal', dump)

  const description = `recovered from the WAL of ${cluster}`
  await control.publish({ ...staged, ...point, kind: 'recovered', tags: [], description, workflowId, runId })
  if (Date.parse(dataTime) < Date.parse(time))
    run.warn(
      'wal-missing',
      `The WAL of ${cluster} leads only to ${dataTime}. Any writes of the following ${formatTimeSpan(dataTime, time)} are missing`,
    )
  return point.id
}

/** Reserves the dump's ID in the first repository that accepts writes. Returns undefined, with a warning, if none does. */
async function reservePoint({ run, request: { source }, repositories = [] }: RestoreJob) {
  const reasons: string[] = []
  for (const repository of [undefined, ...repositories.slice(1)]) {
    const reserved = await control
      .reserveId({ source, repository, kind: 'recovered', at: new Date().toISOString() })
      .catch(tolerate(({ reason }) => void reasons.push(reason)))
    if (reserved) return { source, repository, id: reserved.id }
  }
  run.warn('wal-missing', `The WAL is not used, because no repository can store the recovered database: ${reasons[0]}`)
  return undefined
}
