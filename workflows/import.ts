/** The workflow that imports backups taken without Holdfast. */
import { proxyActivities, workflowInfo } from '@temporalio/workflow'
import type { ImportActivities, ImportScan } from '../activities/backup/import.ts'
import type { BackupActivities } from '../activities/backup/backup.ts'
import type { ImportInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import type { ImportResult, ImportedBackup } from '../src/contract/results.ts'
import { parseInput } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { withCleanupDeadline, ROLLBACK_OPTIONS, CONTROL_OPTIONS, dataOptions } from './lib/activities.ts'
import { withAuditRecord } from './lib/audit.ts'
import { createSaga, withRollback } from './lib/saga.ts'
import { createProgressReporter, type ProgressReporter } from './lib/run.ts'

const controlActivities = proxyActivities<BackupActivities>(CONTROL_OPTIONS)
const cleanupActivities = proxyActivities<BackupActivities>(withCleanupDeadline(ROLLBACK_OPTIONS))

/**
 * Imports existing backups as recovery points with their original timestamps. The originals are not changed. The outcome is degraded if
 * some backups are broken or wait for the next run.
 *
 * @throws BUSY if another run holds the source.
 */
export async function importBackups(given: ImportInput): Promise<ImportResult & RunCompletion> {
  const input = parseInput('importBackups', given)
  const { source, requestedBy } = input
  const view = createProgressReporter({ source, kind: 'import' })
  const lock = { work: 'backup', wait: false, what: `import into ${source}` } as const
  return withAuditRecord(
    view,
    { workflow: 'importBackups', source, requestedBy },
    () => withLocks([`source/${source}`], lock, () => scanAndImport(input, view)),
    ({ more, brokenCount }) => (more + brokenCount > 0 ? 'degraded' : 'success'),
  )
}

async function scanAndImport(
  { source, from, dryRun }: ReturnType<typeof parseInput<'importBackups'>>,
  view: ProgressReporter,
): Promise<ImportResult> {
  view.phase('look')
  view.step('look', 'running')
  const { host } = await controlActivities.resolveSource({ source, repositoryOnly: true })
  const heavy = proxyActivities<ImportActivities>(dataOptions(host, 'copy'))
  const { backups, ...found } = await heavy.findBackups.executeWithOptions({ summary: from.join(', ') || source }, [{ source, from }])
  view.step('look', 'done', `${backups.length} to import, ${found.already} imported before, ${found.skippedCount} skipped`)
  const imported: ImportedBackup[] = []
  if (!dryRun) view.phase('import')
  for (const backup of backups) {
    const { from: place, kind, createdAt, sizeBytes, warnings } = backup
    const id = dryRun ? undefined : await importBackup({ source, backup, heavy }, view)
    imported.push({ ...(id !== undefined && { id }), from: place, kind, createdAt, sizeBytes, warnings })
  }
  return { source, dryRun, imported, ...found }
}

interface ImportJob {
  source: string
  backup: ImportScan['backups'][number]
  heavy: Pick<ImportActivities, 'importBackup'>
}

async function importBackup({ source, backup, heavy }: ImportJob, view: ProgressReporter): Promise<string> {
  const { kind, createdAt, tags, description, schemaVersion } = backup
  const saga = createSaga((name) => view.step(name, 'undone'))
  return withRollback(saga, async () => {
    const { id } = await controlActivities.reserveId({ source, kind, at: createdAt })
    view.step(id, 'running', backup.from)
    saga.undoBy('discard', () => cleanupActivities.discard({ source, id }))
    const { attempt, digest } = await heavy.importBackup({ source, id, backup })
    await controlActivities.checksum({ source, id, attempt, digest })
    const { workflowId, runId } = workflowInfo()
    const metadata = { tags, description, ...(schemaVersion !== undefined && { schemaVersion }) }
    await controlActivities.publish({ source, id, kind, attempt, digest, workflowId, runId, ...metadata })
    view.step(id, 'done', backup.from)
    return id
  })
}
