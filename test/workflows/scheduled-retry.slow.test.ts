/** Scheduled runs during an outage, with real schedules. A signal ends each pause, so that no test waits for one. */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { ApplicationFailure } from '@temporalio/common'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createOutageRetryActivities } from '../../activities/runtime/outage-retry.ts'
import { loadConfig } from '../../src/config/load.ts'
import type { Config } from '../../src/config/schema.ts'
import { retryNowSignal } from '../../src/contract/outage-retry.ts'
import { createTemporalInspector } from '../../src/monitoring/status/read-temporal.ts'
import { describeRun } from '../../src/temporal/runs/describe.ts'
import { listWritingRuns } from '../../src/temporal/runs/writing-runs.ts'
import { reconcileSchedules } from '../../src/temporal/schedules.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { getPostponedCalendar } from '../support/postpone-schedules.ts'
import { createGate, nonRetryableFailure, POINT, sourceFakes } from '../support/workflows/source.ts'
import { type Fakes, failureOf, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
let dir: string
let config: Config

beforeAll(async () => {
  ;[stage, dir] = await Promise.all([openStage(), mkdtemp(join(tmpdir(), 'holdfast-retry-'))])
  const schedule = { calendar: getPostponedCalendar() }
  const source = { driver: 'files', root: '/etc', repository: 'hot', schedules: { scheduled: schedule } }
  const settings = {
    temporal: stage.temporal,
    repositories: { hot: { type: 'folder', path: join(dir, 'hot') }, dr: { type: 'folder', path: join(dir, 'dr') } },
    encryption: { recipients: ['age1x'], check: false },
    signing: { keyId: 'a', publicKeys: { a: 'QQ==' } },
    sources: {
      orders: { ...source, schedules: { scheduled: schedule, verify: schedule }, replicas: [{ to: 'dr', schedule }] },
      users: source,
      ...Object.fromEntries(
        Object.entries({ shop: 'db:5432/shop', blog: 'db/blog', other: 'db:5433/other' }).map(([name, address]) => [
          name,
          {
            driver: 'postgres-logical',
            connection: `postgres://backup@${address}`,
            repository: 'hot',
            schedules: { logical: schedule },
          },
        ]),
      ),
    },
    sets: { all: { sources: ['orders', 'users'], schedule } },
  }
  await writeFile(join(dir, 'holdfast.yaml'), JSON.stringify(settings))
  config = await loadConfig(join(dir, 'holdfast.yaml'))
  await reconcileSchedules(stage.client, config, { dryRun: false })
})
afterAll(async () => {
  await stage?.close()
  await rm(dir, { recursive: true, force: true })
})

/** Shorter than the first pause, so that an expired timer cannot make up for a missing signal. */
const POLL = { timeoutMs: 25_000, everyMs: 100 }
const play = (fakes: Fakes, act: () => Promise<void>) =>
  stage.play(
    sourceFakes({
      checkBackupWindow: async () => ({}),
      ...createOutageRetryActivities({ client: stage.client, config }),
      ...fakes,
    }),
    act,
  )
const count = (activity: string) => stage.ran.filter((name) => name === activity).length

/** Returns activities that fail as in an outage while `isDown` is set and `isAffected` accepts their input. */
function createOutage(code: string, names: string[], isAffected = (_: Record<string, string>) => true) {
  const outage = { isDown: true, fakes: {} as Fakes }
  for (const name of names)
    outage.fakes[name] = async (input) => {
      if (outage.isDown && isAffected(input))
        throw ApplicationFailure.create({ type: code, message: 'connection refused', nextRetryDelay: 1 })
      return sourceFakes()[name]?.(input)
    }
  return outage
}

/** Starts the run of a schedule, and returns a handle that follows its attempts. */
async function trigger(name: string) {
  const schedule = stage.client.schedule.getHandle(`holdfast/${name}`)
  const before = await until(
    async () => {
      const { info } = await schedule.describe()
      // A workflow ID has the time in seconds.
      const isNewSecond = Date.now() - (info.recentActions.at(-1)?.takenAt.getTime() ?? 0) > 1_000
      return info.runningActions.length === 0 && isNewSecond && info
    },
    { ...POLL, label: 'an idle schedule' },
  )
  await schedule.trigger('SKIP')
  const find = async () => (await schedule.describe()).info.recentActions[before.recentActions.length]
  const { action } = await until(find, { ...POLL, label: 'the scheduled run' })
  return stage.client.workflow.getHandle(action.workflow.workflowId)
}

const inspect = () => createTemporalInspector(async () => stage.client, config)(Date.now())
const listRun = async (id: string) => (await inspect()).runs.filter(({ workflowId }) => workflowId === id)

/** Waits until the status shows a next attempt of the run other than `earlier`. */
const awaitPause = ({ workflowId }: { workflowId: string }, earlier?: string) =>
  until(async () => (await listRun(workflowId)).find(({ nextAttemptAt = earlier }) => nextAttemptAt !== earlier), {
    ...POLL,
    label: 'a pause',
  })

test('a scheduled backup waits without a lock, is listed as failed, and tries again after a backup by hand', async () => {
  const outage = createOutage('SOURCE_UNREACHABLE', ['preflight'])
  const gate = createGate()
  const dump: Fakes[string] = (input) => {
    const run = sourceFakes()['dump'] as Fakes[string]
    return input.kind === 'manual' ? run(input) : gate.wait(run)(input)
  }
  const backUpByHand = (workflowId: string) =>
    stage.client.workflow.execute('backup', { taskQueue: 'holdfast', workflowId, args: [{ source: 'orders' }] })
  await play({ ...outage.fakes, dump }, async () => {
    const run = await trigger('orders/scheduled')
    const first = await awaitPause(run)
    expect(first).toMatchObject({
      outcome: 'failed',
      endedAt: expect.any(String),
      failure: { code: 'SOURCE_UNREACHABLE' },
    })
    expect(await listWritingRuns(stage.client)).toEqual([])

    // While the server is down, the run only probes it.
    await run.signal(retryNowSignal)
    const second = await awaitPause(run, first.nextAttemptAt)
    expect(count('acquireLock')).toBe(1)

    expect(await failureOf(backUpByHand('too-early'))).toMatchObject({ code: 'SOURCE_UNREACHABLE' })
    outage.isDown = false
    await backUpByHand('in-time')
    await gate.reached()
    expect(count('wakeWaitingRuns')).toBe(1)
    await expect
      .poll(async () => (await listRun(run.workflowId)).map(({ outcome }) => outcome), { timeout: 60_000 })
      .toEqual(['running', 'failed'])
    gate.open()
    expect(await run.result()).toMatchObject({ outcome: 'success' })
    await expect.poll(() => listRun(run.workflowId), { timeout: 60_000 }).toMatchObject([{ outcome: 'success' }])
    const { events } = await run.fetchHistory()
    expect(events?.[0]?.workflowExecutionStartedEventAttributes?.continuedExecutionRunId).toBe(second.runId)
  })
})

test('a backup by hand wakes the runs of the other sources on its server, and no others', async () => {
  const outage = createOutage('SOURCE_UNREACHABLE', ['preflight'])
  await play(outage.fakes, async () => {
    const [blog, other] = await Promise.all([trigger('blog/logical'), trigger('other/logical')])
    await Promise.all([awaitPause(blog), awaitPause(other)])
    const executions = await Promise.all([blog.describe(), other.describe()])
    outage.isDown = false
    const options = { taskQueue: 'holdfast', workflowId: 'same-server', args: [{ source: 'shop' }] }
    await stage.client.workflow.execute('backup', options)
    const wasWoken = async ({ workflowId, runId }: (typeof executions)[number]) => {
      const { events } = await stage.client.workflow.getHandle(workflowId, runId).fetchHistory()
      return events?.some((event) => event.workflowExecutionSignaledEventAttributes?.signalName === 'retryNow')
    }
    expect(await Promise.all(executions.map(wasWoken))).toEqual([true, false])
    await other.signal(retryNowSignal)
    await Promise.all([blog.result(), other.result()])
  })
})

test('a scheduled backup that succeeds, or whose login is refused, does not ask its schedule', async () => {
  const preflight: Fakes[string] = async ({ source }) => {
    if (source === 'users') throw nonRetryableFailure('SOURCE_UNREACHABLE', 'password authentication failed')
    return { warnings: [] }
  }
  await play({ preflight }, async () => {
    const [accepted, refused] = await Promise.all([trigger('orders/scheduled'), trigger('users/scheduled')])
    expect(await failureOf(refused.result())).toMatchObject({ code: 'SOURCE_UNREACHABLE' })
    await accepted.result()
    expect(count('findRetryDeadline') + count('wakeWaitingRuns')).toBe(0)
    const { events } = await accepted.fetchHistory()
    expect(JSON.stringify(events)).not.toMatch(/timerStarted|core_patch/)
  })
})

test('the deadline is the next run, or the end of the backup window if that is earlier', async () => {
  await play(createOutage('STORE_UNREACHABLE', ['reserveId']).fakes, async () => {
    const run = await trigger('users/scheduled')
    const first = await awaitPause(run)

    // The second attempt has a history of its own, and adds neither a listed run nor an audit record.
    await run.signal(retryNowSignal)
    const paused = await awaitPause(run, first.nextAttemptAt)
    expect(paused.runId).not.toBe(first.runId)
    expect(await listRun(run.workflowId)).toHaveLength(1)
    expect(count('writeAuditRecord')).toBe(1)

    const scheduleId = 'holdfast/users/scheduled'
    const schedule = stage.client.schedule.getHandle(scheduleId)
    const findDeadline = (open?: string) => {
      const users = { ...config.sources['users'], windows: open && { open: [open], closed: [], timezone: 'UTC' } }
      const activities = createOutageRetryActivities({ client: stage.client, config: { sources: { users } } as never })
      return activities.findRetryDeadline({ scheduleId, workflowId: run.workflowId, source: 'users' })
    }
    const inHours = (hours: number) => new Date(Date.now() + hours * 3_600_000).toISOString().slice(11, 16)
    const [nextRun] = (await schedule.describe()).info.nextActionTimes
    expect(await findDeadline()).toEqual({ deadline: nextRun?.toISOString() })
    const end = inHours(1)
    expect(await findDeadline(`daily ${inHours(-1)}-${end}`)).toEqual({ deadline: expect.stringContaining(`T${end}`) })
    expect(await findDeadline(`daily ${inHours(1)}-${inHours(2)}`)).toEqual({
      obstacle: expect.stringContaining('closed'),
    })

    // A pause of the schedule ends the run with its error, and the time of the failure stays.
    const lastAttempt = { outcome: 'failed', failure: { code: 'STORE_UNREACHABLE' } }
    const describe = async () => (await describeRun(stage.client, run.workflowId)).lastAttempt
    expect(await describe()).toMatchObject({ ...lastAttempt, nextAttemptAt: paused.nextAttemptAt })
    await schedule.pause()
    await expect.poll(describe, { timeout: 20_000 }).toMatchObject({ ...lastAttempt, nextAttemptAt: undefined })
    await expect
      .poll(async () => (await listRun(run.workflowId))[0]?.nextAttemptAt, { timeout: 20_000 })
      .toBeUndefined()
    await run.signal(retryNowSignal)
    expect(await failureOf(run.result())).toMatchObject({ code: 'STORE_UNREACHABLE' })
    await expect
      .poll(async () => (await listRun(run.workflowId))[0]?.nextAttemptAt, { timeout: 60_000 })
      .toBeUndefined()
    expect(await listRun(run.workflowId)).toMatchObject([{ outcome: 'failed', endedAt: paused.endedAt }])
    await schedule.unpause()
  })
})

test('a set is backed up again only when its missing member answers', async () => {
  const outage = createOutage('SOURCE_UNREACHABLE', ['preflight'], ({ source }) => source === 'users')
  const fakes: Fakes = {
    ...outage.fakes,
    planSet: async () => ({ members: ['orders', 'users'].map((name) => ({ name, required: true })), parallel: 2 }),
    markBarrier: async () => ({}),
    recordSet: async () => ({ id: 'all', complete: !outage.isDown, checks: [] }),
  }
  await play(fakes, async () => {
    const run = await trigger('all/set')
    const first = await awaitPause(run)
    expect(first).toMatchObject({ outcome: 'failed', failure: { code: 'SET_INCOMPLETE' } })
    await awaitPause({ workflowId: `${run.workflowId}/users` })
    await run.signal(retryNowSignal)
    await awaitPause(run, first.nextAttemptAt)
    expect([count('dump'), count('recordSet')]).toEqual([1, 1])
    outage.isDown = false
    await run.signal(retryNowSignal)
    expect(await run.result()).toMatchObject({ outcome: 'success' })
    expect([count('dump'), count('recordSet')]).toEqual([3, 2])
  })
})

test('a degraded replication tries again', async () => {
  const outage = createOutage('STORE_UNREACHABLE', ['replicatePoint'])
  await play(outage.fakes, async () => {
    const run = await trigger('orders/replicate-dr')
    expect(await awaitPause(run)).toMatchObject({ outcome: 'degraded' })
    outage.isDown = false
    await run.signal(retryNowSignal)
    expect(await run.result()).toMatchObject({ outcome: 'success', replicas: [{ replicated: [POINT] }] })
  })
})

test('a scheduled backup whose replica was unreachable repeats only the replication', async () => {
  const outage = createOutage('STORE_UNREACHABLE', ['planReplication'])
  await play({ ...outage.fakes, resolveSource: async () => ({ driver: 'files', replicas: ['dr'] }) }, async () => {
    const run = await trigger('orders/scheduled')
    expect(await awaitPause(run)).toMatchObject({ outcome: 'degraded' })
    outage.isDown = false
    await run.signal(retryNowSignal)
    await run.result()
    expect([count('dump'), count('replicatePoint')]).toEqual([1, 1])
  })
})

test('a backup that went to a replica is repeated only a few times if its repository can be read but not written', async () => {
  const outage = createOutage('STORE_UNREACHABLE', ['reserveId'], ({ repository }) => repository === undefined)
  await play(
    { ...outage.fakes, resolveSource: async () => ({ driver: 'files', repositories: ['hot', 'dr'] }) },
    async () => {
      const run = await trigger('orders/scheduled')
      let nextAttemptAt: string | undefined
      for (let repetitions = 0; repetitions < 3; repetitions += 1) {
        nextAttemptAt = (await awaitPause(run, nextAttemptAt)).nextAttemptAt
        await run.signal(retryNowSignal)
      }
      expect(await run.result()).toMatchObject({ outcome: 'degraded' })
      expect(count('dump')).toBe(4)
    },
  )
})

test('a verification that read a replica tries again after an outage, but not after damage', async () => {
  let cause: Error | undefined = nonRetryableFailure('INTEGRITY', 'the manifest is damaged')
  const resolvePoint: Fakes[string] = async ({ repository }) => {
    if (cause && repository) throw cause
    return cause ? { id: POINT, repository: 'dr', fallbackWarning: 'the replica in dr is used' } : { id: POINT }
  }
  await play({ resolvePoint, resolveSource: async () => ({ repositories: ['hot', 'dr'] }) }, async () => {
    expect(await (await trigger('orders/verify')).result()).toMatchObject({ outcome: 'degraded' })
    cause = ApplicationFailure.create({ type: 'STORE_UNREACHABLE', nextRetryDelay: 1 })
    const run = await trigger('orders/verify')
    expect(await awaitPause(run)).toMatchObject({ outcome: 'degraded', failure: { code: 'STORE_UNREACHABLE' } })
    cause = undefined
    await run.signal(retryNowSignal)
    expect(await run.result()).toMatchObject({ outcome: 'success' })
  })
})

test('the removal of its schedule ends the wait of a failed verification', async () => {
  await play(createOutage('STORE_UNREACHABLE', ['resolvePoint']).fakes, async () => {
    const run = await trigger('orders/verify')
    await awaitPause(run)
    await reconcileSchedules(stage.client, { ...config, sources: {}, sets: {} }, { dryRun: false })
    expect(await failureOf(run.result())).toMatchObject({ code: 'STORE_UNREACHABLE' })
    const { events } = await run.fetchHistory()
    expect(events?.some(({ timerFiredEventAttributes }) => timerFiredEventAttributes)).toBe(false)
  })
})
