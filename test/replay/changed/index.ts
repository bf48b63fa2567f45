/** Workflows with a deliberately nondeterministic change: `backup` runs preflight without acquiring the lock first. */
import { parseInput } from '../../../workflows/lib/define-workflow.ts'
import { control } from '../../../workflows/lib/activity-options.ts'

export async function backup(given: unknown): Promise<void> {
  const { source } = parseInput('backup', given)
  await control.preflight({ source })
}
