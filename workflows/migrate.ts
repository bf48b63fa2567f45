/** The workflow that runs a schema migration with a backup and an automatic rollback. */
import { CancellationScope, isCancellation } from '@temporalio/workflow'
import type { ParsedInput } from '../src/contract/inputs.ts'
import { formatRestoreCommand } from '../src/contract/restore-request.ts'
import { omissionWarnings } from '../src/core/points/omissions.ts'
import { ERRORS } from '../src/core/errors.ts'
import { fillKnownNames } from '../src/core/shell.ts'
import { control, type DataWorker, dataWorker } from './lib/activity-options.ts'
import { defineWorkflow, runChild } from './lib/define-workflow.ts'
import { rootFailure, workflowFailure } from './lib/failure.ts'
import type { Run } from './lib/run-state.ts'

/**
 * Takes a backup, then runs the migration and its check. If either fails, restores the backup in place.
 *
 * @throws VERIFY_FAILED if the backup fails its verification. The migration is not started.
 * @throws MIGRATION_FAILED if the migration or its check fails. `details.restored` tells whether the rollback
 *   succeeded.
 * @throws PREEMPTED if a failover interrupts the migration. The source is not restored.
 */
export const migrate = defineWorkflow('migrate', {
  kind: 'migrate',
  lock: ({ source, run, schemaVersion }) => ({
    resources: [`source/${source}`],
    operation: 'migrate',
    description: `migration ${run} of ${source} to ${schemaVersion}`,
  }),
  async execute(input, run) {
    const { source, run: name, schemaVersion, from, description = `Pre-migration to v${schemaVersion}` } = input
    const migration = { source, run: name, schemaVersion }
    const { host } = await control.resolveSource({ source })
    const plan = () => dataWorker(host, 'migrate').planMigration(migration, name)
    const { checked, host: plannedOn } = await plan()

    run.phase('backup')
    const backup = await runChild('backup', 'backup', {
      source,
      kind: 'pre_migration',
      description,
      schemaVersion: from,
    })
    const { id: recoveryPoint, verification } = backup
    if (verification?.ok === false) {
      const message = `Cannot migrate ${source}: the verification of ${recoveryPoint} failed, so a failed migration could not be rolled back`
      throw workflowFailure('VERIFY_FAILED', message, {
        object: recoveryPoint,
        next: fillKnownNames(ERRORS.VERIFY_FAILED.next, { source, id: recoveryPoint }),
      })
    }
    run.addWarnings([...backup.warnings, ...omissionWarnings(backup.omissions)])

    run.phase('migration')
    // Only the worker that runs the migration can stop its processes. It is chosen now, because the backup may have
    // taken hours.
    const migrationHost = plannedOn === undefined ? host : (await plan()).host
    const worker = dataWorker(migrationHost, 'migrate')
    const withAttempts = (maximumAttempts: number) =>
      dataWorker(migrationHost, 'migrate', { retry: { maximumAttempts } })
    try {
      const { output } = await run.step('runMigration', () => withAttempts(1).runMigration(migration, name), {
        detail: name,
      })
      if (checked) await run.step('checkMigration', () => withAttempts(2).checkMigration(migration, name))
      return { ...migration, recoveryPoint, verification, output, seconds: run.seconds, warnings: run.warnings }
    } catch (error) {
      throw await CancellationScope.nonCancellable(() =>
        rollBackMigration(run, worker, { ...input, recoveryPoint }, error),
      )
    }
  },
})

/** Restores the backup after a failed or cancelled migration. Returns the error with which the run ends. */
async function rollBackMigration(
  run: Run,
  worker: DataWorker,
  { source, run: name, requestedBy, recoveryPoint }: ParsedInput<'migrate'> & { recoveryPoint: string },
  error: unknown,
): Promise<unknown> {
  const manualRestore = formatRestoreCommand({ source, recoveryPoint, inPlace: true, safetyBackup: false })
  // Only the lock's scope was cancelled, so a failover has preempted this run. The failover cannot wait for a restore.
  if (isCancellation(error) && !run.isCancelled)
    return workflowFailure(
      'PREEMPTED',
      `a failover interrupted the migration ${name}, so it may be partially applied, and ${source} was NOT restored`,
      {
        object: source,
        next: `run the migration again, or restore the backup: ${manualRestore}`,
        details: { recoveryPoint, restored: false },
      },
    )

  const problem = `the migration failed: ${rootFailure(error).reason}`
  const restore = async () => {
    await worker.endMigration()
    const { fingerprint: confirm } = await worker.liveFingerprint({ source })
    // No safety backup: a half-migrated database may not even open, and some drivers keep the replaced data anyway.
    await runChild('restore', 'restore', {
      source,
      recoveryPoint,
      inPlace: true,
      confirm,
      requestedBy,
      safetyBackup: false,
    })
  }
  run.phase('restore')
  run.passPointOfNoReturn()
  try {
    await run.step(['restore', recoveryPoint], restore)
  } catch (restoreError) {
    const message = `${problem}. Restoring ${source} from ${recoveryPoint} FAILED, too: ${rootFailure(restoreError).reason}`
    return workflowFailure('MIGRATION_FAILED', message, {
      object: source,
      next: manualRestore,
      details: { recoveryPoint, restored: false },
    })
  }
  if (isCancellation(error)) return error
  return workflowFailure('MIGRATION_FAILED', `${problem}. ${source} was restored from ${recoveryPoint}`, {
    object: name,
    next: 'check the output of the migration; the source is back in its previous state',
    details: { recoveryPoint, restored: true },
  })
}
