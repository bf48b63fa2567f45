/** The workflow that restores a recovery point to a new instance, to a named server or in place. */
import { ActivityFailure, RetryState } from '@temporalio/common'
import { isCancellation, workflowInfo } from '@temporalio/workflow'
import type { ResolvedSource } from '../activities/backup/backup.ts'
import type { SourceDependents } from '../activities/restore/applications.ts'
import type { ResolvedPoint } from '../activities/restore/resolve-point.ts'
import { findGreaterLoss, type ItemsAtRisk, type Preview } from '../src/contract/decisions.ts'
import type { ParsedInput, RestoreInputOptions } from '../src/contract/inputs.ts'
import type { ServerDestination } from '../src/contract/instances.ts'
import { isDataWorker } from '../src/contract/queues-and-roles.ts'
import type { RestoreReport } from '../src/contract/results.ts'
import { formatBytes } from '../src/core/format.ts'
import { formatInPlaceCommand } from '../src/core/shell.ts'
import { prepareStandbyForRestore } from './failover-steps/standby-during-restore.ts'
import { cleanupWorker, control, type DataWorker, dataWorker, rollbackWorker } from './lib/activity-options.ts'
import { describeMissingRecord } from './lib/audit.ts'
import { awaitConfirmation } from './lib/await-decision.ts'
import { defineWorkflow, runChild } from './lib/define-workflow.ts'
import { rootFailure, toErrorCode, tolerate, workflowFailure } from './lib/failure.ts'
import { measureRestore, measureRestoreLoss } from './lib/measure-restore.ts'
import { deferPreemption, withLocks } from './lib/with-locks.ts'
import { type PointLocation, resolvePoint, withReplicaFallback } from './lib/retry-on-replica.ts'
import { type Placement, withWorkerFallback } from './lib/retry-on-worker.ts'
import { requireReadable, withLocksAndRetrieval, withRetrieval } from './lib/await-retrieval.ts'
import { type Run, unlessEmpty } from './lib/run-state.ts'

/** For a restore to a server, `destination` is the inspected database, and `isMissing` is true if the restore creates it. */
type RestoreInput = ParsedInput<'restore'> & { destination?: ServerDestination; isMissing?: boolean }

const isCopy = ({ destination }: RestoreInput): boolean => destination?.isSource === false
const takesSafetyBackup = (input: RestoreInput): boolean => input.safetyBackup && !isCopy(input) && !input.isMissing

interface RestoreJob extends ResolvedSource {
  run: Run
  input: RestoreInput
  options?: RestoreInputOptions
  /** The items at risk in the preview that a person confirmed, if any. */
  shown?: ItemsAtRisk
  isPreviewed: boolean
}

/**
 * Checks a backup (recovery point) and restores it, either to a new instance or in place, over the live data.
 *
 * Without `confirm`, a restore in place first shows a preview and waits for a confirmation. It then stops the applications that use the
 * data, backs up the live data, and prepares the restored data. Its last major step, the commit step, replaces the live data. A failure
 * before that step is rolled back. A failover does not interrupt that step.
 *
 * A restore to a server takes the same steps, but needs no confirmation if the database is missing. Unless that database is the source's own,
 * it is a copy: the source and its applications are left alone.
 *
 * @throws CONFIRM_MISMATCH if, for a restore in place, `confirm` is not the identifier (fingerprint) of the system to be overwritten.
 * @throws INTEGRITY if no repository has an intact copy of the recovery point.
 */
export const restore = defineWorkflow('restore', {
  kind: ({ target, server }) => `restore ${server ? 'server' : target}`,
  async execute(original, run) {
    const request = await inspectServer(run, original)
    const { source } = request
    const inPlace = request.target === 'in-place'
    const { input, shown } = inPlace && !request.confirm ? await confirmRestore(run, request) : { input: request, shown: undefined }
    const lock = { operation: 'restore', wait: true, description: `restore of ${source}` } as const
    // A restore in place also locks the source, which blocks concurrent backups.
    const replaced = isCopy(input) ? `server/${input.server}/${input.into}` : `source/${source}`
    const resources = inPlace ? [`points/${source}`, replaced] : [`points/${source}`]
    const report = await withLocksAndRetrieval(run, { ...lock, resources }, async (recoveryPoint = input.recoveryPoint) => {
      const resolved = await resolveSource(input)
      const job = {
        ...resolved,
        run,
        input: { ...input, recoveryPoint },
        options: collectRestoreOptions(input),
        shown,
        isPreviewed: input !== request,
      }
      const replace = () =>
        job.group === undefined
          ? restoreInPlace(job)
          : withLocks(run, { ...lock, resources: [`group/${job.group}`] }, () => restoreInPlace(job))
      const restored = await (inPlace ? replace() : restoreToNewInstance(job))
      return { ...restored, measurement: measureRestore(run, job.objectives, measureRestoreLoss(run, restored.dataTime)) }
    }).catch((error: unknown) => {
      throw suggestPreview(error, input)
    })
    return { ...report, notes: unlessEmpty(run.notes), warnings: unlessEmpty(run.warnings) }
  },
})

