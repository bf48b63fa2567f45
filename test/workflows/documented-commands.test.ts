/**
 * Runs the `temporal` commands of README.md and docs/workflows.md as they are written, against real workflows with fake activities.
 */
import { readFileSync } from 'node:fs'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { WORKFLOWS, type WorkflowType } from '../../src/contract/inputs.ts'
import { DRILL_UPDATES, UPDATES, viewQuery } from '../../src/contract/updates-and-signals.ts'
import { OPERATOR_RUNS_FILTER } from '../../src/contract/urls.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { validateWorkflowInput } from '../../src/temporal/runs/control.ts'
import { atApproval } from '../support/workflows/operator.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'
import { awaitDetails, findUpdateCommand, runTemporalCommand } from '../support/workflows/temporal-cli.ts'
import * as workflows from '../../workflows/index.ts'

const readCommands = (file: string): string[] =>
  readFileSync(new URL(`../../${file}`, import.meta.url), 'utf8').match(/^temporal workflow .*/gm) ?? []
const COMMANDS = readCommands('docs/workflows.md')

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(() => stage?.close())

/** Runs the first documented command that contains the text, and returns its output. */
async function runDocumented(text: string, planHash = ''): Promise<string> {
  const command = COMMANDS.find((line) => line.includes(text))
  expect(command, text).toBeDefined()
  return runTemporalCommand(stage, String(command).replace('HASH', planHash))
}

test('every public workflow has a start command with a valid input, and accepts a requester and a reason', () => {
  const starts = COMMANDS.flatMap((line) => [
    ...line.matchAll(/ start --task-queue holdfast --type (\w+) (?:--workflow-id \S+ )?--input '([^']*)'$/g),
  ])
  expect(new Set(starts.map(([, type]) => type))).toEqual(new Set(Object.keys(WORKFLOWS)))
  for (const [, type, input] of starts)
    for (const requester of [{}, { requestedBy: 'bo', reason: 'INC-42' }])
      validateWorkflowInput(type as WorkflowType, { ...JSON.parse(String(input)), ...requester })
})

test.each(Object.entries({ ...UPDATES, ...DRILL_UPDATES }))(
  'the update %s has a command with a valid input',
  (name, { schema }) => {
    const pattern = new RegExp(` update execute --workflow-id \\S+ --name ${name} --input '([^']*)'$`, 'm')
    schema.parse(JSON.parse(pattern.exec(COMMANDS.join('\n'))?.[1] ?? 'null'))
  },
)

test('reads the steps and the hash of a failover, pauses and resumes it, and approves its plan', async () => {
  await stage.play({ ...sourceFakes(), ...failoverGroupFakes() }, async () => {
    await runDocumented('--type failover')
    const failover = stage.client.workflow.getHandle('failover/shop')
    await atApproval(failover)
    const [{ steps, plan }] = JSON.parse(await runDocumented('--name view --output json')).queryResult
    expect(steps).not.toEqual([])
    for (const update of ['pause', 'resume', 'approve']) await runDocumented(`--name ${update} `, plan.hash)
    expect(await failover.result()).toMatchObject({ from: 'east', to: 'west' })
  })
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

test('the filters of the manual and of the link to the UI hide every internal workflow type', () => {
  const internal = Object.keys(workflows).filter(
    (type) => type === 'notify' || !(type in WORKFLOWS || type === 'default'),
  )
  for (const filter of [OPERATOR_RUNS_FILTER, COMMANDS.find((line) => line.includes('workflow list')) ?? ''])
    expect([...filter.matchAll(/["'](\w+)["']/g)].map(([, type]) => type).sort()).toEqual(internal.sort())
})

test('the commands of the README take a backup, and start a failover that its details let a person approve', async () => {
  const [backup = '', start = ''] = readCommands('README.md')
  await stage.play({ ...sourceFakes(), ...failoverGroupFakes() }, async () => {
    expect(await runTemporalCommand(stage, backup)).toContain('"outcome":"success"')
    await runTemporalCommand(stage, start)
    const failover = stage.client.workflow.getHandle('failover/shop')
    await runTemporalCommand(stage, findUpdateCommand(await awaitDetails(failover, 'would be lost'), 'approve'))
    expect(await failover.result()).toMatchObject({ mode: 'planned', to: 'west' })
  })
})
