/** The workflow that starts a backup when enough data has been written. */
import type { WorkflowResult } from '../src/contract/results.ts'
import { isScheduledRun } from './lib/run-context.ts'
import { control, dataWorker } from './lib/activity-options.ts'
import { parseInput, runChild } from './lib/define-workflow.ts'

/**
 * Runs a backup if the source's driver reports that a backup is due. The check itself writes no audit record, so it can
 * be scheduled often. It does not wait for the end of an outage, because the backup is still due at the next check.
 */
export async function backupWhenDue(rawInput: unknown): Promise<WorkflowResult<'backupWhenDue'>> {
  const { source, kind } = parseInput('backupWhenDue', rawInput)
  const { host } = await control.resolveSource({ source })
  const { due, detail } = await dataWorker(host, 'backup').isDue({ source }, source)
  if (!due) return { due, detail }
  const { id } = await runChild('backup', 'backup', { source, kind, description: detail, wait: isScheduledRun() })
  return { due, detail, backup: id }
}
