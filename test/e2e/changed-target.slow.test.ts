/** Tests that a switch can go on or back if its standby moves, or holdfast.yaml changes, after the fence. */
import { appendFile, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect, test, vi } from 'vitest'
import { parse, stringify } from 'yaml'
import { createCleanup, type Stack, startStack } from '../../scripts/quickstart/stack.ts'
import { awaitStreaming } from '../../scripts/toolbox/pair.ts'
import { freePortOn } from '../../scripts/toolbox/ports.ts'
import { type RunView, viewQuery } from '../../src/contract/updates-and-signals.ts'
import { queryValue, withClient } from '../../src/postgres/connection/client.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { answer } from '../support/cli.ts'
import { postponeSchedules } from '../support/postpone-schedules.ts'
import { waitForWorkers } from '../support/workers-ready.ts'

const cleanup = createCleanup()
let stack: Stack
let run: WorkflowHandle
let standbyPort: number

beforeAll(async () => {
  // startStack changes TMPDIR. Stubbing it first lets afterAll restore it.
  vi.stubEnv('TMPDIR', process.env['TMPDIR'])
  stack = await startStack(() => {}, cleanup, new AbortController().signal, {
    adjust(config) {
      postponeSchedules(config)
      const before = [{ type: 'manual', name: 'go', instructions: 'Ask the shop team' }]
      Object.assign(config.failoverGroups['shop'] as object, { steps: { before } })
    },
  })
  await waitForWorkers(stack)
  await answer(['--config', stack.configFile, 'apply'])
  standbyPort = stack.pair.port
  // The checks of the failover group query this table.
  await stack.pair.primary.query('create table writes (id int primary key); insert into writes values (1)')
})
afterAll(async () => {
  await cleanup.end()
  vi.unstubAllEnvs()
})

const queryStandby = (sql: string) =>
  withClient(`${stack.pair.standby.connection()} port=${standbyPort}`, {}, (client) => queryValue(client, sql))
const isInRecovery = () => queryStandby('select pg_is_in_recovery()::text')
const findPort = () => freePortOn([stack.pair.standby.config.address])
const act = (action: string, fields: object = {}) =>
  run.executeUpdate(action, { args: [{ actor: 'bo', reason: 'test', ...fields }] })

/** Waits for a view of the run. Fails as soon as the run has ended. */
function awaitView(check: (view: RunView) => unknown): Promise<RunView> {
  const read = async () => {
    if ((await run.describe()).status.name !== 'RUNNING') throw new Error(JSON.stringify(await run.result()))
    const view = await run.query<RunView>(viewQuery)
    return Boolean(check(view)) && view
  }
  return until(read, { timeoutMs: 60_000, everyMs: 200, label: `${check}` })
}
const awaitProblem = (text: string) => awaitView(({ awaiting }) => awaiting?.reason.includes(text))
const retry = async () => act('retryStep', { step: (await awaitView(({ awaiting }) => awaiting)).awaiting?.subject })

async function approve(): Promise<RunView> {
  const view = await awaitView(({ decision }) => decision)
  await act('approve', { planHash: view.plan?.hash })
  return view
}

/** Starts a planned switch, and pauses it after its fence. The paused replay holds the run until then. */
async function pauseAfterFence(workflowId: string): Promise<void> {
  await awaitStreaming(stack.pair.primary)
  const args = [{ group: 'shop', mode: 'planned', reason: 'maintenance', requestedBy: 'ana' }]
  run = await stack.client.workflow.start('failover', { taskQueue: 'holdfast', workflowId, args })
  await approve()
  await awaitView(({ awaiting }) => awaiting?.subject === 'go')
  await queryStandby('select pg_wal_replay_pause()::text')
  await act('completeStep', { step: 'go' })
  await awaitView(({ steps }) => steps.some(({ id }) => id === 'awaitReplay'))
  await act('pause')
  await queryStandby('select pg_wal_replay_resume()::text')
  await awaitView(({ awaiting }) => awaiting?.subject === 'pause')
}

async function moveStandby(): Promise<void> {
  const { standby } = stack.pair
  standbyPort = await findPort()
  await standby.supervise('stop')
  await appendFile(join(standby.config.dataDir, 'postgresql.auto.conf'), `port = ${standbyPort}\n`)
  await standby.supervise('start')
  await until(() => isInRecovery().catch(() => false), { timeoutMs: 30_000, label: 'the standby' })
}

/** Writes the port of the standby to holdfast.yaml, and waits until the worker has reloaded the file. */
async function configurePort(port: number): Promise<void> {
  const countReloads = async () =>
    (await readFile(join(stack.dir, 'worker.log'), 'utf8')).split('reloaded its configuration').length
  const before = await countReloads()
  const config = parse(await readFile(stack.configFile, 'utf8'))
  config.failoverGroups.shop.sites.west.port = port
  await writeFile(stack.configFile, stringify(config))
  await until(async () => (await countReloads()) > before, { timeoutMs: 30_000, label: 'the reload' })
}

test('a cancellation with a wrong port in the file waits, and starts the primary after an approved correction', async () => {
  await pauseAfterFence('cancelled')
  await moveStandby()
  await act('abort')
  await awaitProblem('east stays stopped')

  await configurePort(standbyPort)
  await retry()
  await approve()
  await expect(run.result()).rejects.toMatchObject({ cause: { type: 'ABORTED' } })
  await stack.pair.primary.query('insert into writes values (2)')
  expect(await isInRecovery()).toBe('true')
})

test('a switch continues on a moved standby after a new approval, and refuses a port at which it does not answer', async () => {
  await pauseAfterFence('corrected')
  const [original, wrong] = [standbyPort, await findPort()]
  await moveStandby()
  await configurePort(wrong)
  await act('resume')
  await awaitProblem(`sites.west.port is ${wrong} instead of ${original}`)
  await retry()
  await awaitProblem('The correction was not accepted')

  await configurePort(standbyPort)
  await retry()
  const { decision } = await awaitView(({ decision }) => decision)
  expect(JSON.stringify(decision)).toContain(`sites.west.port is ${standbyPort} instead of ${original}`)
  expect(await isInRecovery()).toBe('true')
  await approve()

  await awaitView(({ steps }) => steps.some(({ id, status }) => id === 'awaitStreaming' && status === 'done'))
  expect(await isInRecovery()).toBe('false')
  expect(await queryStandby('select count(*)::text from public.writes')).toBe('2')
  await run.cancel()
  expect(await run.result()).toMatchObject({ fenceVerified: true, loss: { isZero: true }, isStandbyStreaming: true })
})