function resolveSource(input: RestoreInput): Promise<ResolvedSource> {
  const { source, scenario, server } = input
  if (isCopy(input)) return control.resolveSource({ source, repositoryOnly: true, scenario, server })
  const inPlace = input.target === 'in-place'
  return control.resolveSource({ source, repositoryOnly: !inPlace, inPlace, scenario })
}

/** Converts a restore to a server into a restore in place of the named database. Returns other requests unchanged. */
async function inspectServer(run: Run, input: RestoreInput): Promise<RestoreInput> {
  const { source, server, into = '' } = input
  if (server === undefined) return input
  const { format, host } = await control.resolveSource({ source, repositoryOnly: true, server })
  if (format !== 'dump')
    throw workflowFailure('INPUT_INVALID', `Cannot restore ${source} to a server: only the driver postgres-logical makes dumps`, {
      object: source,
      next: `restore to a new instance: holdfast restore ${source}`,
    })
  const { destination, missingFingerprint, ...found } = await dataWorker(host, 'restore').inspectDestination(
    { source, server, into },
    server,
  )
  if (destination.isSource) run.notes.push(`${into} on ${server} is the live database of ${source}, so this is a restore in place.`)
  const roles = { ...found.roles, ...input.roles }
  return {
    ...input,
    target: 'in-place',
    destination,
    roles: Object.keys(roles).length > 0 ? roles : undefined,
    isMissing: missingFingerprint !== undefined,
    confirm: input.confirm ?? missingFingerprint,
  }
}

/** Waits until a person confirms a restore in place. Returns the input with the recovery point and the fingerprint that the person saw. */
async function confirmRestore(run: Run, input: RestoreInput) {
  const { source, credentials } = input
  const safetyBackup = takesSafetyBackup(input)
  const options = collectRestoreOptions(input)
  let selected: ResolvedPoint | undefined
  const preview = async (retrievedId = input.recoveryPoint): Promise<Preview> => {
    const resolved = await resolveSource(input)
    const isRefresh = selected !== undefined
    // `latest` is resolved only once, so that a later backup of the broken data cannot become the recovery point.
    selected ??= await selectPoint(run, { ...input, recoveryPoint: retrievedId }, resolved)
    const { id } = selected
    const point = { source, id, repository: selected.repository, isFixed: input.repository !== undefined }
    const { result } = await withReplicaFallback(run, point, (repository) =>
      dataWorker(resolved.host, 'restore').previewRestore({ source, id, repository, options, credentials, safetyBackup, isRefresh }, id),
    )
    return { ...result, notes: [...run.warnings, ...run.notes, ...(result.notes ?? [])] }
  }
  const { fingerprint, atRisk } = await awaitConfirmation(run, input, () => withRetrieval(run, preview))
  return { input: { ...input, recoveryPoint: selected?.id ?? input.recoveryPoint, confirm: fingerprint }, shown: atRisk }
}

async function selectPoint(
  run: Run,
  { source, recoveryPoint, repository, time, endOfLog }: RestoreInput,
  resolved: ResolvedSource,
): Promise<ResolvedPoint> {
  const selected = await resolvePoint(resolved, {
    source,
    recoveryPoint,
    usable: true,
    repository,
    replaysWal: endOfLog ?? time !== undefined,
  })
  await requireReadable({ source, ...selected })
  run.warn(selected.fallbackWarning, ...(selected.warnings ?? []))
  if (selected.note) run.notes.push(selected.note)
  return selected
}

