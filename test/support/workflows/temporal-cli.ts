/** Uses a run through Temporal's own tools: the `temporal` program, and the data that the Temporal UI shows. */
import { dirname } from 'node:path'
import type { WorkflowHandle } from '@temporalio/client'
import { defaultPayloadConverter } from '@temporalio/common'
import { findProgram } from '../../../scripts/toolbox/find.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { run } from '../../../src/util/process/run.ts'
import type { Stage } from './stage.ts'

/** Runs a shell command whose `temporal` uses the stage, and returns its output. */
export async function runTemporalCommand({ temporal }: Stage, command: string): Promise<string> {
  const env = {
    TEMPORAL_ADDRESS: temporal.address,
    TEMPORAL_NAMESPACE: temporal.namespace,
    PATH: `${dirname(findProgram('temporal'))}:${process.env['PATH']}`,
  }
  return (await run({ program: 'sh', args: ['-c', command], env })).stdout
}

/** Waits until the Current Details of a run contain the text, and returns their Markdown. */
export function awaitDetails(handle: WorkflowHandle, text: string): Promise<string> {
  const read = async () => {
    const { currentDetails = '' } = await handle.query<{ currentDetails?: string }>('__temporal_workflow_metadata')
    return currentDetails.includes(text) && currentDetails
  }
  return until(read, { timeoutMs: 120_000, label: `the details to contain "${text}"` })
}

/** Returns the command in the details that sends this update. Throws if there is none. */
export function findUpdateCommand(details: string, update: string): string {
  const [, , command] = new RegExp(`^\\*\\*${update}:\\*\\* (\`+) ?(temporal .*?) ?\\1$`, 'm').exec(details) ?? []
  if (!command) throw new Error(`no command sends ${update}: ${details}`)
  return command
}

/** Returns the summary of the newest timer of a run. */
export async function readTimerSummary(handle: WorkflowHandle): Promise<string | undefined> {
  const { events } = await handle.fetchHistory()
  const summary = events?.findLast((event) => event.timerStartedEventAttributes)?.userMetadata?.summary
  return summary ? defaultPayloadConverter.fromPayload(summary) : undefined
}
