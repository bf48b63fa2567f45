/** The workflow that rebuilds a projection from its events. */
import { proxyActivities } from '@temporalio/workflow'
import type { ApplicationActivities } from '../activities/restore/applications.ts'
import type { RebuildInput } from '../src/contract/inputs.ts'
import type { WorkflowResult } from '../src/contract/results.ts'
import { parseInput } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { CONTROL_OPTIONS, dataOptions } from './lib/activities.ts'
import { withAuditRecord } from './lib/audit.ts'
import { createProgressReporter } from './lib/run.ts'

const { locateProjection } = proxyActivities<ApplicationActivities>(CONTROL_OPTIONS)

/**
 * Has the application that owns a projection rebuild it.
 *
 * @throws BUSY if another rebuild of this projection is running.
 */
export async function rebuildProjection(given: RebuildInput): Promise<WorkflowResult<'rebuildProjection'>> {
  const { projection, parameters, requestedBy } = parseInput('rebuildProjection', given)
  const view = createProgressReporter({ kind: 'rebuild' })
  return withAuditRecord(view, { workflow: 'rebuildProjection', requestedBy }, () =>
    withLocks([`projection/${projection}`], { work: 'restore', wait: false, what: `rebuild of ${projection}` }, async () => {
      view.phase('rebuild')
      const { host } = await locateProjection({ projection })
      const { rebuildProjection: rebuild } = proxyActivities<ApplicationActivities>(dataOptions(host, 'restore'))
      return rebuild.executeWithOptions({ summary: projection }, [{ projection, parameters }])
    }),
  )
}
