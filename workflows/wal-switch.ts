/** The workflow that switches the WAL segment of a source. */
import { control, dataWorker } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'

/** Archives the current WAL segment, which bounds the data loss of a mostly idle source. */
export const walSwitch = defineWorkflow('walSwitch', {
  kind: 'wal-switch',
  isAudited: false,
  async execute({ source }) {
    const { host } = await control.resolveSource({ source })
    return dataWorker(host, 'backup').switchWal({ source })
  },
})
