/** A minimal workflow for testing the crash harness: two activities in sequence. */
import { proxyActivities } from '@temporalio/workflow'
import type * as activities from './activities.ts'

export async function crashDemo(
  input: activities.DemoInput,
  timeoutMs: number,
): Promise<{ append: number; create: number }> {
  const { append, create } = proxyActivities<typeof activities>({
    startToCloseTimeout: timeoutMs,
    retry: { initialInterval: '100ms' },
  })
  const created = await create(input)
  const appended = await append(input)
  return { append: appended.attempt, create: created.attempt }
}
