/**
 * Tests drills with a real Temporal server, real receivers, a real audit log and the command line. The PostgreSQL sites
 * are fakes.
 */
import { afterAll, beforeAll, describe, expect, onTestFinished, test } from 'vitest'
import { createDrillActivities } from '../../activities/drills/resolve-drill.ts'
import { createNotifyActivities } from '../../activities/notify/detect-and-send.ts'
import { createAuditActivities } from '../../activities/runtime/audit-log.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { type RunView, viewQuery } from '../../src/contract/updates-and-signals.ts'
import { EXIT } from '../../src/core/errors.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { listOpenDrills } from '../../src/temporal/runs/find-drill.ts'
import { reconcileSchedules } from '../../src/temporal/schedules.ts'
import { catalogOn } from '../support/catalog.ts'
import { startHttpReceiver } from '../support/receivers.ts'
import { switchingGroupFakes } from '../support/workflows/drill.ts'
import { withFailureConversion } from '../support/workflows/failing.ts'
import { PLAN } from '../support/workflows/pair.ts'
import { createGate } from '../support/workflows/source.ts'
import { failureOf, type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'
import { awaitDetails, findUpdateCommand, runTemporalCommand } from '../support/workflows/temporal-cli.ts'
import { createAuditFixture } from '../support/audit-fixture.ts'

const WAIT = { timeoutMs: 120_000, everyMs: 200 }
const HOUR_MS = 3_600_000
const QUESTIONS = [
  { ask: 'Who decides to fail over?', to: ['ana'] },
  { ask: 'Where is the key?', to: ['bo'] },
]

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

/**
 * Creates an installation with these drills. `fakes` are its real activities, and `audited` collects the reports of its
 * drills.
 */
async function install(drills: object = {}) {
  const chat = await startHttpReceiver()
  onTestFinished(() => chat.close())
  const channels = { chat: { type: 'webhook', url: `${chat.url}/all` }, bo: { type: 'webhook', url: `${chat.url}/bo` } }
  const fixture = await createAuditFixture({
    temporal: stage.temporal,
    notifications: { channels, allowPrivateAddresses: true },
    scenarios: { region: { people: { ana: [], bo: ['bo'] }, questions: QUESTIONS } },
    drills,
  })
  const services = {
    config: fixture.config,
    client: stage.client,
    catalog: async () => catalogOn(fixture.hot),
  } as unknown as Services
  const audit = createAuditActivities(services)
  const audited: unknown[] = []
  const fakes = withFailureConversion({
    ...createDrillActivities(services),
    sendMessage: createNotifyActivities(services).sendMessage,
    writeAuditRecord: (record) => {
      if (record.workflow === 'drill') audited.push(record.report)
      return audit.writeAuditRecord(record)
    },
  })
  const listMessages = (path = '/all') =>
    chat.received.filter((sent) => sent.path === path).map(({ body }) => String(body.summary))
  return { ...fixture, chat, fakes, audited, listMessages }
}

let count = 0
const start = (type: string, input: object, workflowId = `${type}/test/${++count}`) =>
  stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId,
    args: [{ requestedBy: 'ana', reason: 'test', ...input }],
  })

const awaitView = (id: string, check: (view: RunView) => unknown) =>
  until(
    () =>
      stage.client.workflow
        .getHandle(id)
        .query(viewQuery)
        .then(
          (view) => Boolean(check(view)),
          () => false,
        ),
    { ...WAIT, label: `${id}: ${check}` },
  )
const awaitStep = (id: string, name: string) =>
  awaitView(id, ({ steps }) => steps.some((step) => step.name === name && step.status === 'running'))
const awaitOpenDrill = (name: string) =>
  until(async () => (await listOpenDrills(stage.client)).find((id) => id.startsWith(`drill/${name}/`)), {
    ...WAIT,
    label: name,
  })

