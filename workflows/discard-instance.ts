/** The workflow that removes a restored instance. */
import { dataWorker } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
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