async function restoreToNewInstance(job: RestoreJob): Promise<RestoreReport> {
  const { point } = await selectAndCheckPoint(job)
  return (await stageRestore(job, point, { host: job.host, restarts: 0 })).report
}

async function restoreInPlace(job: RestoreJob): Promise<RestoreReport> {
  const { run, input, options, host, group } = job
  const { source, credentials, confirm = '' } = input
  const worker = dataWorker(host, 'restore')
  const { point, fingerprint, dependents, postChecks = [] } = await selectAndCheckPoint(job)
  const standby = group === undefined ? undefined : await prepareStandbyForRestore(run, group, host)

  // Applications stop before the safety backup, so that it contains their last writes.
  const restartApplications = dependents && (await stopApplications(run, dependents))
  const safetyBackup = takesSafetyBackup(input) ? await takeSafetyBackup(job, point.id) : undefined
  const { report, committed, allowPreemption } = await withWorkerFallback(run, host, async (placement) => {
    const { report, staged, instance } = await stageRestore(job, point, placement)

    await requireNoGreaterLoss(job, { id: point.id, repository: report.repository })

    await standby?.fence()
    run.phase('commit')
    // The rollback actions stay registered, because they undo a commit that fails part-way.
    run.view.isIrreversible = true
    const commit = { source, id: point.id, repository: report.repository, instance, options, credentials, confirm, staged }
    const step = isCopy(input) ? 'give the copy its name' : 'replace the live data'
    const replace = () => commitOnHost(run, step, placement.host, (stagedOn) => stagedOn.commitRestore(commit, fingerprint))
    // A cancelled commit could leave the data replaced, but the server only half set up.
    const allowPreemption = deferPreemption()
    const { needsCleanup, ...committed } = await run.step(step, replace).catch((error: unknown) => {
      allowPreemption()
      throw error
    })
    const removeJournal = () => cleanupWorker(placement.host, { scheduleToCloseTimeout: '1m' }).rollBackRestore(commit)
    if (needsCleanup)
      await removeJournal().catch(tolerate(({ message }) => run.notes.push(`the commit's journal was not removed: ${message}`)))
    return { report, committed, allowPreemption }
  })
  standby?.markCommitted()
  run.warn(...(committed.warnings ?? []))
  // A driver does not know whether a safety backup was taken.
  const correct = (note: string) => note.replace(/(only )?in the safety backup/, 'lost, because no safety backup was taken')
  run.notes.push(...(committed.notes ?? []).map((note) => (safetyBackup ? note : correct(note))))

  if (restartApplications) {
    run.phase('applications')
    await restartApplications()
  }
  for (const name of postChecks) await runStepAfterCommit(run, name, () => worker.runPostCheck({ source, credentials, name }, name))
  const preemptedBy = allowPreemption()
  if (preemptedBy)
    run.warn(`the ${preemptedBy} began during the commit, which was finished: check that the current primary has the restored data`)
  await standby?.rebuild(input.requestedBy)
  return { ...report, host: undefined, ...committed, safetyBackup, ...(isCopy(input) && { target: 'server', server: input.server }) }
}

/**
 * Runs the commit where the data was staged. The restore can start again elsewhere only if the commit has provably not begun, so the first
 * attempt on a data worker is an activity of its own. Later attempts wait for that worker, whose disk records the commit's progress.
 */
async function commitOnHost<T>(run: Run, step: string, host: string | undefined, commit: (worker: DataWorker) => Promise<T>): Promise<T> {
  if (!isDataWorker(host)) return commit(dataWorker(host, 'restore'))
  try {
    return await commit(dataWorker(host, 'restore', { retry: { maximumAttempts: 1 } }))
  } catch (error) {
    if (!(error instanceof ActivityFailure) || error.retryState === RetryState.NON_RETRYABLE_FAILURE || isCancellation(error)) throw error
    run.setStep(step, 'running', `interrupted; only the data worker ${host} can continue`)
    return commit(dataWorker(host, 'restore', { scheduleToStartTimeout: '30d' }))
  }
}

/**
 * Selects the recovery point to restore, checks the preconditions of the restore, and finds a repository with an intact copy. A copy counts
 * as intact if every object has the expected size and checksum.
 */
