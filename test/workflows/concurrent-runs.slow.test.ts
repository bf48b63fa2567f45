/**
 * Tests switches and restores that overlap: two failovers, a failback and a backup, and runs that share an application.
 */
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { createLockActivities } from '../../activities/runtime/lock-client.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { lockQuery, viewQuery } from '../../src/contract/updates-and-signals.ts'
import { FACTS, failoverGroupFakes, PLAN } from '../support/workflows/pair.ts'
import { createGate, FINGERPRINT, nonRetryableFailure, POINT, sourceFakes } from '../support/workflows/source.ts'
import { type Fakes, failureOf, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = (type: string, input: object): Promise<WorkflowHandle> =>
  stage.client.workflow.start(type, { taskQueue: 'holdfast', workflowId: `${type}-${++count}`, args: [input] })
const startSwitch = (type: string, group: string) =>
  start(type, { group, reason: 'move', requestedBy: 'ana', ...(type === 'failover' && { mode: 'planned' }) })
const waitFor = <T>(label: string, check: () => Promise<T | false>) =>
  until(check, { timeoutMs: 60_000, everyMs: 100, label })
const readLock = (resource: string) => stage.client.workflow.getHandle(`lock/${resource}`).query(lockQuery)

/** Fakes a group whose source has the group's name, and whose primary moves with each promotion. */
function createGroupFakes(plan: object = {}): Fakes {
  let from = 'east'
  return failoverGroupFakes(
    {},
    {
      describeGroup: async ({ group }) => ({
        source: group,
        sources: [group],
        from,
        sites: { east: 'db1', west: 'db2' },
      }),
      inspect: async ({ site }) => ({ ...FACTS, role: site === from ? 'primary' : 'standby' }),
      planSwitch: async ({ group }) => {
        return {
          ...PLAN,
          group,
          from,
          to: from === 'east' ? 'west' : 'east',
          approvals: { count: 0, withinMs: 60_000 },
          ...plan,
        }
      },
      promoteReplica: async ({ site }) => {
        from = site
        return { timeline: 2, forkLsn: '0/2' }
      },
      exportLostWrites: async () => ({
        known: true,
        transactions: 0,
        tables: [],
        exported: [],
        bytes: 0,
        warnings: [],
      }),
      rewindOldPrimary: async () => ({ method: 'rewind' }),
      removeOldData: async () => ({}),
    },
  )
}

describe('switches', () => {
  test('refuses one of two failovers whose requests reach the lock together', async () => {
    // The lock is busy with a terminated holder until both requests have arrived.
    const [fencing, checking] = [createGate(), createGate()]
    const group = createGroupFakes()
    const { isRunOpen } = createLockActivities(stage)
    const fakes = {
      ...group,
      fenceOldPrimary: fencing.wait(group['fenceOldPrimary'] as never),
      isRunOpen: checking.wait(isRunOpen),
    }
    await stage.play(fakes, async () => {
      const holder = await startSwitch('failover', 'together')
      await fencing.reached()
      await holder.terminate()
      const runs = [await startSwitch('failover', 'together'), await startSwitch('failover', 'together')]
      await waitFor('both requests', async () => {
        const { events } = await stage.client.workflow.getHandle('lock/group/together').fetchHistory()
        return events?.filter((event) => event.workflowExecutionSignaledEventAttributes).length === 3
      })
      fencing.open()
      checking.open()
      const ends = runs.map((run) =>
        run.result().then(
          ({ to }) => to,
          ({ cause }) => cause.type,
        ),
      )
      expect((await Promise.all(ends)).sort()).toEqual(['BUSY', 'west'])
    })
  })

  test.each(['failover', 'failback'])('refuses a %s if the primary has moved since it started', async (type) => {
    const gate = createGate()
    const { acquireLock } = createLockActivities(stage)
    let requests = 0
    const delayFirst: Fakes[string] = (input) => (requests++ === 0 ? gate.wait(acquireLock) : acquireLock)(input)
    await stage.play({ ...sourceFakes(), ...createGroupFakes(), acquireLock: delayFirst }, async () => {
      const delayed = await startSwitch(type, type)
      await gate.reached()
      await (await startSwitch('failover', type)).result()
      gate.open()
      expect(await failureOf(delayed.result())).toEqual({
        code: 'NOT_READY',
        message: expect.stringContaining('has moved to west'),
      })
      expect(stage.ran.filter((name) => /fenceOld|rewind/.test(name))).toEqual(['fenceOldPrimary'])
    })
  })

  test('does not switch back if a request with a destination is repeated', async () => {
    const moveTo = async (to: string) =>
      (await start('failover', { group: 'twice', mode: 'planned', to, reason: 'move', requestedBy: 'ana' })).result()
    await stage.play({ ...sourceFakes(), ...createGroupFakes() }, async () => {
      expect(await failureOf(moveTo('north'))).toMatchObject({ code: 'INPUT_INVALID' })
      expect(await moveTo('west')).toMatchObject({ to: 'west' })
      expect(await failureOf(moveTo('west'))).toEqual({
        code: 'NOT_READY',
        message: expect.stringContaining('its standby site is east'),
      })
      expect(stage.ran.filter((name) => name === 'fenceOldPrimary')).toHaveLength(1)
    })
  })

  test('the backup after a failback waits for a backup that was queued', async () => {
    const [fencing, dumping] = [createGate(), createGate()]
    const fakes = { ...sourceFakes(), ...createGroupFakes() }
    const gated = {
      fenceOldPrimary: fencing.wait(fakes['fenceOldPrimary'] as never),
      dump: dumping.wait(fakes['dump'] as never),
    }
    const hasQueue = async () => (await readLock('source/queued')).waiting.length > 0
    await stage.play({ ...fakes, ...gated }, async () => {
      const failback = await startSwitch('failback', 'queued')
      await fencing.reached()
      const backup = await start('backup', { source: 'queued', wait: true })
      await waitFor('the first backup', hasQueue)
      fencing.open()
      await dumping.reached()
      await waitFor('the second backup', async () => (await hasQueue()) || (await failback.query(viewQuery)).awaiting)
      dumping.open()
      await backup.result()
      expect((await failback.query(viewQuery)).awaiting).toBeUndefined()
      expect(await failback.result()).toMatchObject({ outcome: 'success', backup: expect.any(String) })
    })
  })

  test('a refused failback does not preempt a running backup', async () => {
    const gate = createGate()
    const planSwitch = () => Promise.reject(nonRetryableFailure('NOT_READY', 'east is already the primary'))
    await stage.play(
      { ...sourceFakes({ dump: gate.wait(sourceFakes()['dump'] as never) }), ...createGroupFakes(), planSwitch },
      async () => {
        const backup = await start('backup', { source: 'home' })
        await gate.reached()
        expect((await failureOf((await startSwitch('failback', 'home')).result())).code).toBe('NOT_READY')
        gate.open()
        expect(await backup.result()).toMatchObject({ outcome: 'success' })
      },
    )
  })
})

test.each([
  ['backupSet', { set: 'nightly' }],
  ['backupWhenDue', { source: 'due' }],
])('the backup of a scheduled %s waits for its source', async (workflowType, input) => {
  const [source] = Object.values(input)
  const gate = createGate()
  const fakes = sourceFakes({
    dump: gate.wait(sourceFakes()['dump'] as never),
    isDue: async () => ({ due: true, detail: 'many entries' }),
    planSet: async () => ({ members: [{ name: source, required: true, after: [] }], parallel: 1 }),
    markBarrier: async () => ({}),
    recordSet: async ({ taken }) => ({ id: 'set', complete: taken[0].id !== undefined, checks: [] }),
  })
  await stage.play(fakes, async () => {
    const holder = await start('backup', { source })
    await gate.reached()
    const action = { type: 'startWorkflow' as const, workflowType, taskQueue: 'holdfast', args: [input] }
    const schedule = await stage.client.schedule.create({
      scheduleId: workflowType,
      spec: {},
      action,
      state: { triggerImmediately: true },
    })
    const started = await waitFor(
      'the scheduled run',
      async () => (await schedule.describe()).info.recentActions[0] ?? false,
    )
    const run = stage.client.workflow.getHandle(started.action.workflow.workflowId)
    await waitFor(
      'its request',
      async () => (await readLock(`source/${source}`)).waiting.length > 0 || (await run.describe()).closeTime,
    )
    gate.open()
    await holder.result()
    await expect(run.result()).resolves.toBeDefined()
  })
})

describe('a shared application', () => {
  /**
   * Fakes two sources with one application of five replicas. The first source has a projection. Each restore waits at
   * its own gate before it stages the data. With `action`, a switch has a step that stops or starts the application.
   */
  function createStack(action?: 'stop' | 'start') {
    const name = `api-${++count}`
    const [first, second] = [
      { source: `first-${count}`, gate: createGate() },
      { source: `second-${count}`, gate: createGate() },
    ] as const
    const applications = [{ name }]
    const events: string[] = []
    let replicas = 5
    const scale = (to: number) => {
      if (to !== replicas) events.push(`scale ${to}`)
      replicas = to
      return {}
    }
    const application = { name, running: action === 'start', replicas: 1 }
    const steps = action
      ? [{ name: 'api', phase: 'after', stage: 0, text: action, timeoutSeconds: 60, application }]
      : []
    const members = [first, second].map(({ source }) => ({
      source,
      name: source,
      id: POINT,
      required: true,
      after: [],
      applications,
    }))
    const fakes = sourceFakes({
      ...createGroupFakes({ steps }),
      checkPlanStep: async () => ({ ok: true, blocking: false, detail: '' }),
      runPlanStep: async () => scale(action === 'start' ? Math.max(replicas, 1) : 0),
      findSet: async () => ({ id: 'set', members }),
      planSet: async () => ({ members }),
      readTargetFingerprint: async () => FINGERPRINT,
      computeConfirmationDigest: async () => ({ digest: '0123456789abcdef' }),
      checkRestore: async ({ source }) => ({
        dependents: { applications, projections: source === first.source ? [{ name: 'graph' }] : [] },
      }),
      inspectApplication: async () => ({ running: replicas > 0, replicas }),
      stopApplication: async () => scale(0),
      startApplication: async ({ state }) => state.replicas > 0 && scale(state.replicas),
      rebuildProjection: async () => ({ response: events.push('rebuild') }),
      stageRestore: (input) =>
        (input.source === first.source ? first : second).gate.wait(sourceFakes()['stageRestore'] as never)(input),
      commitRestore: async (input) => {
        events.push('commit')
        return sourceFakes()['commitRestore']?.(input)
      },
    })

    // Opens the gates after a failure too, because the workers wait for their activities.
    const play = (act: () => Promise<void>) =>
      stage.play(fakes, () => act().finally(first.gate.open).finally(second.gate.open))
    return { first, second, events, play }
  }

  async function startRestore({ source, gate }: ReturnType<typeof createStack>['first' | 'second']) {
    const input = {
      source,
      recoveryPoint: 'latest',
      requestedBy: 'ana',
      inPlace: true,
      confirm: FINGERPRINT,
      safetyBackup: false,
    }
    const handle = await start('restore', input)
    await gate.reached()
    const finish = () => {
      gate.open()
      return handle.result()
    }
    return { handle, finish }
  }

  test('starts after the last restore, with its original replicas, and before the projections are rebuilt', async () => {
    const { first, second, events, play } = createStack()
    await play(async () => {
      const [early, late] = [await startRestore(first), await startRestore(second)]
      const report = await early.finish()
      expect(await late.finish()).toMatchObject({ outcome: 'success' })
      expect(events).toEqual(['scale 0', 'commit', 'commit', 'scale 5', 'rebuild'])
      expect(report.warnings).toEqual([{ id: 'dependents', message: expect.stringContaining(late.handle.workflowId) }])
    })
  })

  test.each(['cancel', 'terminate', 'preempt'] as const)(
    'starts after the second restore if the first ends early: %s',
    async (end) => {
      const { first, second, events, play } = createStack()
      await play(async () => {
        const [early, late] = [await startRestore(first), await startRestore(second)]
        await (end === 'preempt' ? (await startSwitch('failover', first.source)).result() : early.handle[end]())
        await failureOf(early.handle.result())
        await late.finish()
        expect(events).toEqual(['scale 0', 'commit', 'scale 5'])
      })
    },
  )

  test('starts in the rollback of the last restore', async () => {
    const { first, second, events, play } = createStack()
    await play(async () => {
      const [early, late] = [await startRestore(second), await startRestore(first)]
      expect(await early.finish()).toMatchObject({ outcome: 'success' })
      events.push('cancel')
      await late.handle.cancel()
      await failureOf(late.handle.result())
      expect(events).toEqual(['scale 0', 'commit', 'cancel', 'scale 5'])
    })
  })

  test('stays stopped between the members of a recovery set', async () => {
    const { first, second, events, play } = createStack()
    await play(async () => {
      first.gate.open()
      second.gate.open()
      const run = await start('recoverSite', { set: 'everything', requestedBy: 'ana', confirm: '0123456789abcdef' })
      expect(await run.result()).toMatchObject({ outcome: 'success' })
      expect(events).toEqual(['scale 0', 'commit', 'commit', 'scale 5', 'rebuild'])
    })
  })

  test.each([
    ['start', 'degraded', ['scale 0', 'commit', 'scale 5']],
    ['stop', 'success', ['scale 0', 'commit']],
  ] as const)(
    'a failover with a %s step does not wait for a restore, which applies that state',
    async (action, outcome, expected) => {
      const { second, events, play } = createStack(action)
      await play(async () => {
        const restore = await startRestore(second)
        const report = await (await startSwitch('failover', action)).result()
        await restore.finish()
        expect(events).toEqual(expected)
        expect(report).toMatchObject({ outcome })
      })
    },
  )
})
