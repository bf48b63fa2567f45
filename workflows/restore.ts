/** The workflow that restores a recovery point to a new instance, to a named server or in place. */
import type { ParsedInput } from '../src/contract/inputs.ts'
import type { Preview } from '../src/contract/decisions.ts'
import { formatRestoreCommand } from '../src/contract/restore-request.ts'
import { toRestoreScope } from '../src/contract/restore-scope.ts'
import { isLiveDestination, toServerDestination } from '../src/contract/restore-sequence.ts'
import { isTemporaryRepository } from '../src/contract/wal-recovery.ts'
import { formatWarning } from '../src/core/warnings.ts'
import { control, dataWorker } from './lib/activity-options.ts'
import { awaitConfirmation } from './lib/await-decision.ts'
import { withRetrieval } from './lib/await-retrieval.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { rootFailure, workflowFailure } from './lib/failure.ts'
import { type PointLocation, withReplicaFallback } from './lib/retry-on-replica.ts'
import { type Run, unlessEmpty } from './lib/run-state.ts'
import { takeClosingBackup } from './restore-steps/closing-backup.ts'
import { withRecoveredDump } from './restore-steps/dump-from-wal.ts'
import { executeRestore } from './restore-steps/execute.ts'
import {
  replacesSourceData,
  resolveRestoreJob,
  type RestoreRequest,
  toActivityInput,
  toNewInstanceRequest,
} from './restore-steps/request.ts'
import { getLastingName, selectPoint } from './restore-steps/select-and-check.ts'

/**
 * Checks a backup (recovery point) and restores it, either to a new instance or in place, over the live data.
 *
 * Without `confirm`, a restore in place first shows a preview and waits for a confirmation. It then stops the
 * applications that use the data, backs up the live data, and prepares the restored data. Its last major step, the
 * commit step, replaces the live data. A failure before that step is rolled back. A failover does not interrupt that
 * step. A backup of the repaired data ends the run.
 *
 * A restore to a server needs no confirmation if the database is missing. Unless that database is the source's own, it
 * is a copy: the source and its applications are left alone.
 *
 * @throws CONFIRM_MISMATCH if, for a restore in place, `confirm` is not the identifier (fingerprint) of the system to
 *   be overwritten.
 * @throws INTEGRITY if no repository has an intact copy of the recovery point.
 */
export const restore = defineWorkflow('restore', {
  kind: (input) => `restore ${toRestoreScope('restore', input)?.target}`,
  async execute(input, run) {
    const { request, report } = await withRecoveredDump(run, input.source, () => confirmAndRestore(run, input))

    const closingBackup = replacesSourceData(request)
      ? await takeClosingBackup(run, input.source, `after the restore of ${report.id}`)
      : undefined
    return { ...report, closingBackup, notes: unlessEmpty(run.notes), warnings: unlessEmpty(run.warnings) }
  },
})

async function confirmAndRestore(run: Run, input: ParsedInput<'restore'>) {
  let request = await resolveDestination(run, input)
  if (isLiveDestination(request.destination) && !request.confirm) request = await confirmRestore(run, input, request)

  const { report } = await executeRestore(run, request).catch((error: unknown) => {
    throw suggestPreview(error, { ...input, recoveryPoint: request.recoveryPoint })
  })
  return { request, report }
}

/**
 * Converts the input to a request. For a named server, finds out whether the database exists, and whether it is the
 * source's own.
 */
async function resolveDestination(run: Run, input: ParsedInput<'restore'>): Promise<RestoreRequest> {
  const { source, server, into = '' } = input
  if (server === undefined)
    return input.inPlace ? { ...input, destination: { kind: 'in-place' } } : toNewInstanceRequest(input)

  const { host } = await control.resolveSource({ source, repositoryOnly: true, server })
  const found = await dataWorker(host, 'restore').inspectDestination({ source, server, into }, server)
  const { isSource } = found.destination
  if (isSource) run.notes.push(`${into} on ${server} is the live database of ${source}, so this is a restore in place.`)

  // A missing database has no data to lose, so it needs neither a person's confirmation nor a safety backup.
  const roles = { ...found.roles, ...input.roles }
  return {
    ...input,
    destination: toServerDestination(found.destination),
    roles: Object.keys(roles).length > 0 ? roles : undefined,
    safetyBackup: input.safetyBackup && isSource && found.missingFingerprint === undefined,
    confirm: input.confirm ?? found.missingFingerprint,
  }
}

/**
 * Waits until a person confirms a restore. Returns the request with the recovery point and the fingerprint that the
 * person saw.
 */
async function confirmRestore(
  run: Run,
  input: ParsedInput<'restore'>,
  request: RestoreRequest,
): Promise<RestoreRequest> {
  const { safetyBackup } = request
  let selected: PointLocation | undefined
  const preview = async (recoveryPoint = request.recoveryPoint): Promise<Preview> => {
    const job = await resolveRestoreJob(run, { ...request, recoveryPoint })

    // `latest` is resolved only once, so that a later backup of the broken data cannot become the recovery point.
    const isRefresh = selected !== undefined
    if (!selected || isTemporaryRepository(selected.repository)) selected = await selectPoint(job)

    const { id } = selected
    const { result } = await withReplicaFallback(run, selected, (repository) =>
      dataWorker(job.host, 'restore').previewRestore(
        { ...toActivityInput(job.request, { id, repository }), safetyBackup, isRefresh },
        id,
      ),
    )
    return { ...result, notes: [...run.warnings.map(formatWarning), ...run.notes, ...(result.notes ?? [])] }
  }
  const { fingerprint, atRisk } = await awaitConfirmation(run, input, () => withRetrieval(run, preview))
  return {
    ...request,
    recoveryPoint: selected ? getLastingName(selected) : request.recoveryPoint,
    confirm: fingerprint,
    confirmedPreview: { atRisk },
  }
}

/** Adds the command that shows a new preview to an error about a wrong confirmation. Returns other errors unchanged. */
function suggestPreview(error: unknown, input: ParsedInput<'restore'>): unknown {
  const { code, reason, details } = rootFailure(error)
  if (code !== 'CONFIRM_MISMATCH') return error
  return workflowFailure(code, reason, { next: formatRestoreCommand({ ...input, confirm: undefined }), details })
}
