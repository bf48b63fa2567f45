/** An internal workflow that shows whether Temporal runs anything. Workers start it. */
import { continueAsNew, sleep } from '@temporalio/workflow'

const MINUTES_PER_RUN = 360

/** Wakes up every minute, and never ends. The status reads the time of its last event. */
export async function livenessProbe(): Promise<void> {
  for (let minute = 0; minute < MINUTES_PER_RUN; minute++) await sleep('1m')
  await continueAsNew()
}
