/**
 * Runs the scenarios against a real Temporal server, and saves each history in the format of
 * `temporal workflow show -o json`. Usage: node test/replay/record.ts [name …] These histories describe the current
 * code. Those of released versions are in test/frozen, and are never recorded again.
 */
import { mkdir, writeFile } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join } from 'node:path'
import type { Client } from '@temporalio/client'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { messageOf } from '../../src/core/errors.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { startAsChild } from '../support/workflows/child-run.ts'
import { openStage, type Stage, type Scenario } from '../support/workflows/stage.ts'
import { scenarios } from './scenarios.ts'

const ROOT = join(import.meta.dirname, '..', '..')
export const HISTORIES = join(import.meta.dirname, 'histories')

/** Runs the scenario to its end and returns its history as JSON. */
export async function record(stage: Stage, scenario: Scenario): Promise<string> {
  const { client } = stage
  return stage.play(scenario.fakes, async () => {
    const { started, runId } = await start(client, scenario)
    await scenario.meanwhile?.(started, client)
    // A failed or cancelled run is also recorded. Its final status is checked below.
    const why = await started.result().then(() => '', rootMessage)
    const workflowId = scenario.record ?? started.workflowId
    const handle = client.workflow.getHandle(workflowId, runId)
    const ended = await until(
      async () => {
        const { status } = await handle.describe()
        return status.name !== 'RUNNING' && status.name
      },
      { timeoutMs: 120_000, label: `the end of ${workflowId}` },
    )
    const wanted = scenario.ends ?? 'COMPLETED'
    if (ended !== wanted) throw new Error(`${scenario.name} ended as ${ended}, not as ${wanted}: ${why}`)
    const history = await show(stage, workflowId, runId)
    // A schedule appends the time to the workflow ID, but a history is replayed under the name of its scenario.
    return scenario.isScheduled ? history.replaceAll(workflowId, scenario.name) : history
  })
}

/** Starts the run of a scenario. `runId` is the first execution of a scheduled run. */
async function start(client: Client, { type, name, input, isChild, isScheduled }: Scenario) {
  const options = { taskQueue: 'holdfast', workflowId: name, args: [input] }
  if (isChild) return { started: await startAsChild(client, type, name, input) }
  if (!isScheduled) return { started: await client.workflow.start(type, options) }
  const schedule = await client.schedule.create({
    scheduleId: name,
    spec: {},
    action: { type: 'startWorkflow', workflowType: type, ...options },
    state: { triggerImmediately: true },
  })
  const findAction = async () => (await schedule.describe()).info.recentActions[0]?.action
  const { workflow } = await until(findAction, { timeoutMs: 120_000, label: `the run of ${name}` })
  return { started: client.workflow.getHandle(workflow.workflowId), runId: workflow.firstExecutionRunId }
}

function rootMessage(error: unknown): string {
  return error instanceof Error && error.cause ? rootMessage(error.cause) : messageOf(error)
}

async function show(stage: Stage, workflowId: string, runId?: string): Promise<string> {
  const { address, namespace } = stage.temporal
  const args = [
    'workflow',
    'show',
    '--address',
    address,
    '--namespace',
    namespace,
    '--workflow-id',
    workflowId,
    ...(runId ? ['--run-id', runId] : []),
    '--output',
    'json',
  ]
  const { stdout } = await run({ program: findProgram('temporal'), args }, { maxOutputBytes: 64 * 1024 * 1024 })
  const { events } = JSON.parse(withoutMachine(stdout.replaceAll(namespace, 'default'))) as { events: unknown[] }
  // One event per line keeps the files small and their diffs readable.
  return `{"events":[\n${events.map((event) => JSON.stringify(event)).join(',\n')}\n]}\n`
}

/** Removes the host name, process IDs and paths of the recording machine. */
function withoutMachine(history: string): string {
  return history
    .replaceAll(new RegExp(`\\d+@${hostname()}`, 'g'), '1@worker')
    .replaceAll(hostname(), 'worker')
    .replaceAll(`file://${ROOT}/`, '')
    .replaceAll(`${ROOT}/`, '')
}

if (import.meta.main) {
  const wanted = process.argv.slice(2)
  await mkdir(HISTORIES, { recursive: true })
  const stage = await openStage()
  try {
    for (const scenario of scenarios()) {
      if (wanted.length > 0 && !wanted.includes(scenario.name)) continue
      const history = await record(stage, scenario)
      await writeFile(join(HISTORIES, `${scenario.name}.json`), history)
      process.stdout.write(`${scenario.name}: ${JSON.parse(history).events.length} events\n`)
    }
  } finally {
    await stage.close()
  }
}