async function selectAndCheckPoint(job: RestoreJob) {
  const { run, input, options, host, repositories = [] } = job
  const { source, target, confirm } = input
  const { workflowId, runId } = workflowInfo()
  const worker = dataWorker(host, 'restore')
  const selected = await selectPoint(run, input, job)
  const { id } = selected
  const point = { source, id, isFixed: input.repository !== undefined }

  run.phase('check')
  run.setStep('check the request', 'running', id)
  const checked = await withReplicaFallback(run, { ...point, repository: selected.repository }, (repository) =>
    worker.checkRestore({ source, id, repository, target, confirm, options, credentials: input.credentials }, id),
  )

  run.setStep('check the request', 'done', id)
  // A preview has shown them already.
  if (!job.isPreviewed)
    for (const [index, limit] of (checked.result.limits ?? []).entries()) run.setStep(`note ${index + 1}`, 'done', limit)

  run.phase('verify')
  run.setStep('check the stored objects', 'running')
  const { result: verification, repository } = await withReplicaFallback(
    run,
    { ...point, repository: checked.repository },
    (repository) => worker.verifyPoint({ source, id, repository, depth: 'list', keep: false, workflowId, runId }, `${id} list`),
    ({ ok, failures }) => (ok ? undefined : failures.join('; ')),
  )
  const { ok, failures, notRecorded } = verification
  const next = `restore another recovery point: holdfast point list ${source}. To get the intact part of a folder or a bucket, add --skip-damaged`
  if (!ok && !input.skipDamaged) throw workflowFailure('INTEGRITY', `Cannot restore ${id}: ${failures.join('; ')}`, { object: id, next })
  run.setStep('check the stored objects', 'done')
  run.warn(describeMissingRecord(verification))
  // Without replicas, the safety backup goes to the same repository as that record. Refusing here keeps the applications running.
  if (notRecorded && repositories.length <= 1 && target === 'in-place' && takesSafetyBackup(input))
    throw safetyBackupError(input, id, { code: notRecorded.code, reason: notRecorded.message })
  return { ...checked.result, point: { ...point, repository } }
}

/**
 * Restores a backup to a new instance, or to a staging location for a later restore in place. Verifies checksums and does not change the
 * live data. If reading from one repository fails, falls back to the other repositories that have a copy of the backup.
 */
async function stageRestore(
  { run, input: { source, target, credentials, relatedTables, requestedBy: owner }, options, host }: RestoreJob,
  point: PointLocation,
  placement: Placement,
) {
  const { id } = point
  const name = `restore-${workflowInfo().runId.slice(-12)}${'r'.repeat(placement.restarts)}`
  const step = { source, id, options, credentials, repository: point.repository, instance: name }
  const cleanup = target === 'in-place' ? 'rollBackRestore' : 'discardInstance'
  run.phase('restore')
  run.onRollback(cleanup, () => cleanupWorker(placement.host)[cleanup](step))
  run.setStep('restore the data', 'running')
  let attempts = 0
  const { result, repository } = await withReplicaFallback(run, point, async (repository) => {
    // Cleans up through the new repository, because the failed one may be unable to provide the manifest.
    step.repository = repository
    if (attempts > 0) await cleanupWorker(host)[cleanup](step)
    // Uses a new instance name per repository, so that a stale attempt cannot delete the new instance.
    step.instance = `${name}${attempts++ || ''}`
    return dataWorker(host, 'restore').stageRestore({ ...step, target, relatedTables, owner }, `${id} ${target}`)
  })
  const { staged, warnings = [], notes = [], ...report } = result
  placement.host = report.host ?? host
  run.setStep('restore the data', 'done', formatBytes(report.bytes))
  run.warn(...warnings)
  run.notes.push(...notes)
  return { report: { ...report, repository }, staged, instance: step.instance }
}

/**
 * Compares the live data once more if no safety backup protects it, because waiting for locks and staging can take hours.
 *
 * @throws CONFIRM_MISMATCH if the commit would destroy items that the confirmed preview did not show.
 */
async function requireNoGreaterLoss({ input, options, host, shown }: RestoreJob, point: { id: string; repository?: string }) {
  if (!shown || shown.isBackedUp) return
  const atRisk = await dataWorker(host, 'restore').listItemsAtRisk(
    { source: input.source, ...point, options, credentials: input.credentials },
    point.id,
  )
  const problem = findGreaterLoss({ atRisk: shown }, { atRisk })
  if (problem)
    throw workflowFailure('CONFIRM_MISMATCH', `Nothing was replaced: since the confirmation, ${problem}`, { object: input.source })
}

