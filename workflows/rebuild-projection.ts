/** The workflow that rebuilds a projection from its events. */
import { control, dataWorker } from './lib/activities.ts'
import { defineWorkflow } from './lib/define-workflow.ts'

/**
 * Has the application that owns a projection rebuild it.
 *
 * @throws BUSY if another rebuild of this projection is running.
 */
export const rebuildProjection = defineWorkflow('rebuildProjection', {
  kind: 'rebuild',
  lock: ({ projection }) => ({ resources: [`projection/${projection}`], work: 'restore', what: `rebuild of ${projection}` }),
  async execute({ projection, parameters }, run) {
    run.phase('rebuild')
    const { host } = await control.locateProjection({ projection })
    return dataWorker(host, 'restore').rebuildProjection({ projection, parameters }, projection)
  },
})
