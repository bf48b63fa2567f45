import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { Client, Connection, type WorkflowHandle } from '@temporalio/client'
import { bundleWorkflowCode } from '@temporalio/worker'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { run } from '../../src/util/process/run.ts'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { startTemporal, type TemporalServer } from '../../scripts/toolbox/temporal.ts'
import { type CrashResult, runWithCrash, type SecondKill } from '../support/crash/harness.ts'
import { listActivities } from '../support/crash/history.ts'
import type { CrashTime } from '../support/crash/plan.ts'

const DEMO = fileURLToPath(new URL('../support/crash/demo/', import.meta.url))

let server: TemporalServer
let connection: Connection
let client: Client
let shared: string
let bundle: string
let folder: string
let killedRun: WorkflowHandle | undefined

beforeAll(async () => {
  shared = await mkdtemp(join(tmpdir(), 'holdfast-harness-'))
  server = await startTemporal()
  connection = await Connection.connect({ address: server.address })
  client = new Client({ connection })
  const { code } = await bundleWorkflowCode({ workflowsPath: join(DEMO, 'workflow.ts') })
  bundle = join(shared, 'bundle.js')
  await writeFile(bundle, code)
})

afterAll(async () => {
  await connection?.close()
  await server?.stop()
  await rm(shared, { recursive: true, force: true })
})

beforeEach(async () => {
  folder = await mkdtemp(join(shared, 'run-'))
})

afterEach(async () => {
  await rm(folder, { recursive: true, force: true })
})

function crash(activity: string, when: CrashTime, secondKill?: SecondKill): Promise<CrashResult> {
  // The tests of a kill count attempts, so only the attempt of the killed worker may time out.
  const timeoutMs = when.startsWith('freeze') ? 3_000 : 20_000
  const taskQueue = `demo-${Math.random().toString(36).slice(2)}`
  const startWorkflow = () =>
    client.workflow.start('crashDemo', {
      taskQueue,
      workflowId: taskQueue,
      workflowTaskTimeout: '2s',
      args: [{ folder }, timeoutMs],
    })
  return runWithCrash({
    workerEntry: join(DEMO, 'worker.ts'),
    workerArgs: [server.address, taskQueue, bundle],
    startWorkflow,
    activity,
    when,
    secondKill,
    timeoutMs: 200_000,
  })
}

/** Returns the number of the attempt whose completion the workflow accepted. */
const attemptOf = (outcome: CrashResult['outcome'], activity: 'append' | 'create') =>
  'value' in outcome ? (outcome.value as Record<typeof activity, number>)[activity] : undefined

const lines = (name: string) => readFile(join(folder, name), 'utf8').then((text) => text.trim().split('\n'))

describe('the crash harness', () => {
  it('applies the side effect once, in the second attempt, if the worker is killed before the effect', async () => {
    const { handle, outcome, crashed, late } = await crash('append#2', 'before')
    killedRun = handle
    expect(outcome).toEqual({ value: { append: 2, create: 1 } })
    expect(crashed).toMatchObject({ activityType: 'append', attempt: 1 })
    expect(late).toBeUndefined()
    expect(await lines('appended')).toEqual(['2'])
  })

  it('repeats only the non-idempotent side effect if two workers are each killed after an effect', async () => {
    const { outcome } = await crash('create', 'after', { activity: 'append', when: 'after' })
    expect(outcome).toEqual({ value: { append: 2, create: 2 } })
    expect(await lines('created')).toEqual(['1'])
    expect(await lines('appended')).toEqual(['1', '2'])
  })

  it('applies the side effect late and ignores the completion if the worker is suspended before the effect', async () => {
    const { handle, outcome, late } = await crash('append', 'freeze')
    const attempt = attemptOf(outcome, 'append')
    expect(attempt).toBeGreaterThan(1)
    expect(late).toBe('resolved')
    expect(await lines('appended')).toEqual(expect.arrayContaining(['1', String(attempt)]))
    const { events } = await handle.fetchHistory()
    expect(events?.filter((event) => event.activityTaskCompletedEventAttributes)).toHaveLength(2)
    expect(events?.filter((event) => event.activityTaskStartedEventAttributes).at(-1)).toMatchObject({
      activityTaskStartedEventAttributes: { attempt },
    })
  })

  it('applies the side effect once and accepts a later attempt if the worker is suspended after the effect', async () => {
    const { outcome, late } = await crash('create', 'freeze-after')
    expect(attemptOf(outcome, 'create')).toBeGreaterThan(1)
    expect(late).toBe('resolved')
    expect(await lines('created')).toEqual(['1'])
  })

  it('throws if the workflow never reaches the activity', async () => {
    await expect(crash('vanish', 'before')).rejects.toThrow('the workflow ended without running this activity')
  })
})

describe('listActivities', () => {
  it('returns the same activities for a history from the server and from the Temporal CLI', async () => {
    const handle = killedRun ?? (await crash('append#2', 'before')).handle
    const expected = [
      { type: 'create', id: '1', local: false, name: 'create' },
      { type: 'append', id: '2', local: false, name: 'append' },
    ]
    expect(listActivities(await handle.fetchHistory())).toEqual(expected)
    const shown = await run({
      program: findProgram('temporal'),
      args: ['workflow', 'show', '--address', server.address, '-w', handle.workflowId, '-o', 'json'],
    })
    expect(listActivities(JSON.parse(shown.stdout))).toEqual(expected)
  })

  it('appends the ID to activities of the same type and includes local activities', () => {
    const scheduled = (activityId: string) => ({
      activityTaskScheduledEventAttributes: { activityId, activityType: { name: 'dump' } },
    })
    const data = Buffer.from(JSON.stringify({ activity_type: 'read', activity_id: '3' })).toString('base64')
    const local = {
      markerRecordedEventAttributes: { markerName: 'core_local_activity', details: { data: { payloads: [{ data }] } } },
    }
    expect(
      listActivities({ events: [scheduled('1'), {}, scheduled('2'), local] }).map(({ name, local: isLocal }) => [
        name,
        isLocal,
      ]),
    ).toEqual([
      ['dump#1', false],
      ['dump#2', false],
      ['read', true],
    ])
  })
})
