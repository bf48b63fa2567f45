/** Runs the `temporal` commands of docs/workflows.md as they are written, against real workflows with fake activities. */
import { readFileSync } from 'node:fs'
import { dirname } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { findProgram } from '../../scripts/toolbox/find.ts'
import type { WorkflowType } from '../../src/contract/inputs.ts'
import { viewQuery } from '../../src/contract/updates-and-signals.ts'
import { run } from '../../src/process/run.ts'
import { until } from '../../src/concurrency/wait.ts'
import { validateWorkflowInput } from '../../src/temporal/runs/control.ts'
import { sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

const COMMANDS = readFileSync(new URL('../../docs/workflows.md', import.meta.url), 'utf8').match(/^temporal workflow .*/gm) ?? []

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(() => stage?.close())

/** Runs the first documented command that contains the text, and returns its output. */
async function runDocumented(text: string): Promise<string> {
  const command = COMMANDS.find((line) => line.includes(text))
  expect(command, text).toBeDefined()
  const { address: TEMPORAL_ADDRESS, namespace: TEMPORAL_NAMESPACE } = stage.temporal
  const env = { TEMPORAL_ADDRESS, TEMPORAL_NAMESPACE, PATH: `${dirname(findProgram('temporal'))}:${process.env['PATH']}` }
  return (await run({ program: 'sh', args: ['-c', String(command)], env })).stdout
}

test('every start command has a valid input', () => {
  const starts = COMMANDS.flatMap((line) => [...line.matchAll(/ start .*--type (\w+) .*--input '(.*)'/g)])
  expect(starts.length).toBeGreaterThan(5)
  for (const [, type, input] of starts) validateWorkflowInput(type as WorkflowType, JSON.parse(String(input)))
})

test('restores to a new instance, and in place after the confirmation, and lists these runs without their locks', async () => {
  await stage.play(sourceFakes(), async () => {
    const [, workflowId = ''] = /WorkflowId +(\S+)/.exec(await runDocumented('--type restore')) ?? []
    expect(await stage.client.workflow.getHandle(workflowId).result()).toMatchObject({ target: 'new-instance' })

    await runDocumented('"inPlace"')
    const inPlace = stage.client.workflow.getHandle('restore/orders/1')
    await until(async () => (await inPlace.query(viewQuery)).decision, { timeoutMs: 120_000, label: 'the preview' })
    expect(await runDocumented('workflow query')).toContain('"preview"')
    expect(stage.ran).not.toContain('commitRestore')
    await runDocumented('--name confirm')
    expect(await inPlace.result()).toMatchObject({ target: 'in-place' })

    const hasLock = async () => (await stage.client.workflow.count("WorkflowType = 'resourceLock'")).count > 0
    await until(hasLock, { timeoutMs: 120_000, label: 'the lock to be listed' })
    const listed = await runDocumented('workflow list')
    expect([listed.includes('restore/orders/1'), listed.includes('resourceLock')]).toEqual([true, false])
  })
})
