/** Tests the drill scope `failover` from the command line, on a real PostgreSQL failover group with S3 and DNS. */
import { afterAll, beforeAll, expect, test, vi } from 'vitest'
import { awaitUnattendedResult } from '../../scripts/quickstart/session.ts'
import { createCleanup, type Stack, startStack } from '../../scripts/quickstart/stack.ts'
import { approveAs } from '../../scripts/quickstart/steps-failover.ts'
import { awaitStreaming } from '../../scripts/toolbox/pair.ts'
import { viewQuery } from '../../src/contract/updates-and-signals.ts'
import { EXIT } from '../../src/core/errors.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { isRunOpen } from '../../src/temporal/runs/control.ts'
import { answer, holdfast } from '../support/cli.ts'
import { postponeSchedules } from '../support/postpone-schedules.ts'
import { waitForWorkers } from '../support/workers-ready.ts'

const WAIT = { timeoutMs: 300_000, everyMs: 300 }

const cleanup = createCleanup()
let stack: Stack

beforeAll(async () => {
  // startStack changes TMPDIR. Stubbing it first lets afterAll restore it.
  vi.stubEnv('TMPDIR', process.env['TMPDIR'])
  stack = await startStack(() => {}, cleanup, new AbortController().signal, { adjust: postponeSchedules })
  await waitForWorkers(stack)
  await answer(['--config', stack.configFile, 'apply'])
  // The checks of the failover group query this table.
  await stack.pair.primary.query('create table writes (id int primary key); insert into writes values (1)')
})
afterAll(async () => {
  await cleanup.end()
  vi.unstubAllEnvs()
})

const run = (...args: string[]) => holdfast(['--config', stack.configFile, ...args])

/** Starts a drill as soon as the group is ready, and returns its workflow ID after its failover was approved. */
async function startDrill(stay: string): Promise<string> {
  // PostgreSQL retries failed archiving only after a minute, or when a segment is finished.
  await stack.pair.primary.query('select pg_logical_emit_message(false, $$test$$, $$$$), pg_switch_wal()')
  await expect
    .poll(() => run('standby', 'check', 'shop'), { timeout: 120_000, interval: 1000 })
    .toMatchObject({ code: EXIT.ok })
  const id = (
    await run('drill', 'run', '--scope', 'failover', 'shop', '--stay', stay, '--by', 'ana', '--detach')
  ).stdout.trim()
  await approveChild(id, 'failover')
  return id
}

async function approveChild(drill: string, name: string): Promise<void> {
  const hasStarted = async () => {
    if (!(await isRunOpen(stack.client, drill)))
      throw new Error(JSON.stringify(await stack.client.workflow.getHandle(drill).result()))
    return isRunOpen(stack.client, `${drill}/${name}`)
  }
  await until(hasStarted, { ...WAIT, label: `the ${name}` })
  await approveAs(stack.client.workflow.getHandle(`${drill}/${name}`), 'bo', 'as announced')
}

async function expectEastIsPrimary(rowId: number): Promise<void> {
  const { primary: east, standby: west } = stack.pair
  await east.query(`insert into writes values (${rowId})`)
  await awaitStreaming(east)
  await expect(west.query('insert into writes values (0)')).rejects.toThrow('read-only')
}

test('fails production over and back, and reports both switches', { timeout: 600_000 }, async () => {
  const id = await startDrill('1s')
  await approveChild(id, 'failback')
  const result = await stack.client.workflow.getHandle(id).result()
  const recoveries = [{ name: 'failover from east to west' }, { name: 'failback from west to east' }]
  expect(result).toMatchObject({ verdict: 'passed', recoveries, cleanup: { ok: true } })
  await expectEastIsPrimary(2)
  const { stdout } = await run('report', result.runId)
  expect(stdout).toContain('as announced')
})

test('yields to a real failover during its stay, and then does not fail back', { timeout: 600_000 }, async () => {
  const drill = stack.client.workflow.getHandle(await startDrill('1h'))
  const isStaying = async () => (await drill.query(viewQuery)).steps.some(({ name }) => name === 'stay')
  await until(isStaying, { ...WAIT, label: 'the stay' })
  await stack.pair.standby.query('insert into writes values (3)')

  await run('failover', 'shop', '--planned', '--reason', 'west is flooding', '--by', 'cy', '--detach')
  const real = stack.client.workflow.getHandle('failover/shop')
  await approveAs(real, 'bo', 'the flood is real')
  expect(await awaitUnattendedResult(real)).toMatchObject({ from: 'west', to: 'east' })
  expect(await drill.result()).toMatchObject({
    verdict: 'interrupted',
    recoveries: [{ name: 'failover from east to west' }],
  })
  await expect(stack.client.workflow.getHandle(`${drill.workflowId}/failback`).describe()).rejects.toThrow('not found')
  await expectEastIsPrimary(4)
  expect(await stack.pair.primary.query('select id from writes where id = 3')).toEqual([{ id: 3 }])
})
