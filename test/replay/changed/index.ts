/** Workflows with a deliberately nondeterministic change: `backup` runs preflight without acquiring the lock first. */
import { proxyActivities } from '@temporalio/workflow'
import type { BackupActivities } from '../../../activities/backup/backup.ts'
import { parseInput } from '../../../workflows/lib/failure.ts'
import { CONTROL_OPTIONS } from '../../../workflows/lib/activities.ts'

const { preflight } = proxyActivities<BackupActivities>(CONTROL_OPTIONS)

export async function backup(given: unknown): Promise<void> {
  const { source } = parseInput('backup', given)
  await preflight({ source })
}
