/** The workflow that restores a recovery point to a new instance or in place. */
import { type ActivityInterfaceFor, isCancellation, proxyActivities, workflowInfo } from '@temporalio/workflow'
import type { BackupActivities, ResolvedSource } from '../activities/backup/backup.ts'
import type { VerifyActivities } from '../activities/verify/verify.ts'
import type { PitrActivities } from '../activities/restore/point-in-time.ts'
import type { RestoreActivities } from '../activities/restore/restore.ts'
import type { RestoreInputOptions, RestoreInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import type { RestoreReport } from '../src/contract/results.ts'
import { formatInPlaceCommand } from '../src/core/shell.ts'
import { ERRORS, type ErrorCode } from '../src/core/errors.ts'
import { runChild } from './lib/child.ts'
import { addConfirmCommand, workflowFailure, parseInput, unwrapFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { withCleanupDeadline, CONTROL_OPTIONS, dataOptions, rollbackOptions } from './lib/activities.ts'
import { type RepositorySelection, withReplicaFallback } from './lib/replica-fallback.ts'
import { withAuditRecord, warnIfNotRecorded } from './lib/audit.ts'
import { prepareStandbyForRestore } from './failover-steps/standby-during-restore.ts'
import { createSaga, type Saga, withRollback } from './lib/saga.ts'
import { runPostRestoreChecks, rebuildProjections, stopApplications } from './lib/applications.ts'
import { requireReadable, withRetrieval } from './lib/retrieve.ts'
import { createProgressReporter, type ProgressReporter } from './lib/run.ts'

const { resolveSource } = proxyActivities<BackupActivities>(CONTROL_OPTIONS)
const { resolvePoint } = proxyActivities<VerifyActivities>(CONTROL_OPTIONS)

/**
 * Checks a recovery point and restores it. A restore in place stops the dependent applications, takes a safety backup, stages the data and
 * commits it. A failure before the commit is rolled back.
 *
 * @throws CONFIRM_MISMATCH if a restore in place is not confirmed with the fingerprint of the live system.
 * @throws INTEGRITY if no repository has the recovery point intact.
 */
export async function restore(given: RestoreInput): Promise<RestoreReport & RunCompletion> {
  const input = parseInput('restore', given)
  const { source, target, requestedBy } = input
  const view = createProgressReporter({ source, kind: `restore ${target}` })
  // A restore in place also locks the source, which blocks concurrent backups.
  const resources = [`points/${source}`, ...(target === 'in-place' ? [`source/${source}`] : [])]
  const locking = { work: 'restore', wait: true, what: `restore of ${source}`, view } as const
  const saga = createSaga((name) => view.step(name, 'undone'))
  return withAuditRecord(
    view,
    { workflow: 'restore', source, requestedBy },
    () =>
      withRetrieval(view, (pinned) =>
        withLocks(resources, locking, async () => {
          const resolved = await resolveSource({
            source,
            repositoryOnly: target === 'new-instance',
            ...(target === 'in-place' && { inPlace: true }),
          })
          const act = () =>
            withRollback(saga, () => runRestore(pinned ? { ...input, recoveryPoint: pinned.id } : input, resolved, view, saga)).catch(
              (error) => {
                throw addConfirmCommand(error, (asked) => formatInPlaceCommand({ ...input, ...asked }))
              },
            )
          return resolved.pair === undefined ? act() : withLocks([`group/${resolved.pair}`], locking, act)
        }),
      ),
    ({ warnings }) => (warnings === undefined ? 'success' : 'degraded'),
  )
}

async function runRestore(
  input: ReturnType<typeof parseInput<'restore'>>,
  { host, pair }: ResolvedSource,
  view: ProgressReporter,
  saga: Saga,
): Promise<RestoreReport> {
  const { source, target, confirm } = input
  const choice = collectRestoreOptions(input)
  const heavy = proxyActivities<RestoreActivities & VerifyActivities>(dataOptions(host, 'restore'))
  const undo = proxyActivities<RestoreActivities & PitrActivities>(withCleanupDeadline(rollbackOptions(host)))
  const { id, location: first, ready, warnings } = await selectAndCheckPoint(input, heavy, view)
  const standbySite = pair === undefined ? undefined : await prepareStandbyForRestore({ group: pair, host, view, saga })
  const dependents = ready.dependents ?? { applications: [], projections: [] }
  // Applications stop before the safety backup, so that it contains their last writes.
  const applications = await stopApplications(dependents, saga, view)
  const safety = target === 'in-place' && input.safetyBackup ? await takeSafetyBackup(input, id, view) : undefined
  view.phase('restore')
  const wanted = { source, id, target, ...choice }
  const {
    result: { staged, ...result },
    location,
    instance,
    fallbackWarnings,
  } = await stageRestore(wanted, first, input.repository !== undefined, {
    heavy,
    undo,
    saga,
  })
  warnings.push(...fallbackWarnings, ...(result.warnings ?? []))
  const restored = { ...result, ...location, ...(warnings.length > 0 && { warnings }) }
  if (target === 'new-instance') return restored
  await standbySite?.fence()
  view.phase('commit')
  const swapped = await heavy.commitRestore.executeWithOptions({ summary: ready.fingerprint }, [
    {
      source,
      id,
      instance,
      confirm: confirm ?? '',
      staged,
      ...location,
      ...choice,
    },
  ])
  standbySite?.swapped()
  if (ready.dependents) view.phase('applications')
  const restartWarnings = [...(await applications.start()), ...(await rebuildProjections(dependents, view))]
  const checkWarnings = await runPostRestoreChecks(ready.postChecks ?? [], view, (name) =>
    heavy.runPostCheck.executeWithOptions({ summary: name }, [{ source, name }]),
  )
  const standby = (await standbySite?.follow(input.requestedBy)) ?? { notes: [], warnings: [] }
  const allWarnings = [...warnings, ...(swapped.warnings ?? []), ...restartWarnings, ...checkWarnings, ...standby.warnings]
  const notes = [...(swapped.notes ?? []), ...standby.notes]
  return {
    ...restored,
    ...swapped,
    ...(notes.length > 0 && { notes }),
    ...(allWarnings.length > 0 && { warnings: allWarnings }),
    ...(safety !== undefined && { safetyBackup: safety }),
  }
}

interface StageRequest {
  source: string
  id: string
  target: RestoreInput['target']
  choice?: RestoreInputOptions
}

interface StageContext {
  heavy: ActivityInterfaceFor<Pick<RestoreActivities, 'stageRestore'>>
  undo: ActivityInterfaceFor<Pick<RestoreActivities, 'rollBackRestore'> & Pick<PitrActivities, 'discardInstance'>>
  saga: Saga
}

/**
 * Restores to a new instance or a staging area, from the first repository that has the recovery point intact. This reads all data and
 * compares its digests, so damage is found before live data is replaced.
 */
async function stageRestore(request: StageRequest, first: RepositorySelection, fixed: boolean, { heavy, undo, saga }: StageContext) {
  const { source, id, target, choice } = request
  const name = `restore-${workflowInfo().runId.slice(-12)}`
  let staged: RepositorySelection & { instance: string } = { ...first, instance: name }
  const remove = () =>
    target === 'in-place'
      ? undo.rollBackRestore({ source, id, ...staged, ...(choice && { choice }) })
      : undo.discardInstance({ source, instance: staged.instance })
  saga.undoBy(target === 'in-place' ? 'rollBackRestore' : 'discardInstance', remove)
  let attempts = 0
  const { result, location, warnings } = await withReplicaFallback({ source, id, location: first, fixed }, async (at) => {
    if (attempts > 0) {
      // Cleans up through the new repository, because the failed one may be unable to provide the manifest.
      staged = { ...at, instance: staged.instance }
      await remove()
    }
    // Uses a new instance name per repository, so that a stale attempt cannot delete the new instance.
    staged = { ...at, instance: `${name}${attempts++ || ''}` }
    return heavy.stageRestore.executeWithOptions({ summary: `${id} ${target}` }, [{ ...request, ...staged }])
  })
  return { result, location, instance: staged.instance, fallbackWarnings: warnings }
}

type PreRestoreActivities = Pick<RestoreActivities, 'checkRestore'> & Pick<VerifyActivities, 'verifyPoint'>

interface CheckedPoint {
  id: string
  location: RepositorySelection
  ready: Awaited<ReturnType<PreRestoreActivities['checkRestore']>>
  warnings: string[]
}

/** Selects the recovery point and a repository in which the restore's checks pass and all objects have the right size and checksum. */
async function selectAndCheckPoint(
  input: ReturnType<typeof parseInput<'restore'>>,
  dataActivities: ActivityInterfaceFor<PreRestoreActivities>,
  view: ProgressReporter,
): Promise<CheckedPoint> {
  const { source, target, confirm } = input
  const named: RepositorySelection = input.repository === undefined ? {} : { repository: input.repository }
  const {
    id,
    warnings = [],
    repository,
    instead,
    archived,
  } = await resolvePoint({ source, recoveryPoint: input.recoveryPoint, usable: true, ...named })
  if (archived !== undefined) await requireReadable({ source, id, ...(repository !== undefined && { repository }), archived }, true)
  const { workflowId, runId } = workflowInfo()
  const at = { source, id, fixed: input.repository !== undefined }
  view.phase('check')
  const checked = await withReplicaFallback({ ...at, location: repository === undefined ? {} : { repository } }, (location) =>
    dataActivities.checkRestore.executeWithOptions({ summary: id }, [
      { source, id, target, ...(confirm !== undefined && { confirm }), ...location, ...collectRestoreOptions(input) },
    ]),
  )
  view.phase('verify')
  const listed = await withReplicaFallback(
    { ...at, location: checked.location },
    (location) =>
      dataActivities.verifyPoint.executeWithOptions({ summary: `${id} list` }, [
        { source, id, depth: 'list', keep: false, workflowId, runId, ...location },
      ]),
    ({ ok, failures }) => (ok ? undefined : failures.join('; ')),
  )
  if (!listed.result.ok) throw workflowFailure('INTEGRITY', `Cannot restore ${id}: ${listed.result.failures.join('; ')}`, { object: id })
  const allWarnings = [
    ...(instead === undefined ? [] : [instead]),
    ...warnings,
    ...checked.warnings,
    ...listed.warnings,
    ...warnIfNotRecorded(listed.result),
  ]
  const { notRecorded } = listed.result
  // The safety backup goes to the same repository as that record. Refusing here keeps the dependent applications running.
  if (notRecorded && listed.location.repository === undefined && target === 'in-place' && input.safetyBackup)
    throw safetyBackupError(input, id, notRecorded)
  return { id, location: listed.location, ready: checked.result, warnings: allWarnings }
}

/** Collects the restore options from the input. Omits `choice` if none is set. */
function collectRestoreOptions({ parts, tables, into, mode, to, toSequence }: RestoreInput): { choice?: RestoreInputOptions } {
  const choice = {
    ...(parts && { parts }),
    ...(tables && { tables }),
    ...(into !== undefined && { into }),
    ...(mode && { mode }),
    ...(to !== undefined && { to }),
    ...(toSequence !== undefined && { toSequence }),
  }
  return Object.keys(choice).length > 0 ? { choice } : {}
}

/** Backs up the live data that is about to be replaced, and returns the id of that recovery point. */
async function takeSafetyBackup(input: ReturnType<typeof parseInput<'restore'>>, id: string, view: ProgressReporter): Promise<string> {
  const { source, requestedBy } = input
  view.phase('safety backup')
  try {
    const description = `before the restore of ${id} by ${requestedBy}`
    return (await runChild('backup', 'safety', { source, kind: 'pre_restore', description })).id
  } catch (error) {
    throw isCancellation(error) ? error : safetyBackupError(input, id, unwrapFailure(error))
  }
}

/** Keeps the code of the cause, and offers the same restore without a safety backup. */
function safetyBackupError(
  input: ReturnType<typeof parseInput<'restore'>>,
  id: string,
  cause: { code: string; message: string; next?: string | undefined },
): Error {
  const code = cause.code in ERRORS ? (cause.code as ErrorCode) : 'PROCESS_FAILED'
  const command = formatInPlaceCommand({ ...input, recoveryPoint: id, safetyBackup: false })
  return workflowFailure(
    code,
    `Cannot restore ${input.source} in place, and nothing was replaced: the safety backup cannot be taken: ${cause.message}`,
    {
      object: input.source,
      next: `${cause.next ?? 'fix that, then start the restore again'}. To restore without a backup of the live data: ${command}`,
    },
  )
}
