/** The first steps of a restore, which change no data: they select the recovery point, and check it and the request. */
import { workflowInfo } from '@temporalio/workflow'
import type { RestorePreconditions } from '../../activities/restore/restore.ts'
import { dataWorker } from '../lib/activity-options.ts'
import { describeMissingRecord } from '../lib/audit.ts'
import { requireReadable } from '../lib/await-retrieval.ts'
import { workflowFailure } from '../lib/failure.ts'
import { type PointLocation, resolvePoint, withReplicaFallback } from '../lib/retry-on-replica.ts'
import { safetyBackupError } from './protect-source.ts'
import {
  formatRequestCommand,
  getTargetEvent,
  type RestoreJob,
  type RestoreRequest,
  toActivityInput,
} from './request.ts'
import { dumpFromWal } from './dump-from-wal.ts'
import { findUnacceptedLoss, isTemporaryRepository } from '../../src/contract/wal-recovery.ts'

/** The recovery point of a restore, with the results of its selection and checks. */
export interface RestorePoint extends PointLocation, RestorePreconditions {
  /** The timeline that a point-in-time recovery follows. */
  timeline?: number
  /** True if the live server archived its current WAL segment for a point-in-time recovery. */
  walSwitched?: boolean
  /** True for a dump that has every commit before its database was dropped. */
  endsAtDrop?: boolean
}

/** Returns the name by which a later command can ask for a recovery point. A temporary one must be recovered again. */
export const getLastingName = ({ id, repository }: PointLocation): string =>
  isTemporaryRepository(repository) ? 'latest' : id

/** Selects the requested recovery point or, for a point-in-time recovery, the base backup that leads to the target. */
export async function selectPoint(job: RestoreJob): Promise<RestorePoint> {
  const { run, request, host } = job
  const {
    source,
    recoveryPoint,
    repository,
    target: { time, endOfLog } = {},
    switchWal,
    replay,
    notAfter,
    tables,
  } = request

  // The later steps must run on the worker that has a temporary dump.
  const sequence = getTargetEvent(job)
  const recovered = replay && sequence === undefined ? undefined : await dumpFromWal(job)
  if (recovered) {
    const { temporary, ...point } = recovered
    job.host = temporary?.host ?? host
    return { ...point, source, isFixed: true }
  }

  const selection = replay
    ? dataWorker(host, 'restore').planRecovery(
        { source, repository, target: replay.target, switchWal },
        JSON.stringify(replay.target),
      )
    : resolvePoint(job, {
        source,
        recoveryPoint,
        usable: true,
        repository,
        sequence: job.hasEvents && request.target?.sequence,
        replaysWal: endOfLog ?? time !== undefined,
        notAfter,
        tables,
      })
  const { fallbackWarning, warnings, note, ...selected } = await searchBackups(job, await selection)
  await requireReadable({ source, ...selected })

  run.warn('replica-used', fallbackWarning)
  run.addWarnings(warnings)
  if (note && !run.notes.includes(note)) run.notes.push(note)
  return { ...selected, source, isFixed: repository !== undefined }
}

type ResolvedPoint = Awaited<ReturnType<typeof resolvePoint>>

/** Replaces the default choice of a dump if the request names the lost rows or columns, which no manifest shows. */
async function searchBackups(job: RestoreJob, chosen: ResolvedPoint): Promise<ResolvedPoint> {
  const { run, request, host, format } = job
  const { source, recoveryPoint, notAfter, tables, where, revert } = request
  if (!tables || !(where || revert) || recoveryPoint !== 'latest' || notAfter !== undefined) return chosen
  if (format !== 'dump') {
    run.notes.push('Only dumps are searched for the matching rows. To choose the moment before their loss, add --time')
    return chosen
  }

  const point = { source, id: chosen.id, repository: chosen.repository, isFixed: request.repository !== undefined }
  const search = (repository?: string) =>
    dataWorker(host, 'restore').searchBackups({ source, id: chosen.id, repository, tables, where, revert }, tables[0])
  const { result } = await run.step('searchBackups', () => withReplicaFallback(run, point, search))
  run.notes.push(...result.notes)
  run.addWarnings(result.warnings)
  if (result.id === undefined) return chosen
  return resolvePoint(job, { source, recoveryPoint: result.id, usable: true, repository: request.repository })
}

/** Checks the options, the preconditions of the driver and the confirmation. */
export async function checkRequest({ run, request, host }: RestoreJob, point: RestorePoint): Promise<RestorePoint> {
  const { id } = point
  run.phase('check')
  run.setStep('checkRequest', 'running', id)
  const { result, repository } = await withReplicaFallback(run, point, (repository) =>
    dataWorker(host, 'restore').checkRestore(
      { ...toActivityInput(request, { id, repository }), confirm: request.confirm },
      id,
    ),
  )
  requireAcceptedLoss(request, point, result)
  run.setStep('checkRequest', 'done', id)

  // A preview has shown the limits already.
  const limits = request.confirmedPreview ? [] : (result.limits ?? [])
  for (const [index, limit] of limits.entries()) run.setStep(['note', String(index + 1)], 'done', limit)
  return { ...point, ...result, repository }
}

/** Throws NOT_READY if a restore would empty unlogged tables that neither a confirmed preview nor the request names. */
function requireAcceptedLoss(request: RestoreRequest, point: RestorePoint, { emptied }: RestorePreconditions): void {
  const loss = findUnacceptedLoss(emptied, request, (acceptDifferences) =>
    formatRequestCommand({ ...request, acceptDifferences }, getLastingName(point)),
  )
  if (loss && !request.confirmedPreview)
    throw workflowFailure('NOT_READY', loss.message, { object: point.id, next: loss.next })
}

/**
 * Finds a repository with an intact copy of the recovery point. A copy counts as intact if every object has the
 * expected size and checksum.
 *
 * @throws INTEGRITY if no copy is intact, unless the request accepts the intact part of a damaged copy.
 */
export async function checkStoredObjects(
  { run, request, host, format, repositories = [] }: RestoreJob,
  point: RestorePoint,
): Promise<RestorePoint> {
  const { source, id } = point
  const { workflowId, runId } = workflowInfo()
  run.phase('verify')
  run.setStep('checkObjects', 'running')
  const verifyIn = (repository?: string) =>
    dataWorker(host, 'restore').verifyPoint(
      { source, id, repository, depth: 'list', keep: false, workflowId, runId },
      `${id} list`,
    )
  const { result, repository } = await withReplicaFallback(run, point, verifyIn, ({ ok, failures }) =>
    ok ? undefined : failures.join('; '),
  )

  // The step ends as done even if the request accepts the damage, so the report needs the result itself.
  const damage = result.ok ? undefined : result.failures.join('; ')
  run.trace.storedObjects = { damage }
  // A damaged dump has no usable part.
  if (damage !== undefined && !(request.skipUnrestorable && format !== 'dump'))
    throw workflowFailure('INTEGRITY', `Cannot restore ${id}: ${damage}`, {
      object: id,
      next: `restore another recovery point: holdfast point list ${source}. To get the intact part of a folder or a bucket, add --skip-unrestorable`,
    })
  run.setStep('checkObjects', 'done', damage && 'damaged: only the intact part is restored')

  // Without replicas, the safety backup goes to the repository that has just refused a record. Refusing here keeps the
  // applications running.
  const { notRecorded } = result
  run.warn('not-recorded', describeMissingRecord(result))
  if (notRecorded && repositories.length <= 1 && request.safetyBackup && !point.isMissing)
    throw safetyBackupError(request, id, { code: notRecorded.code, reason: notRecorded.message })
  return { ...point, repository }
}
