/**
 * Workflow test environment: a real Temporal server and real workers, with activities supplied by the test. Each host
 * has its own task queue.
 */
import { randomUUID } from 'node:crypto'
import { Context } from '@temporalio/activity'
import { Client, Connection, type WorkflowHandle } from '@temporalio/client'
import { ApplicationFailure } from '@temporalio/common'
import { msToTs } from '@temporalio/common/lib/time.js'
import { DefaultLogger, NativeConnection, Runtime } from '@temporalio/worker'
import { createLockActivities } from '../../../activities/runtime/lock-client.ts'
import { SHARED_TEMPORAL_VARIABLE } from '../../../scripts/testing/shared-temporal.ts'
import { startTemporal } from '../../../scripts/toolbox/temporal.ts'
import { registerSearchAttributes } from '../../../src/temporal/search-attributes.ts'
import { type Fakes, type StageWorkers, startStageWorkers } from './workers.ts'

Runtime.install({ logger: new DefaultLogger('ERROR'), telemetryOptions: { logging: { filter: 'ERROR', forward: {} } } })

export type { Fakes }

export interface Stage {
  client: Client
  /** The `temporal` section of a configuration that uses this stage. */
  temporal: { address: string; namespace: string }
  /** The names of the activities that ran, in order. */
  ran: string[]
  /** Runs `act` while workers serve these activities on every task queue, including those of two hosts. */
  play<T>(fakes: Fakes, act: () => Promise<T>): Promise<T>
  /** Stops the workers, as in an outage. The next `play` starts new workers. */
  stopWorkers(): Promise<void>
  close(): Promise<void>
}

export interface Scenario {
  /** Name of the history file: the workflow type, optionally followed by a dash and the variant. */
  name: string
  type: string
  input: object
  fakes: Fakes
  /** Actions of an operator or another workflow during the run. The recorder waits for them to finish. */
  meanwhile?(run: WorkflowHandle, client: Client): Promise<void>
  /** If set, the run is started as a child, as an internal workflow requires. */
  isChild?: true
  /** If set, a schedule starts the run, and its first execution is recorded. */
  isScheduled?: true
  /** Workflow ID to record instead of the started run, such as that of a lock. */
  record?: string
  /** Expected final status of the recorded run. Defaults to COMPLETED. */
  ends?: 'FAILED' | 'CANCELLED' | 'CONTINUED_AS_NEW'
}

/** Registers a new namespace with Holdfast's search attributes, and returns a client for it. */
async function createNamespace(connection: Connection): Promise<Client> {
  const namespace = `test-${randomUUID()}`
  await connection.workflowService.registerNamespace({ namespace, workflowExecutionRetentionPeriod: msToTs('1d') })
  const client = new Client({ connection, namespace })
  await registerSearchAttributes(client)
  return client
}

const isClosingCheck = (): boolean =>
  /^evaluateReadiness\/.*\/closing-/.test(Context.current().info.workflowExecution?.workflowId ?? '')

/**
 * Uses the shared Temporal server under vitest, and starts one otherwise.
 *
 * @param options - Without `runsClosingChecks`, the readiness check after a switch or a rebuild fails immediately. It
 *   outlives that run, so it would call the activities of the next test.
 */
export async function openStage({ runsClosingChecks = false } = {}): Promise<Stage> {
  const shared = process.env[SHARED_TEMPORAL_VARIABLE]
  const server = shared ? { address: shared, stop: async () => {} } : await startTemporal()
  const connection = await Connection.connect({ address: server.address })
  const native = await NativeConnection.connect({ address: server.address })
  const client = await createNamespace(connection)
  const { namespace } = client.options
  const ran: string[] = []
  let workers: StageWorkers | undefined
  const stopWorkers = async () => {
    await workers?.stop()
    workers = undefined
  }
  return {
    client,
    temporal: { address: server.address, namespace },
    ran,
    stopWorkers,
    async play(fakes, act) {
      ran.length = 0
      const counted = Object.fromEntries(
        Object.entries<Fakes[string]>({ ...createLockActivities({ client }), ...fakes }).map(([name, run]) => [
          name,
          async (input: unknown) => {
            if (!runsClosingChecks && isClosingCheck()) throw ApplicationFailure.nonRetryable('not part of the test')
            ran.push(name)
            return run(input)
          },
        ]),
      )
      workers ??= await startStageWorkers(native, namespace)
      workers.serve(counted)
      try {
        return await act()
      } finally {
        workers.serve(undefined)
        // Stopping the workers is the only way to end activities that the test left running.
        if (workers.busy > 0) await stopWorkers()
      }
    },
    async close() {
      await stopWorkers()
      await native.close()
      await connection.close()
      await server.stop()
    },
  }
}

/** Awaits a run that must fail, and returns the code and message of the innermost cause. */
export async function failureOf(result: Promise<unknown>): Promise<{ code: string; message: string }> {
  const error: unknown = await result.then(
    () => {
      throw new Error('the run succeeded')
    },
    (caught: unknown) => caught,
  )
  let at = error as Error & { type?: string }
  while (at.cause instanceof Error) at = at.cause as Error & { type?: string }
  return { code: at.type ?? at.name, message: at.message }
}
