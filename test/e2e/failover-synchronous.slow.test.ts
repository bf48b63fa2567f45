/** Tests the workflows on a real synchronous failover group under a writer. The tests build on each other. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect, test, vi } from 'vitest'
import { emptyReport } from '../../scripts/quickstart/report.ts'
import {
  awaitUnattendedResult,
  type QuickstartSession,
  readWrittenIds,
  runWorkflow,
  startWriter,
} from '../../scripts/quickstart/session.ts'
import { createCleanup, type Stack, startStack, startWorkerProcess } from '../../scripts/quickstart/stack.ts'
import { type PairSite, SYNCHRONOUS_STANDBY_NAMES } from '../../scripts/toolbox/pair.ts'
import type { TrafficConfig } from '../../src/config/schema.ts'
import type { FailbackReport, FailoverReport } from '../../src/contract/failover.ts'
import { type RunView, viewQuery } from '../../src/contract/updates-and-signals.ts'
import { createDnsProvider } from '../../src/failover/dns/provider.ts'
import { readPidFile } from '../../src/failover/fence/stop-server.ts'
import type { Daemon } from '../../src/util/process/run.ts'
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import { waitForWorkers } from '../support/workers-ready.ts'

const LONG = { timeout: 300_000 }
const cleanup = createCleanup()
const { signal } = new AbortController()
let stack: Stack
let session: QuickstartSession
let east: PairSite
let west: PairSite
let eastWorker: Daemon

async function startWorker(roles: string): Promise<Daemon> {
  const worker = await startWorkerProcess(stack.dir, stack.configFile, { roles })
  cleanup.add(() => worker.stop())
  return worker
}

beforeAll(async () => {
  // startStack changes TMPDIR. Stubbing it first lets afterAll restore it.
  vi.stubEnv('TMPDIR', process.env['TMPDIR'])
  // The test itself takes the host of east down, so the fence command has nothing left to do.
  const fence = [{ type: 'stop-instance' }, { type: 'command', site: 'east', isolate: ['true'], verify: ['true'] }]
  stack = await startStack(() => {}, cleanup, signal, {
    synchronous: true,
    hasWorker: false,
    adjust: ({ failoverGroups }) => Object.assign(failoverGroups['shop'] ?? {}, { fence, approvals: { count: 0 } }),
  })
  ;({ primary: east, standby: west } = stack.pair)
  await registerSearchAttributes(stack.client)
  await startWorker('control,data,host:west')
  eastWorker = await startWorker('host:east')
  await waitForWorkers(stack)
  await east.query("create table writes (id int primary key, note text); insert into writes values (0, 'first')")
  const writerLog = join(stack.dir, 'writer.log')
  session = { stack, report: emptyReport(), say: () => {}, signal, scale: 1, writerLog, primary: east, standby: west }
  await startWriter(session, { pauseMs: 200 })
}, LONG.timeout)
afterAll(async () => {
  await cleanup.end()
  vi.unstubAllEnvs()
})

let count = 0
const start = (type: string, input: object = {}) =>
  stack.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: `${type}-${++count}`,
    args: [{ group: 'shop', reason: 'test', requestedBy: 'ana', ...input }],
  })
const readView = (handle: WorkflowHandle) => handle.query(viewQuery) as Promise<RunView>

/**
 * Runs the readiness check, and returns the failed checks except those of the archiver, which pauses after its first
 * failures.
 */
async function listFailedChecks(): Promise<string[]> {
  const { checks } = await runWorkflow(session, 'evaluateReadiness', { group: 'shop' })
  return checks.filter(({ ok, name }) => !ok && !name.startsWith('archive')).map(({ detail }) => detail)
}

async function expectSynchronous(primary: PairSite, standby: PairSite): Promise<void> {
  expect(await primary.query('show synchronous_standby_names')).toEqual([
    { synchronous_standby_names: SYNCHRONOUS_STANDBY_NAMES },
  ])
  const readStandbys = () => primary.query('select application_name, sync_state from pg_stat_replication')
  await expect.poll(readStandbys).toEqual([{ application_name: standby.name, sync_state: 'quorum' }])
}

