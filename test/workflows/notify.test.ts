/** Tests the scheduled notify workflow with real activities, real receivers and a real Temporal server. */
import { Context } from '@temporalio/activity'
import type { Client, ScheduleHandle } from '@temporalio/client'
import { afterAll, afterEach, beforeAll, beforeEach, expect, test } from 'vitest'
import { createNotifyActivities } from '../../activities/notify/detect-and-send.ts'
import type { RepositoryDriver, Services } from '../../activities/runtime/services.ts'
import { parseConfig } from '../../src/config/load.ts'
import type { Config } from '../../src/config/schema.ts'
import type { WorkflowResult } from '../../src/contract/results.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { createMemoryStore } from '../support/memory-store.ts'
import { reconcileSchedules } from '../../src/temporal/schedules.ts'
import { addPoint, catalogOn, buildTestVerificationRecord } from '../support/catalog.ts'
import {
  type HttpReceiver,
  headerOf,
  type MailServer,
  startHttpReceiver,
  startMailServer,
} from '../support/receivers.ts'
import { withFailureConversion } from '../support/workflows/failing.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'

const WAIT = { timeoutMs: 60_000 }
const ID = 'holdfast/incidents'

let stage: Stage
let chat: HttpReceiver
let mail: MailServer
let store: ReturnType<typeof createMemoryStore>
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())
beforeEach(async () => {
  store = createMemoryStore()
  chat = await startHttpReceiver()
  mail = await startMailServer()
})
afterEach(async () => {
  await stage.client.schedule.getHandle(ID).delete()
  await chat.close()
  await mail.close()
})

/**
 * Hides runs that started before now. Each run continues from the state of the previous run, which must not leak
 * between tests.
 */
function hideEarlierRuns({ workflow }: Client): Client {
  const begun = new Date().toISOString()
  const list = (options: { query: string }) =>
    workflow.list({ ...options, query: `${options.query} AND StartTime > '${begun}'` })
  return Object.create(stage.client, { workflow: { value: Object.create(workflow, { list: { value: list } }) } })
}

const configOf = (more = ''): Config =>
  parseConfig(
    `
repositories: { hot: { type: folder, path: /srv/backups } }
encryption: { recipients: [age1x], check: false }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: { orders: { driver: files, root: /etc, repository: hot } }
notifications:
  allowPrivateAddresses: true
  incidents: { never: P1 }
  channels:
    chat: { type: slack, url: "${chat.url}/hook" }
    mail: { type: email, server: "${mail.server}", tls: false, from: a@example.com, to: [b@example.com] }
${more}`,
    'holdfast.yaml',
  )

/** Returns the real activities, on an in-memory repository. */
function activitiesOf(config: Config): Fakes {
  const repositoryDriver = async () => ({}) as RepositoryDriver
  const services = {
    config,
    client: hideEarlierRuns(stage.client),
    catalog: async () => catalogOn(store),
    repositoryDriver,
  } as Partial<Services> as Services
  return withFailureConversion(createNotifyActivities(services) as unknown as Fakes)
}

/**
 * Creates the schedule like `holdfast apply`, and pauses it so that it runs only when triggered. Each run checks once.
 */
async function schedule(config: Config): Promise<ScheduleHandle> {
  expect(await reconcileSchedules(stage.client, config, { dryRun: false })).toMatchObject({ create: [ID] })
  const handle = stage.client.schedule.getHandle(ID)
  await handle.pause()
  await handle.update((previous) => ({ ...previous, action: { ...previous.action, args: [{}] } }))
  return handle
}

/** Triggers the schedule and returns the workflow ID of the new run. */
async function start(handle: ScheduleHandle): Promise<string> {
  const started = async () =>
    (await handle.describe()).info.recentActions.map(({ action }) => action.workflow.firstExecutionRunId)
  const before = await started()
  await handle.trigger()
  const runs = await until(async () => (await started()).length > before.length && handle.describe(), {
    ...WAIT,
    label: 'a run of the schedule',
  })
  return runs.info.recentActions.at(-1)?.action.workflow.workflowId ?? ''
}

const runOnce = async (handle: ScheduleHandle): Promise<WorkflowResult<'notify'>> =>
  stage.client.workflow.getHandle(await start(handle)).result() as Promise<WorkflowResult<'notify'>>

/** Filters for source incidents, because the paused schedule is an incident too. */
const sourceThreads = async (handle: ScheduleHandle) =>
  (await runOnce(handle)).threads.filter(({ id }) => id.startsWith('source/'))