/** Returns the restore options of the input, or undefined if none is set. */
function collectRestoreOptions(input: RestoreInput): RestoreInputOptions | undefined {
  const { parts, tables, mode, time, sequence, endOfLog, skipDamaged, roles, createRoles, skipUnrestorable, destination: server } = input
  const options = {
    parts,
    tables,
    into: server ? undefined : input.into,
    mode,
    time,
    sequence,
    endOfLog,
    skipDamaged,
    server,
    roles,
    createRoles,
    skipUnrestorable,
  }
  return Object.values(options).some((value) => value !== undefined) ? options : undefined
}

/**
 * Stops the applications that use the data to be replaced, in order. If the restore is rolled back, they are started again.
 *
 * @returns A function to call after the live data has been replaced. It starts the applications in reverse order, and then rebuilds the
 *   projections (read models that are derived from the restored data).
 */
async function stopApplications(run: Run, { applications, projections }: SourceDependents): Promise<() => Promise<void>> {
  const restarts: (() => Promise<void>)[] = []
  for (const { name: application, host } of applications) {
    const worker = dataWorker(host, 'restore')
    const stop = async () => {
      const state = await worker.inspectApplication({ application }, application)
      run.onRollback(`start ${application}`, () => rollbackWorker(host).startApplication({ application, state }))
      restarts.unshift(() => runStepAfterCommit(run, `start ${application}`, () => worker.startApplication({ application, state })))
      await worker.stopApplication({ application }, application)
      return state.replicas === undefined ? undefined : `${state.replicas} replicas before`
    }
    await run.step(`stop ${application}`, stop, { describe: (detail) => detail })
  }
  return async () => {
    for (const restart of restarts) await restart()
    for (const { name: projection, host } of projections)
      await runStepAfterCommit(run, `rebuild ${projection}`, async () => {
        const { warnings = [] } = await dataWorker(host, 'restore').rebuildProjection({ projection }, projection)
        run.warn(...warnings)
      })
  }
}

/** Runs a step that follows the commit of a restore. A failure becomes a warning, because the restore itself has succeeded. */
async function runStepAfterCommit(run: Run, name: string, action: () => Promise<unknown>): Promise<void> {
  await run.step(name, action).catch(tolerate(({ message }) => run.warn(`${name} failed: ${message}`)))
}

/** Backs up the live data that is about to be replaced, and returns the id of that recovery point. */
async function takeSafetyBackup({ run, input }: RestoreJob, id: string): Promise<string> {
  run.phase('safety backup')
  const description = `before the restore of ${id} by ${input.requestedBy}`
  const backUp = () => runChild('backup', 'safety', { source: input.source, kind: 'pre_restore', description })
  const backup = await run.step('safety backup', backUp, { describe: ({ id }) => id }).catch(
    tolerate((failure) => {
      throw safetyBackupError(input, id, failure)
    }),
  )
  if (backup.repository) run.warn(...backup.warnings.map((warning) => `safety backup: ${warning}`))
  return backup.id
}

/**
 * Builds the error for a restore in place that cannot back up the live data first. The error has the same code as its cause, and suggests
 * the command that restores without that safety backup. That command asks again, because the confirmation assumed a safety backup.
 */
function safetyBackupError(input: RestoreInput, id: string, cause: { code: string; reason: string; next?: string }): Error {
  const message = `Cannot restore ${input.source} in place, and nothing was replaced: the safety backup cannot be taken: ${cause.reason}`
  const command = formatInPlaceCommand({ ...input, recoveryPoint: id, safetyBackup: false, confirm: undefined })
  return workflowFailure(toErrorCode(cause.code, 'PROCESS_FAILED'), message, {
    object: input.source,
    next: `${cause.next ?? 'fix that, then start the restore again'}. To restore without a backup of the live data: ${command}`,
  })
}

/** Adds the command that shows a new preview to an error about a wrong confirmation. Returns other errors unchanged. */
function suggestPreview(error: unknown, input: RestoreInput): unknown {
  const { code, reason, details } = rootFailure(error)
  if (code !== 'CONFIRM_MISMATCH') return error
  return workflowFailure(code, reason, { next: formatInPlaceCommand({ ...input, confirm: undefined }), details })
}
