/** The workflow that imports backups taken without Holdfast. */
import { workflowInfo } from '@temporalio/workflow'
import type { ImportScan } from '../activities/backup/import.ts'
import type { ImportedBackup } from '../src/contract/results.ts'
import { control, controlCleanup, type DataWorker, dataWorker, findRepositoryWorker } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { withWorkerFallback } from './lib/retry-on-worker.ts'
import type { Run } from './lib/run-state.ts'

/**
 * Imports backups that were taken without Holdfast, and keeps their original timestamps. The originals are not changed.
 * One run imports a limited number of backups. The run ends as degraded (completed with problems) if more backups
 * remain or some are damaged.
 *
 * @throws BUSY if another run has locked the source.
 */
export const importBackups = defineWorkflow('importBackups', {
  kind: 'import',
  lock: ({ source }) => ({
    resources: [`source/${source}`],
    operation: 'backup',
    description: `import into ${source}`,
  }),
  async execute({ source, from, dryRun }, run) {
    run.phase('scan')
    const { host, worker } = await findRepositoryWorker(source, 'replicate')
    const {
      backups,
      host: scannedOn = host,
      ...scan
    } = await run.step('scan', () => worker.findBackups({ source, from }, from.join(', ') || source), {
      describe: ({ backups, alreadyImported, skippedCount }) =>
        `${backups.length} to import, ${alreadyImported} imported before, ${skippedCount} skipped`,
    })

    if (!dryRun) run.phase('import')
    const imported: ImportedBackup[] = []
    // The files may exist only on the worker that found them.
    let importHost = scannedOn
    for (const backup of backups) {
      const { kind, createdAt, sizeBytes, warnings } = backup
      const importOne = () =>
        withWorkerFallback(run, host, ({ restarts }) => {
          if (restarts > 0) importHost = host
          return importBackup(run, dataWorker(importHost, 'replicate'), source, backup)
        })
      const id = dryRun ? undefined : await run.withRollback(importOne)
      imported.push({ id, from: backup.from, kind, createdAt, sizeBytes, warnings })
    }
    run.degradeIf(scan.remaining + scan.damagedCount > 0)
    return { source, dryRun, imported, ...scan }
  },
})

async function importBackup(
  run: Run,
  worker: DataWorker,
  source: string,
  backup: ImportScan['backups'][number],
): Promise<string> {
  const { kind, createdAt, tags, description, schemaVersion, from } = backup
  const { workflowId, runId } = workflowInfo()
  const { id } = await control.reserveId({ source, kind, at: createdAt })
  run.onRollback('discard', () => controlCleanup.discard({ source, id }))
  const storeAndPublish = async () => {
    const { attempt, digest } = await worker.importBackup({ source, id, backup })
    await control.publish({ source, id, kind, attempt, digest, workflowId, runId, tags, description, schemaVersion })
  }
  await run.step(['named', id], storeAndPublish, { detail: from, describe: () => from })
  return id
}