/** The first line of each message that Slack received. */
const posts = (): string[] => chat.received.map(({ body }) => body.text.split('\n')[0])
const NEVER = '[P1] orders: no backup was ever taken'

async function backUp(): Promise<void> {
  const manifest = await addPoint(store, '20260115_120000_manual')
  const { digest } = await catalogOn(store).readManifest('orders', manifest.id)
  await catalogOn(store).appendVerification(buildTestVerificationRecord(manifest, digest))
}

test('notifies each channel once when an incident opens and once when it resolves, across repeated runs', async () => {
  const config = configOf()
  await stage.play(activitiesOf(config), async () => {
    const handle = await schedule(config)
    for (let looks = 0; looks < 3; looks++)
      expect(await runOnce(handle)).toMatchObject({ outcome: 'success', deliveryFailures: [] })
    expect(posts()).toEqual([NEVER])
    expect(mail.mails.map((one) => headerOf(one, 'Subject'))).toEqual([NEVER])
    await backUp()
    for (let looks = 0; looks < 2; looks++) await runOnce(handle)
    expect(posts()).toEqual([NEVER, `Resolved (was: ${NEVER})`])
    expect(mail.mails.map((one) => headerOf(one, 'Subject'))).toEqual([NEVER, `Re: ${NEVER}`])
  })
})

test('one run repeats its check while there is nothing to send, and ends after a message', async () => {
  const config = configOf()
  await stage.play(activitiesOf(config), async () => {
    await runOnce(await schedule(config))
    stage.ran.length = 0
    const args = [{ repeatFor: '30m', interval: '1s' }]
    const run = await stage.client.workflow.start('notify', { taskQueue: 'holdfast', workflowId: 'repeating', args })
    await until(() => stage.ran.filter((name) => name === 'detectIncidents').length >= 2, {
      ...WAIT,
      label: 'a second check',
    })
    await backUp()
    expect(await run.result()).toMatchObject({ outcome: 'success' })
    expect(posts()).toEqual([NEVER, `Resolved (was: ${NEVER})`])
  })
})

test('an unreachable mail server degrades the run, does not block other channels, and gets its message later', async () => {
  const config = configOf()
  const port = Number(mail.server.split(':')[1])
  await mail.close()
  await stage.play(activitiesOf(config), async () => {
    const handle = await schedule(config)
    const run = await start(handle)
    await until(() => chat.received.length > 0, { ...WAIT, label: 'the other channel' })
    const result = (await stage.client.workflow.getHandle(run).result()) as WorkflowResult<'notify'>
    expect(result).toMatchObject({
      outcome: 'degraded',
      deliveryFailures: [{ to: 'mail', code: 'RECEIVER_UNREACHABLE' }],
    })
    mail = await startMailServer({}, port)
    expect(await runOnce(handle)).toMatchObject({ outcome: 'success' })
    expect(mail.mails).toHaveLength(1)
    expect(posts()).toEqual([NEVER])
  })
})

test('does not notify about an incident that resolves before its delay has passed', async () => {
  const config = configOf('  severities: { P1: { after: 1h } }')
  await stage.play(activitiesOf(config), async () => {
    const handle = await schedule(config)
    expect(await sourceThreads(handle)).toHaveLength(1)
    await backUp()
    await runOnce(handle)
    expect(await sourceThreads(handle)).toEqual([])
    expect([posts(), mail.mails]).toEqual([[], []])
  })
})

test('sends each message once if the worker stops during a send and another worker continues', async () => {
  const slow = await startHttpReceiver()
  const config = configOf(`    slow: { type: webhook, url: "${slow.url}" }`)
  const real = activitiesOf(config)
  // Simulates a server that accepts the connection and never responds. The activity ends when its worker stops.
  const sendMessage: Fakes[string] = async (message) =>
    message.channel === 'slow' ? Context.current().cancelled : real['sendMessage']?.(message)
  try {
    const run = await stage.play({ ...real, sendMessage }, async () => {
      const started = await start(await schedule(config))
      await until(() => chat.received.length > 0 && mail.mails.length > 0, { ...WAIT, label: 'the other channels' })
      return started
    })
    await stage.play(real, async () => {
      expect(await stage.client.workflow.getHandle(run).result()).toMatchObject({ outcome: 'success' })
      await runOnce(stage.client.schedule.getHandle(ID))
    })
    expect([posts(), mail.mails.length, slow.received.length]).toEqual([[NEVER], 1, 1])
  } finally {
    await slow.close()
  }
})