describe('a tabletop exercise', () => {
  const exam = { scope: 'tabletop', scenario: 'region', channels: ['chat'] }

  test('records who answered each question and when, and accepts answers only from the people who were asked', async () => {
    const { fakes, holdfast, audited, listMessages } = await install({ exam })
    await stage.play(fakes, async () => {
      const running = holdfast('drill', 'run', 'exam')
      const id = await awaitOpenDrill('exam')
      const answer = (number: string, by: string) =>
        holdfast('drill', 'answer', 'exam', number, `${by} knows`, '--by', by)
      await awaitStep(id, 'question 1')
      expect((await answer('1', 'bo')).stderr).toContain('question 1 is for ana, not for bo')
      expect((await answer('2', 'bo')).stderr).toContain('question 2 is not open')
      expect(await answer('1', 'ana')).toMatchObject({ code: EXIT.ok })
      await awaitStep(id, 'question 2')
      await answer('2', 'bo')
      const { code, stdout } = await running
      expect([code, stdout]).toEqual([
        EXIT.ok,
        expect.stringMatching(/"exam" of region: passed\n.*\/reports\/.*holdfast report /s),
      ])
    })
    const answers = ['ana', 'bo'].map((by) => ({
      by,
      answer: `${by} knows`,
      at: expect.any(String),
      seconds: expect.any(Number),
    }))
    expect(audited).toMatchObject([{ drill: 'exam', verdict: 'passed', answers }])
    expect(listMessages()).toEqual([
      expect.stringContaining('Who decides'),
      expect.any(String),
      expect.stringContaining('Result: passed'),
    ])
    expect(listMessages('/bo')).toEqual(['Question 2 of 2, for bo: Where is the key?'])
    expect((await holdfast('drill', 'list')).stdout).toMatch(/exam +tabletop +region +passed .* ago +on request/)
  })

  test('shows the command that answers each question in the Temporal UI', async () => {
    const { fakes, holdfast, audited } = await install({ exam })
    await stage.play(fakes, async () => {
      const running = holdfast('drill', 'run', 'exam')
      const drill = stage.client.workflow.getHandle(await awaitOpenDrill('exam'))
      for (const number of [1, 2]) {
        const command = findUpdateCommand(await awaitDetails(drill, `"question":${number}`), 'answer')
        await runTemporalCommand(stage, command.replace('""', '"we know"'))
      }
      expect(await running).toMatchObject({ code: EXIT.ok })
    })
    expect(audited).toMatchObject([{ answers: ['ana', 'bo'].map((by) => ({ by, answer: 'we know' })) }])
  })

  test('fails if a question is not answered by its deadline', async () => {
    const { fakes, holdfast } = await install()
    const { code, stdout } = await stage.play(fakes, () =>
      holdfast('drill', 'run', '--scope', 'tabletop', 'region', '--answer-within', '1s'),
    )
    expect(code).toBe(EXIT.integrity)
    expect(stdout).toContain(
      'To fix:\n  Who decides to fail over?: expected an answer from ana within 1s, found no answer',
    )
  })
})

