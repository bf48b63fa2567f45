/** The workflow that rebuilds a projection, which is a read model that an application derives from its events. */
import { control, dataWorker } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'

/**
 * Asks an application to rebuild one of its projections (read models) from the stored events, and waits until the
 * rebuild is done. Ends as degraded if the configuration defines no way to observe that.
 *
 * @throws BUSY if another rebuild of this projection is running.
 */
export const rebuildProjection = defineWorkflow('rebuildProjection', {
  kind: 'rebuild',
  lock: ({ projection }) => ({
    resources: [`projection/${projection}`],
    operation: 'restore',
    description: `rebuild of ${projection}`,
  }),
  async execute({ projection, parameters }, run) {
    run.phase('rebuild')
    const { host } = await control.locateProjection({ projection })
    const result = await dataWorker(host, 'restore').rebuildProjection({ projection, parameters }, projection)
    run.addWarnings(result.warnings)
    return result
  },
})
