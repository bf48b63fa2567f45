/** The workflow that runs a schema migration with a backup and an automatic rollback. */
import { CancellationScope, isCancellation, proxyActivities } from '@temporalio/workflow'
import { omissionWarnings } from '../src/core/omissions.ts'
import type { BackupActivities } from '../activities/backup/backup.ts'
import type { MigrateActivities } from '../activities/restore/migrate.ts'
import type { MigrateInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import type { BackupResult, MigrationResult } from '../src/contract/results.ts'
import { formatInPlaceCommand } from '../src/core/shell.ts'
import { runChild } from './lib/child.ts'
import { workflowFailure, parseInput, unwrapFailure, rootFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { CONTROL_OPTIONS, dataOptions } from './lib/activities.ts'
import { withAuditRecord } from './lib/audit.ts'
import { createProgressReporter, type ProgressReporter } from './lib/run.ts'

const { resolveSource } = proxyActivities<BackupActivities>(CONTROL_OPTIONS)

/**
 * Takes a backup, then runs the migration and its check. If either fails, restores the backup in place.
 *
 * @throws VERIFY_FAILED if the backup fails its verification. The migration is not started.
 * @throws MIGRATION_FAILED if the migration or its check fails. `details.restored` tells whether the rollback succeeded.
 * @throws PREEMPTED if a failover interrupts the migration. The source is not restored.
 */
export async function migrate(given: MigrateInput): Promise<MigrationResult & RunCompletion> {
  const input = parseInput('migrate', given)
  const { source, run, schemaVersion, requestedBy } = input
  const view = createProgressReporter({ source, kind: 'migrate' })
  const workflowScope = CancellationScope.current()
  const what = `migration ${run} of ${source} to ${schemaVersion}`
  return withAuditRecord(
    view,
    { workflow: 'migrate', source, requestedBy },
    () => withLocks([`source/${source}`], { work: 'migrate', wait: false, what }, () => migrateWithRollback(input, view, workflowScope)),
    ({ warnings }) => (warnings.length > 0 ? 'degraded' : 'success'),
  )
}

type ParsedMigrateInput = ReturnType<typeof parseInput<'migrate'>>

async function migrateWithRollback(
  input: ParsedMigrateInput,
  view: ProgressReporter,
  workflowScope: CancellationScope,
): Promise<MigrationResult> {
  const { source, run, schemaVersion } = input
  const started = Date.now()
  const migration = { source, run, schemaVersion }
  const { host } = await resolveSource({ source })
  const options = dataOptions(host, 'migrate')
  const heavy = proxyActivities<MigrateActivities>(options)
  const withoutRetry = proxyActivities<MigrateActivities>({ ...options, retry: { maximumAttempts: 1 } })
  const withOneRetry = proxyActivities<MigrateActivities>({ ...options, retry: { maximumAttempts: 2 } })
  const { checked } = await heavy.planMigration.executeWithOptions({ summary: run }, [migration])
  view.phase('backup')
  const point = await takePreMigrationBackup(input)
  if (point.verification?.ok === false)
    throw workflowFailure(
      'VERIFY_FAILED',
      `Cannot migrate ${source}: the verification of ${point.id} failed, so a failed migration could not be undone`,
      {
        object: point.id,
      },
    )
  view.phase('migration')
  try {
    view.step('runMigration', 'running', run)
    const { output } = await withoutRetry.runMigration.executeWithOptions({ summary: run }, [migration])
    view.step('runMigration', 'done')
    if (checked) {
      view.step('checkMigration', 'running')
      await withOneRetry.checkMigration.executeWithOptions({ summary: run }, [migration])
      view.step('checkMigration', 'done')
    }
    const { id: recoveryPoint, verification } = point
    const warnings = [...point.warnings, ...omissionWarnings(point.omissions)]
    return { ...migration, recoveryPoint, ...(verification && { verification }), output, seconds: (Date.now() - started) / 1000, warnings }
  } catch (error) {
    view.step('migration', 'failed', rootFailure(error).message)
    // Only the lock's scope was cancelled, so a failover has preempted this run. The failover cannot wait for a restore.
    if (isCancellation(error) && !workflowScope.consideredCancelled) throw preemptedError(input, point.id)
    await CancellationScope.nonCancellable(() => rollBackMigration(input, view, { id: point.id, heavy, error }))
    throw isCancellation(error) ? error : rolledBackError(input, point.id, error)
  }
}

function takePreMigrationBackup({ source, schemaVersion, from, description }: ParsedMigrateInput): Promise<BackupResult> {
  const about = description ?? `Pre-migration to v${schemaVersion}`
  return runChild('backup', 'backup', {
    source,
    kind: 'pre_migration',
    description: about,
    ...(from !== undefined && { schemaVersion: from }),
  })
}

interface RollbackContext {
  id: string
  heavy: Pick<MigrateActivities, 'endMigration' | 'liveFingerprint'>
  error: unknown
}

async function rollBackMigration(
  { source, requestedBy }: ParsedMigrateInput,
  view: ProgressReporter,
  { id, heavy, error }: RollbackContext,
): Promise<void> {
  view.phase('restore')
  view.step('restore', 'running', id)
  try {
    await heavy.endMigration()
    const { fingerprint } = await heavy.liveFingerprint({ source })
    // No safety backup: a half-migrated database may not even open, and some drivers keep the replaced data anyway.
    const input = { source, recoveryPoint: id, target: 'in-place', confirm: fingerprint, requestedBy, safetyBackup: false } as const
    await runChild('restore', 'restore', input)
    view.step('restore', 'done', id)
  } catch (restoreError) {
    view.step('restore', 'failed', rootFailure(restoreError).message)
    throw workflowFailure(
      'MIGRATION_FAILED',
      `${describeMigrationError(error)}. Restoring ${source} from ${id} FAILED, too: ${getBareMessage(restoreError)}`,
      {
        object: source,
        next: manualRestoreCommand(source, id),
        details: { recoveryPoint: id, restored: false },
      },
    )
  }
}

/** Returns the message without its next step, which does not apply to the combined failure. */
const getBareMessage = (error: unknown): string => unwrapFailure(error).message
const describeMigrationError = (error: unknown): string => `the migration failed: ${getBareMessage(error)}`
const manualRestoreCommand = (source: string, id: string): string =>
  formatInPlaceCommand({ source, recoveryPoint: id, safetyBackup: false })

function rolledBackError({ source, run }: ParsedMigrateInput, id: string, error: unknown) {
  return workflowFailure('MIGRATION_FAILED', `${describeMigrationError(error)}. ${source} was restored from ${id}`, {
    object: run,
    next: 'read what the migration printed; the source is as it was before',
    details: { recoveryPoint: id, restored: true },
  })
}

function preemptedError({ source, run }: ParsedMigrateInput, id: string) {
  return workflowFailure(
    'PREEMPTED',
    `the migration ${run} of ${source} was stopped half-way by a failover, and ${source} was NOT restored`,
    {
      object: source,
      next: `run the migration again, or restore the backup: ${manualRestoreCommand(source, id)}`,
      details: { recoveryPoint: id, restored: false },
    },
  )
}
