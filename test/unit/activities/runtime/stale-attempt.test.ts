/** Tests when an activity asks Temporal, before it starts, whether its attempt is current. */
import { asyncLocalStorage, type Context } from '@temporalio/activity'
import { afterEach, expect, it, vi } from 'vitest'
import { StaleAttemptInterceptor } from '../../../../activities/runtime/stale-attempt.ts'

afterEach(() => void vi.useRealTimers())

it.each([
  ['starts an attempt that was just scheduled without asking', 100, 'started'],
  ['refuses a stale attempt after a pause of the worker', 15_000, 'CANCELLED'],
  ['refuses a stale attempt if the clock of the worker is behind', -15_000, 'CANCELLED'],
])('%s', async (_, ageMs, expected) => {
  vi.useFakeTimers({ toFake: ['Date'] })
  const client = { workflowService: { describeWorkflowExecution: async () => ({ pendingActivities: [] }) } }
  const context = {
    client,
    info: { attempt: 1, currentAttemptScheduledTimestampMs: Date.now() - ageMs },
  } as unknown as Context
  const execute = () => new StaleAttemptInterceptor().execute({ args: [], headers: {} }, async () => 'started')
  expect(await asyncLocalStorage.run(context, execute).catch(({ code }) => code)).toBe(expected)
})
