/** Checks that Temporal is reachable and has the search attributes, the schedules, and a worker on every task queue. */
import type { Client } from '@temporalio/client'
import type { Config } from '../../config/schema.ts'
import { countWorkers, type RequiredQueue, listRequiredQueues } from '../../status/task-queues.ts'
import { connectClient, connectionSettings } from '../../temporal/connection.ts'
import { reconcileSchedules } from '../../temporal/reconcile-schedules.ts'
import { listMissingSearchAttributes } from '../../temporal/runs/control.ts'
import type { DoctorRecorder } from './checks.ts'
import { checkTemporalTls } from './tls.ts'

export async function checkTemporal(config: Config, recorder: DoctorRecorder): Promise<void> {
  const { address, namespace } = config.temporal
  recorder.record(address, 'TLS', checkTemporalTls(address, Boolean(connectionSettings(address)?.tls)))
  await recorder.guard(address, 'reachable', async () => {
    const client = await connectClient(config.temporal)
    try {
      await client.connection.workflowService.describeNamespace({ namespace })
      recorder.pass(address, 'reachable', `the namespace ${namespace} answers`)
      await recorder.guard(namespace, 'search attributes', () => checkSearchAttributes(client, namespace, recorder))
      await recorder.guard(namespace, 'schedules', () => checkSchedules(client, config, recorder))
      for (const required of listRequiredQueues(config))
        await recorder.guard(required.queue, 'worker', () => checkTaskQueue(client, namespace, required, recorder))
    } finally {
      await client.connection.close()
    }
  })
}

async function checkSearchAttributes(client: Client, namespace: string, recorder: DoctorRecorder): Promise<void> {
  const missing = await listMissingSearchAttributes(client)
  if (missing.length === 0) recorder.pass(namespace, 'search attributes', 'Temporal has all of them')
  else recorder.fail(namespace, 'search attributes', `Temporal lacks ${missing.join(', ')}: runs that set them fail`, 'holdfast apply')
}

async function checkSchedules(client: Client, config: Config, recorder: DoctorRecorder): Promise<void> {
  const { create, update, delete: obsolete, unchanged } = await reconcileSchedules(client, config, { dryRun: true })
  const differing = [...create, ...update, ...obsolete]
  const { namespace } = config.temporal
  const next = 'holdfast apply --dry-run, then holdfast apply'
  if (differing.length === 0) recorder.pass(namespace, 'schedules', `all ${unchanged.length} match the configuration`)
  else recorder.fail(namespace, 'schedules', `${differing.join(', ')} do not match the configuration`, next)
}

async function checkTaskQueue(client: Client, namespace: string, { queue, roles }: RequiredQueue, recorder: DoctorRecorder): Promise<void> {
  const workers = await countWorkers(client, namespace, queue)
  if (workers > 0) recorder.pass(queue, 'worker', `${workers} running`)
  else recorder.fail(queue, 'worker', 'no worker is running for it', `start one: holdfast worker --roles ${roles}`)
}