describe('a scheduled drill', () => {
  const schedule = { calendar: 'Mar,Sep 1 10:00', timezone: 'Asia/Tokyo' }
  const settings = { scope: 'tabletop', scenario: 'region', channels: ['chat'], schedule, notice: '48h' }

  /** Makes a schedule start the run that is due at `at`. */
  const fire = (name: string, at: Date) =>
    stage.client.schedule
      .getHandle(`holdfast/${name}/drill`)
      .backfill({ start: new Date(+at - 1000), end: new Date(+at + 2000) })

  test('starts in time for its notice, and announces and records a postponement and a cancellation', async () => {
    const { config, fakes, holdfast, audited, listMessages } = await install({ spring: settings })
    await reconcileSchedules(stage.client, config, { dryRun: false })
    await stage.client.schedule.getHandle('holdfast/incidents').delete()
    await stage.play(fakes, async () => {
      await fire('spring', new Date('2026-02-27T10:00+09:00'))
      const id = await awaitOpenDrill('spring')
      await awaitStep(id, 'wait')
      expect(await awaitDetails(stage.client.workflow.getHandle(id), 'would be lost')).toContain('--name postpone')
      const postpone = (until: string) =>
        holdfast('drill', 'postpone', 'spring', '--until', until, '--reason', 'release', '--by', 'bo')
      // The due time is long past, so the drill waits for the whole notice period.
      expect((await postpone(new Date(Date.now() + 47 * HOUR_MS).toISOString())).stderr).toContain(
        'choose a time after',
      )
      expect((await postpone('2099-01-01T09:00:00+09:00')).stdout).toContain('to 2099-01-01 09:00 (Asia/Tokyo)')
      await expect.poll(() => listMessages()).toHaveLength(2)
      expect((await holdfast('drill', 'list')).stdout).toContain('the drill starts at 2099-01-01 09:00')
      expect(await holdfast('run', 'cancel', 'drill/spring')).toMatchObject({ code: EXIT.usage })
      await holdfast('run', 'cancel', 'drill/spring', '--reason', 'outage', '--by', 'cy')
      expect(await failureOf(stage.client.workflow.getHandle(id).result())).toMatchObject({ code: 'ABORTED' })
    })
    expect(listMessages()).toEqual([
      expect.stringMatching(/^The drill starts at /),
      expect.stringMatching(/^bo postponed the drill .*: release$/),
      'Result: cancelled. Cancelled by cy: outage',
    ])
    const actions = [
      { actor: 'bo', action: 'postpone', reason: expect.stringContaining('release') },
      { actor: 'cy', action: 'cancel', reason: 'outage' },
    ]
    expect(audited).toMatchObject([
      { drill: 'spring', verdict: 'cancelled', dueAt: '2026-03-01T01:00:00.000Z', actions },
    ])
  })

  test('can be cancelled before its notice, and is then skipped by its schedule', async () => {
    const { config, fakes, holdfast, audited } = await install({ early: { ...settings, notice: undefined } })
    await reconcileSchedules(stage.client, config, { dryRun: false })
    await stage.client.schedule.getHandle('holdfast/incidents').delete()
    const handle = stage.client.schedule.getHandle('holdfast/early/drill')
    const [next = new Date(0)] = (await handle.describe()).info.nextActionTimes
    await stage.play(fakes, async () => {
      expect((await holdfast('run', 'cancel', 'drill/early', '--reason', 'freeze')).stderr).toContain('add --next')
      const tooEarly = await holdfast(
        'drill',
        'postpone',
        'early',
        '--reason',
        'typo',
        '--next',
        '--until',
        '2020-01-01T00:00:00Z',
      )
      expect(tooEarly.stderr).toContain('choose a time after')
      const unknown = await holdfast('drill', 'run', 'orders')
      expect(unknown.stderr).toMatch(/^NOT_FOUND.*holdfast drill run --scope restore orders/s)
      expect(await listOpenDrills(stage.client)).toEqual([])
      expect(await holdfast('run', 'cancel', 'drill/early', '--reason', 'freeze', '--next')).toMatchObject({
        code: EXIT.ok,
      })
      await expect.poll(() => listOpenDrills(stage.client)).toEqual([])
      await fire('early', next)
      const { action } = await until(async () => (await handle.describe()).info.recentActions[0], {
        ...WAIT,
        label: 'the scheduled run',
      })
      const { message } = await failureOf(stage.client.workflow.getHandle(action.workflow.workflowId).result())
      expect(message).toContain('already postponed or cancelled')
    })
    expect(audited).toMatchObject([{ drill: 'early', verdict: 'cancelled' }])
  })

  test('does not start if no channel accepts its notice', async () => {
    const { chat, fakes, audited } = await install({ unheard: settings })
    chat.answer = { status: 404 }
    await stage.play(fakes, async () => {
      const run = await start('drill', { drill: 'unheard', dueAt: new Date().toISOString() })
      expect(await failureOf(run.result())).toMatchObject({ code: 'RECEIVER_UNREACHABLE' })
    })
    expect(audited).toMatchObject([{ verdict: 'failed' }])
  })
})

