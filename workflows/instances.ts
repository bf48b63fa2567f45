/** The workflows that list, keep and remove restored instances. */
import type { InstanceListing } from '../src/contract/instances.ts'
import { hostOfQueue } from '../src/contract/queues-and-roles.ts'
import { dataWorker } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { tolerate } from './lib/failure.ts'
import { findInstanceHost } from './lib/instance-host.ts'

/**
 * Finds the host of a restored instance, stops the instance and deletes its files.
 *
 * @throws NOT_FOUND if no host has the instance.
 */
export const discardInstance = defineWorkflow('discardInstance', {
  kind: 'discard',
  isAudited: false,
  async execute(input) {
    const { source, instance } = input
    const host = await findInstanceHost(input)
    await dataWorker(host, 'restore').discardInstance({ source, instance }, instance)
    return { discarded: instance, host }
  },
})

/**
 * Stops a restored instance from expiring, and starts the server of a preview.
 *
 * @throws NOT_FOUND if no host has the instance.
 */
export const keepInstance = defineWorkflow('keepInstance', {
  kind: 'keep',
  async execute(input) {
    const { source, instance, requestedBy, reason } = input
    const host = await findInstanceHost(input)
    const keptBecause = `${requestedBy} asked for it${reason === undefined ? '' : `: ${reason}`}`
    const server = await dataWorker(host, 'restore').keepInstance({ source, instance, keptBecause }, instance)
    return { source, instance, host, ...server }
  },
})

/**
 * Collects the restored instances from the given task queues. Internal: it changes nothing, and is not shown as a run.
 */
export async function listInstances({ queues }: { queues: string[] }): Promise<InstanceListing> {
  const problems: string[] = []
  const listings = queues.map((queue) => {
    const host = hostOfQueue(queue)
    return dataWorker(host, undefined, {
      scheduleToStartTimeout: '8s',
      heartbeatTimeout: '8s',
      startToCloseTimeout: '20s',
      retry: { maximumAttempts: 1 },
    })
      .listHostInstances({})
      .catch(
        tolerate(({ code, reason }) => {
          const cause = ['WORKER_UNREACHABLE', 'TimeoutFailure'].includes(code) ? 'no worker answers there' : reason
          problems.push(`the instances on ${host ?? 'the data worker'} are unknown: ${cause}`)
          return []
        }),
      )
  })
  const instances = (await Promise.all(listings)).flat()
  return { instances: instances.toSorted((a, b) => Date.parse(b.createdAt) - Date.parse(a.createdAt)), problems }
}
