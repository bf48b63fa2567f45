/** The workflow that starts a backup when enough data has been written. */
import { proxyActivities } from '@temporalio/workflow'
import type { BackupActivities } from '../activities/backup/backup.ts'
import type { WorkflowResult } from '../src/contract/results.ts'
import { runChild } from './lib/child.ts'
import { parseInput } from './lib/failure.ts'
import { CONTROL_OPTIONS, dataOptions } from './lib/activities.ts'

const { resolveSource } = proxyActivities<BackupActivities>(CONTROL_OPTIONS)

/** Asks the driver whether a backup is due, and runs one if so. Otherwise writes no audit record, so it can be scheduled often. */
export async function backupWhenDue(given: unknown): Promise<WorkflowResult<'backupWhenDue'>> {
  const { source, kind } = parseInput('backupWhenDue', given)
  const { host } = await resolveSource({ source })
  const { isDue } = proxyActivities<BackupActivities>(dataOptions(host, 'backup'))
  const { due, detail } = await isDue.executeWithOptions({ summary: source }, [{ source }])
  if (!due) return { due, detail }
  const taken = await runChild('backup', 'backup', { source, kind, description: detail })
  return { due, detail, backup: taken.id }
}
