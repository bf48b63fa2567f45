/** Checks that Temporal is reachable and has the search attributes, the schedules, and a worker on every task queue. */
import type { Client } from '@temporalio/client'
import type { Config } from '../../config/schema.ts'
import { countWorkers, type RequiredQueue, listRequiredQueues } from '../../status/task-queues.ts'
import { connectClient, connectionSettings } from '../../temporal/connection.ts'
import { reconcileSchedules } from '../../temporal/reconcile-schedules.ts'
import { listMissingSearchAttributes } from '../../temporal/runs/control.ts'
import type { DoctorRecorder } from './checks.ts'
import { checkTemporalTls } from './tls.ts'

export async function checkTemporal(config: Config, findings: DoctorRecorder): Promise<void> {
  const { address, namespace } = config.temporal
  const { detail, next } = checkTemporalTls(address, Boolean(connectionSettings(address)?.tls))
  findings.say(!next, address, 'TLS', detail, next ?? '')
  await findings.guard(address, 'reachable', async () => {
    const client = await connectClient(config.temporal)
    try {
      await client.connection.workflowService.describeNamespace({ namespace })
      findings.well(address, 'reachable', `the namespace ${namespace} answers`)
      await findings.guard(namespace, 'search attributes', () => checkSearchAttributes(client, namespace, findings))
      await findings.guard(namespace, 'schedules', () => checkSchedules(client, config, findings))
      for (const { queue, roles } of listRequiredQueues(config)) {
        await findings.guard(queue, 'worker', () => checkTaskQueue(client, namespace, { queue, roles }, findings))
      }
    } finally {
      await client.connection.close()
    }
  })
}

async function checkSearchAttributes(client: Client, namespace: string, findings: DoctorRecorder): Promise<void> {
  const missing = await listMissingSearchAttributes(client)
  const detail = missing.length === 0 ? 'Temporal has all of them' : `Temporal lacks ${missing.join(', ')}: runs that set them fail`
  findings.say(missing.length === 0, namespace, 'search attributes', detail, 'holdfast apply')
}

async function checkSchedules(client: Client, config: Config, findings: DoctorRecorder): Promise<void> {
  const { create, update, delete: obsolete, unchanged } = await reconcileSchedules(client, config, { dryRun: true })
  const differing = [...create, ...update, ...obsolete]
  const detail =
    differing.length === 0 ? `all ${unchanged.length} match the configuration` : `${differing.join(', ')} do not match the configuration`
  findings.say(differing.length === 0, config.temporal.namespace, 'schedules', detail, 'holdfast apply --dry-run, then holdfast apply')
}

async function checkTaskQueue(client: Client, namespace: string, { queue, roles }: RequiredQueue, findings: DoctorRecorder): Promise<void> {
  const workers = await countWorkers(client, namespace, queue)
  const served = workers > 0
  findings.say(
    served,
    queue,
    'worker',
    served ? `${workers} running` : 'no worker is running for it',
    `start one: holdfast worker --roles ${roles}`,
  )
}