describe('a failover drill', () => {
  const REAL = { group: 'shop', mode: 'planned' }

  /**
   * Runs `act` with a failover drill of the fake group, and returns the reports that drills have written to the audit
   * log.
   */
  async function playDrill(own: Fakes, stay: string, act: () => Promise<void>): Promise<unknown[]> {
    const { fakes, audited } = await install()
    let version = 0
    const settings = { scope: 'failover', group: 'shop', stay }
    const resolveDrill = async () => ({
      settings,
      subject: 'shop',
      planHash: `plan ${++version}`,
      channels: [],
      questions: [],
    })
    await stage.play({ ...own, ...fakes, resolveDrill }, act)
    return audited
  }
  const startDrill = (input: object = {}) => start('drill', { drill: 'test', ...input })
  const CANCEL = { args: [{ actor: 'bo', reason: 'alarm' }] as [object] }

  test('is refused before anything changes if a readiness check fails', async () => {
    const planSwitch = async () => ({
      ...PLAN,
      checks: [{ name: 'archive', ok: false, blocking: false, detail: 'it is behind' }],
    })
    const audited = await playDrill({ ...switchingGroupFakes(), planSwitch }, '1s', async () => {
      const { message } = await failureOf((await startDrill()).result())
      expect(message).toMatch(/archive: it is behind.*holdfast standby check shop/s)
      expect(stage.ran).not.toContain('fenceOldPrimary')
    })
    expect(audited).toMatchObject([{ scope: 'failover', subject: 'shop', verdict: 'failed', code: 'NOT_READY' }])
  })

  test('needs an approval if it is scheduled, ends without one, and records the plan that was current at its start', async () => {
    const audited = await playDrill(switchingGroupFakes({ withinMs: 1000 }), '1s', async () => {
      await (await startDrill({ dueAt: new Date().toISOString() })).result()
      expect(stage.ran).not.toContain('fenceOldPrimary')
    })
    const checks = [{ ok: false, found: expect.stringContaining('Nobody approved') }]
    expect(audited).toMatchObject([{ verdict: 'failed', planHash: 'plan 2', checks, cleanup: { ok: true } }])
  })

  test('removes its fence before it yields to a real failover', async () => {
    const [fakes, gate] = [switchingGroupFakes(), createGate()]
    const { awaitReplay } = fakes as Record<'awaitReplay', Fakes[string]>
    const blockOnce: Fakes[string] = (input) =>
      gate.cancelled === 0 ? gate.wait(awaitReplay)(input) : awaitReplay(input)
    await playDrill({ ...fakes, awaitReplay: blockOnce }, '1h', async () => {
      const drill = await startDrill()
      await gate.reached()
      expect(await (await start('failover', REAL)).result()).toMatchObject({ to: 'west' })
      expect(await drill.result()).toMatchObject({ verdict: 'interrupted', interruptedBy: 'failover of shop' })
      const order = stage.ran.filter((name) => ['fenceOldPrimary', 'unfence', 'promoteReplica'].includes(name))
      expect(order).toEqual(['fenceOldPrimary', 'unfence', 'fenceOldPrimary', 'promoteReplica'])
    })
  })

  test('is stopped by neither a real failover nor a cancellation after its point of no return, and then fails back', async () => {
    const [fakes, gate] = [switchingGroupFakes(), createGate()]
    const audited = await playDrill(
      { ...fakes, promoteReplica: gate.wait(fakes['promoteReplica'] as Fakes[string]) },
      '1h',
      async () => {
        const drill = await startDrill()
        await gate.reached()
        expect(await failureOf((await start('failover', REAL)).result())).toMatchObject({ code: 'BUSY' })
        await drill.executeUpdate('abort', CANCEL)
        gate.open()
        expect((await failureOf(drill.result())).message).toContain(
          'Cancelled by bo: alarm. east is the primary of shop',
        )
      },
    )
    const recoveries = [{ name: 'failover from east to west' }, { name: 'failback from west to east' }]
    expect(audited).toMatchObject([{ verdict: 'cancelled', recoveries, cleanup: { ok: true } }])
  })

  test('withdraws its failover if it is cancelled during the approval', async () => {
    const audited = await playDrill(switchingGroupFakes({ approvals: 1 }), '1h', async () => {
      const drill = await startDrill()
      await awaitView(`${drill.workflowId}/failover`, ({ decision }) => decision)
      await drill.cancel()
      await failureOf(drill.result())
      expect(stage.ran).not.toContain('fenceOldPrimary')
    })
    expect(audited).toMatchObject([{ verdict: 'cancelled', checks: [], cleanup: { ok: true } }])
  })

  test('ends its stay for a restore in place, and does not fail back', async () => {
    const resolveSource = async () => ({ group: 'shop' })
    await playDrill({ ...switchingGroupFakes(), resolveSource }, '1h', async () => {
      const drill = await startDrill()
      await awaitStep(drill.workflowId, 'stay')
      const restore = await start('restore', {
        source: 'orders',
        recoveryPoint: 'latest',
        inPlace: true,
        confirm: 'system',
      })
      expect(await drill.result()).toMatchObject({
        verdict: 'interrupted',
        interruptedBy: 'restore of orders',
        recoveries: { length: 1 },
      })
      await Promise.allSettled([restore.result()])
    })
  })

  test('does not start while a real failover runs', async () => {
    await playDrill(switchingGroupFakes({ approvals: 1 }), '1h', async () => {
      const real = await start('failover', REAL)
      await awaitView(real.workflowId, ({ decision }) => decision)
      expect(await (await startDrill()).result()).toMatchObject({
        verdict: 'interrupted',
        interruptedBy: expect.stringContaining(real.workflowId),
      })
      await real.executeUpdate('abort', CANCEL)
      await failureOf(real.result())
    })
  })
})
