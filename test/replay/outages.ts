/** The replay scenarios of scheduled runs that wait for the end of an outage. */
import type { WorkflowHandle } from '@temporalio/client'
import { ApplicationFailure } from '@temporalio/common'
import { retryNowSignal } from '../../src/contract/outage-retry.ts'
import { readInterruptedAttempt } from '../../src/temporal/runs/interrupted-attempt.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { sourceFakes } from '../support/workflows/source.ts'
import type { Fakes, Scenario } from '../support/workflows/stage.ts'

async function awaitPause(run: WorkflowHandle, pauses: number): Promise<void> {
  const hasPaused = async () => readInterruptedAttempt(await run.describe())?.pauses === pauses
  await until(hasPaused, { timeoutMs: 120_000, label: `the pause ${pauses}` })
}

/** The activity `failing` fails with `code` in the first attempt and after the first pause, and then succeeds. */
function outage(name: string, failing: string, code: string, own: Fakes = {}): Scenario {
  let isDown = true
  const fakes = sourceFakes({
    checkBackupWindow: async () => ({}),
    findRetryDeadline: async () => ({ deadline: '2100-01-01T00:00:00.000Z' }),
    ...own,
  })
  const failDuringOutage: Fakes[string] = async (input) => {
    if (isDown) throw ApplicationFailure.create({ type: code, message: 'connection refused', nextRetryDelay: 1 })
    return fakes[failing]?.(input)
  }
  return {
    name,
    type: 'backup',
    input: { source: 'orders', kind: 'scheduled' },
    isScheduled: true,
    fakes: { ...fakes, [failing]: failDuringOutage },
    meanwhile: async (run) => {
      await awaitPause(run, 1)
      await run.signal(retryNowSignal)
      await awaitPause(run, 2)
      isDown = false
      await run.signal(retryNowSignal)
    },
  }
}

/** A backup that makes a new attempt, and one that repeats only its replication. */
export const outages = (): Scenario[] => [
  { ...outage('backup-outage', 'preflight', 'SOURCE_UNREACHABLE'), ends: 'CONTINUED_AS_NEW' },
  outage('backup-replica-outage', 'planReplication', 'STORE_UNREACHABLE', {
    resolveSource: async () => ({ driver: 'files', replicas: ['dr'] }),
  }),
]
