/** The workflow that recovers a source to a point in time on a new instance. */
import type { RecoveryReport } from '../src/contract/results.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { unlessEmpty } from './lib/run-state.ts'
import { withRecoveredDump } from './restore-steps/dump-from-wal.ts'
import { executeRestore } from './restore-steps/execute.ts'
import { toNewInstanceRequest } from './restore-steps/request.ts'

/**
 * Restores a base backup to a new instance and replays WAL up to the target. The report shows where replay stopped, and
 * the commands that copy tables back. For a source without WAL, a target time selects the newest backup at or before
 * it.
 */
export const pointInTimeRecovery = defineWorkflow('pointInTimeRecovery', {
  kind: 'pitr',
  async execute(input, run) {
    const { target } = input
    const { report, point } = await withRecoveredDump(run, input.source, () =>
      executeRestore(run, toNewInstanceRequest(input)),
    )

    // The activity fails unless the instance reports where replay stopped. Without WAL, the data is as of the backup.
    const {
      id: base,
      stoppedAt = { time: report.dataTime, paused: false },
      ...instance
    } = report as typeof report & Pick<RecoveryReport, 'connection'>
    const recovery = {
      base,
      target,
      stoppedAt,
      tables: report.tables ?? [],
      seconds: run.seconds,
      walSwitched: point.walSwitched === true,
    }
    return { ...instance, ...recovery, notes: unlessEmpty(run.notes), warnings: run.warnings }
  },
})
