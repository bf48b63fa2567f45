/** The workflow that switches the WAL segment of a source. */
import { control, dataWorker } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'

/**
 * Archives the current WAL segment, which bounds the data loss of a mostly idle source. Then copies missed WAL between
 * the pgBackRest repositories of the source. The outcome is degraded if one of them may still lack WAL.
 */
export const walSwitch = defineWorkflow('walSwitch', {
  kind: 'wal-switch',
  isAudited: false,
  async execute({ source }, run) {
    const { host } = await control.resolveSource({ source })
    const result = await dataWorker(host, 'backup').switchWal({ source })
    for (const { repository, problem } of result.repositories ?? [])
      run.warn('wal-missing', problem && `${repository} may lack WAL: ${problem}`)
    return run.warnings.length > 0 ? { ...result, warnings: run.warnings } : result
  },
})
