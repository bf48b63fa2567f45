/** The workflow that runs a schema migration with a backup and an automatic rollback. */
import { CancellationScope, isCancellation, proxyActivities } from '@temporalio/workflow'
import { omissionWarnings } from '../src/core/omissions.ts'
import type { BackupActivities } from '../activities/backup.ts'
import type { MigrateActivities } from '../activities/migrate.ts'
import type { MigrateInput } from '../src/contract/inputs.ts'
import type { Ended } from '../src/contract/messages.ts'
import type { BackupResult, MigrationResult } from '../src/contract/results.ts'
import { restoreInPlace } from '../src/core/commands.ts'
import { runChild } from './lib/child.ts'
import { failure, parseInput, partsOf, rootFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { control, dataOn } from './lib/options.ts'
import { recorded } from './lib/record.ts'
import { createView, type View } from './lib/view.ts'

const { resolveSource } = proxyActivities<BackupActivities>(control)

/**
 * Takes a backup, then runs the migration and its check. If either fails, restores the backup in place.
 *
 * @throws VERIFY_FAILED if the backup fails its verification. The migration is not started.
 * @throws MIGRATION_FAILED if the migration or its check fails. `details.restored` tells whether the rollback succeeded.
 * @throws PREEMPTED if a failover interrupts the migration. The source is not restored.
 */
export async function migrate(given: MigrateInput): Promise<MigrationResult & Ended> {
  const input = parseInput('migrate', given)
  const { source, run, schemaVersion, requestedBy } = input
  const view = createView({ source, kind: 'migrate' })
  const whole = CancellationScope.current()
  const what = `migration ${run} of ${source} to ${schemaVersion}`
  return recorded(
    view,
    { workflow: 'migrate', source, requestedBy },
    () => withLocks([`source/${source}`], { work: 'migrate', wait: false, what }, () => change(input, view, whole)),
    ({ warnings }) => (warnings.length > 0 ? 'degraded' : 'success'),
  )
}

type Input = ReturnType<typeof parseInput<'migrate'>>

async function change(input: Input, view: View, whole: CancellationScope): Promise<MigrationResult> {
  const { source, run, schemaVersion } = input
  const started = Date.now()
  const migration = { source, run, schemaVersion }
  const { host } = await resolveSource({ source })
  const on = dataOn(host, 'migrate')
  const heavy = proxyActivities<MigrateActivities>(on)
  const once = proxyActivities<MigrateActivities>({ ...on, retry: { maximumAttempts: 1 } })
  const twice = proxyActivities<MigrateActivities>({ ...on, retry: { maximumAttempts: 2 } })
  const { checked } = await heavy.planMigration.executeWithOptions({ summary: run }, [migration])
  view.phase('backup')
  const point = await backUp(input)
  if (point.proof?.ok === false)
    throw failure(
      'VERIFY_FAILED',
      `Cannot migrate ${source}: the verification of ${point.id} failed, so a failed migration could not be undone`,
      {
        object: point.id,
      },
    )
  view.phase('migration')
  try {
    view.step('runMigration', 'running', run)
    const { said } = await once.runMigration.executeWithOptions({ summary: run }, [migration])
    view.step('runMigration', 'done')
    if (checked) {
      view.step('checkMigration', 'running')
      await twice.checkMigration.executeWithOptions({ summary: run }, [migration])
      view.step('checkMigration', 'done')
    }
    const { id: recoveryPoint, proof } = point
    const warnings = [...point.warnings, ...omissionWarnings(point.omissions)]
    return { ...migration, recoveryPoint, ...(proof && { proof }), said, seconds: (Date.now() - started) / 1000, warnings }
  } catch (error) {
    view.step('migration', 'failed', rootFailure(error).message)
    // Only the lock's scope was cancelled, so a failover has preempted this run. The failover cannot wait for a restore.
    if (isCancellation(error) && !whole.consideredCancelled) throw leftHalf(input, point.id)
    await CancellationScope.nonCancellable(() => goBack(input, view, { id: point.id, heavy, error }))
    throw isCancellation(error) ? error : failed(input, point.id, error)
  }
}

function backUp({ source, schemaVersion, from, description }: Input): Promise<BackupResult> {
  const about = description ?? `Pre-migration to v${schemaVersion}`
  return runChild('backup', 'backup', {
    source,
    kind: 'pre_migration',
    description: about,
    ...(from !== undefined && { schemaVersion: from }),
  })
}

interface Back {
  id: string
  heavy: Pick<MigrateActivities, 'endMigration' | 'liveFingerprint'>
  error: unknown
}

async function goBack({ source, requestedBy }: Input, view: View, { id, heavy, error }: Back): Promise<void> {
  view.phase('restore')
  view.step('restore', 'running', id)
  try {
    await heavy.endMigration()
    const { fingerprint } = await heavy.liveFingerprint({ source })
    // No safety backup: a half-migrated database may not even open, and some drivers keep the replaced data anyway.
    const input = { source, recoveryPoint: id, target: 'live', confirm: fingerprint, requestedBy, safetyBackup: false } as const
    await runChild('restore', 'restore', input)
    view.step('restore', 'done', id)
  } catch (second) {
    view.step('restore', 'failed', rootFailure(second).message)
    throw failure('MIGRATION_FAILED', `${causeOf(error)}. Restoring ${source} from ${id} FAILED, too: ${messageOf(second)}`, {
      object: source,
      next: byHand(source, id),
      details: { recoveryPoint: id, restored: false },
    })
  }
}

/** Returns the message without its next step, which does not apply to the combined failure. */
const messageOf = (error: unknown): string => partsOf(error).message
const causeOf = (error: unknown): string => `the migration failed: ${messageOf(error)}`
const byHand = (source: string, id: string): string => restoreInPlace({ source, recoveryPoint: id, safetyBackup: false })

function failed({ source, run }: Input, id: string, error: unknown) {
  return failure('MIGRATION_FAILED', `${causeOf(error)}. ${source} was restored from ${id}`, {
    object: run,
    next: 'read what the migration printed; the source is as it was before',
    details: { recoveryPoint: id, restored: true },
  })
}

function leftHalf({ source, run }: Input, id: string) {
  return failure('PREEMPTED', `the migration ${run} of ${source} was stopped half-way by a failover, and ${source} was NOT restored`, {
    object: source,
    next: `run the migration again, or restore the backup: ${byHand(source, id)}`,
    details: { recoveryPoint: id, restored: false },
  })
}