/** Waits until the writer has new acknowledged rows, and checks that `primary` has every acknowledged row. */
async function expectAllWrites(primary: PairSite): Promise<void> {
  const readAcknowledged = async () =>
    [...(await readFile(session.writerLog, 'utf8')).matchAll(/^a (\d+) /gm)].map(([, id]) => Number(id))
  const before = (await readAcknowledged()).length
  await expect.poll(async () => (await readAcknowledged()).length, { timeout: 60_000 }).toBeGreaterThan(before)
  const acknowledged = await readAcknowledged()
  const stored = await readWrittenIds(primary)
  expect(acknowledged.filter((id) => !stored.has(id))).toEqual([])
}

test(
  'a planned failover stays synchronous, and the old site rejects clients while DNS caches may point to it',
  LONG,
  async () => {
    expect(await listFailedChecks()).toEqual([])
    const traffic = stack.config.failoverGroups['shop']?.traffic[0] as TrafficConfig
    await (await createDnsProvider({ ...traffic, ttl: 3600 })).move(
      { site: 'east', address: east.config.address },
      { signal },
    )

    const handle = await start('failover', { mode: 'planned' })
    const readLastStep = async () => (await readView(handle)).steps.at(-1)
    await expect.poll(readLastStep, { timeout: 180_000, interval: 1_000 }).toMatchObject({ name: 'awaitDnsExpiry' })
    await expect(east.query('select 1')).rejects.toThrow('pg_hba.conf rejects')
    await expectSynchronous(west, east)
    await expectAllWrites(west)
    expect(await listFailedChecks()).toEqual([])

    await handle.cancel()
    expect(await handle.result()).toMatchObject({ outcome: 'success', isStandbyStreaming: true, guaranteesLost: [] })
    await expect.poll(() => east.query('select 1 as one')).toEqual([{ one: 1 }])
    expect((await readView(handle)).steps.map(({ name }) => name)).not.toContain('liftSynchronous')
  },
)

test('a failback stays synchronous, and the old site opens by itself', LONG, async () => {
  const report = await awaitUnattendedResult<FailbackReport>(await start('failback'))
  expect(report).toMatchObject({ outcome: 'success', streaming: true, backup: expect.any(String) })
  expect(await west.query('select pg_is_in_recovery() as standby')).toEqual([{ standby: true }])
  await expectSynchronous(east, west)
  await expectAllWrites(east)
})

test('a restore in place does not wait for the standby that it has stopped, and ends synchronous', LONG, async () => {
  await session.writer?.stop()
  const [cluster] = await east.query('select system_identifier::text as id from pg_control_system()')
  const input = {
    source: 'shop',
    recoveryPoint: 'latest',
    inPlace: true,
    requestedBy: 'ana',
    safetyBackup: false,
  } as const
  const report = await runWorkflow(session, 'restore', {
    ...input,
    confirm: `east:${east.config.dataDir}:${cluster?.['id']}`,
  })
  expect(report.warnings).toBeUndefined()
  await expectSynchronous(east, west)
})

test(
  'after the loss of the primary, a failover proves that nothing is lost, and lifts the setting until the rebuild',
  LONG,
  async () => {
    session.writerLog = join(stack.dir, 'second-writer.log')
    await startWriter(session, { first: 1_000_000, pauseMs: 200 })
    await expect.poll(async () => (await readWrittenIds(east)).has(1_000_010), { timeout: 60_000 }).toBe(true)
    await eastWorker.stop()
    await east.supervise('mask')
    process.kill((await readPidFile(east.config))?.pid as number, 'SIGQUIT')

    const handle = await start('failover', { mode: 'unplanned' })
    const report = await awaitUnattendedResult<FailoverReport>(handle)
    expect(report).toMatchObject({
      outcome: 'success',
      loss: { isZero: true, text: expect.stringContaining('had to confirm every commit') },
    })
    expect((await readView(handle)).plan?.text).toContainEqual(
      expect.stringMatching(/^lift synchronous_standby_names .* on west/),
    )
    await expectAllWrites(west)

    await startWorker('host:east')
    await waitForWorkers(stack)
    expect(await listFailedChecks()).toContainEqual(expect.stringContaining('is lifted on west'))
    await runWorkflow(session, 'rebuildStandby', { group: 'shop', requestedBy: 'ana' })
    await expectSynchronous(west, east)
    expect(await listFailedChecks()).toEqual([])
  },
)
