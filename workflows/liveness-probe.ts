/** An internal workflow that shows whether Temporal runs anything. Workers start it. */
import { continueAsNew, sleep } from '@temporalio/workflow'

const TIMERS_PER_RUN = 360

/** Wakes up every 90 seconds, and never ends. The status reads the time of its last event. */
export async function livenessProbe(): Promise<void> {
  for (let timer = 0; timer < TIMERS_PER_RUN; timer++) await sleep('90s')
  await continueAsNew()
}
