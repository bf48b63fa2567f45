/** Tests mutual exclusion and preemption between runs. */
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { lockQuery, type LockView, type RunView, viewQuery } from '../../src/contract/updates-and-signals.ts'
import { PRIORITY } from '../../src/contract/queues-and-roles.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { failoverGroupFakes, PLAN } from '../support/workflows/pair.ts'
import {
  createGate,
  awaitFailureDetails,
  FINGERPRINT,
  nonRetryableFailure,
  sourceFakes,
} from '../support/workflows/source.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())
let count = 0

describe('locks', () => {
  /** Each test uses new workflow IDs and sources, so that runs left by one test cannot block another. */
  const start = (type: string, input: object): Promise<WorkflowHandle> =>
    stage.client.workflow.start(type, { taskQueue: 'holdfast', workflowId: `${type}-${++count}`, args: [input] })
  const restoreInput = (source: string) => ({ source, recoveryPoint: 'latest', requestedBy: 'ana' })
  const lockOf = async (resource: string): Promise<LockView> =>
    stage.client.workflow.getHandle(`lock/${resource}`).query(lockQuery)
  const waitForQueue = (resource: string, waiting: string[]) =>
    until(async () => expect.objectContaining({ waiting }).asymmetricMatch(await lockOf(resource)), {
      timeoutMs: 60_000,
      everyMs: 200,
      label: `${waiting} before ${resource}`,
    })
  const waitUntilFree = (resource: string) =>
    until(
      async () => (await stage.client.workflow.getHandle(`lock/${resource}`).describe()).status.name === 'COMPLETED',
      {
        timeoutMs: 60_000,
        label: `${resource} free`,
      },
    )
  const failoverOf = (source: string, own: Fakes = {}, others: string[] = []): Fakes =>
    failoverGroupFakes(
      { approvals: { count: 0, withinMs: 1 } },
      {
        describeGroup: async () => ({
          source,
          sources: [source, ...others],
          slot: 'slot',
          primary: 'east',
          sites: { east: 'db1', west: 'db2' },
        }),
        ...own,
      },
    )
  const secondsOf = (time?: { seconds?: unknown; nanos?: number | null } | null): number =>
    Number(time?.seconds ?? 0) + (time?.nanos ?? 0) / 1e9
  /**
   * Reads the grace period of a preempted lock holder from the history, in seconds: `given` by the server's clock, and
   * `meant` by the lock's timers.
   */
  const readGracePeriod = async (resource: string): Promise<{ given: number; meant: number }> => {
    const { events } = await stage.client.workflow.getHandle(`lock/${resource}`).fetchHistory()
    const all = events ?? []
    const signalled = (from: number, name?: string) =>
      all.findIndex(({ signalExternalWorkflowExecutionInitiatedEventAttributes: signal }, index) =>
        index > from && signal ? name === undefined || signal.signalName === name : false,
      )
    const preempted = signalled(-1, 'preempt')
    const granted = signalled(preempted)
    const timers = all
      .slice(preempted, granted)
      .map(({ timerStartedEventAttributes: timer }) => secondsOf(timer?.startToFireTimeout))
    // The lock counts from the start of its workflow task. The event of the signal has the time of that task's end.
    const decided = all.slice(0, preempted).findLast(({ workflowTaskStartedEventAttributes: started }) => started)
    return {
      given: secondsOf(all[granted]?.eventTime) - secondsOf(decided?.eventTime),
      meant: timers.reduce((sum, seconds) => sum + seconds, 0),
    }
  }
  const readOutcome = async (run: WorkflowHandle) =>
    (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)
  const failover = (group: string) =>
    start('failover', { group, mode: 'unplanned', reason: 'east is down', requestedBy: 'ana' })

  test('refuses a second backup of a source with BUSY, and names the lock holder', async () => {
    const gate = createGate()
    await stage.play(sourceFakes({ dump: gate.wait(sourceFakes()['dump'] as never) }), async () => {
      const first = await start('backup', { source: 'orders' })
      await gate.reached()
      const second = await start('backup', { source: 'orders' })
      const end = await awaitFailureDetails(second.result())
      expect(end).toMatchObject({
        code: 'BUSY',
        object: 'source/orders',
        next: expect.stringContaining(first.workflowId),
      })
      expect(end.message).toContain(`backup of orders (${first.workflowId})`)
      expect(await readOutcome(second)).toBe('skipped')
      gate.open()
      expect(await first.result()).toMatchObject({ outcome: 'success' })
    })
  })

  test('counts a backup as failed if a program outside Holdfast keeps its source busy', async () => {
    const dump = () => Promise.reject(nonRetryableFailure('BUSY', 'another backup of the stanza is running'))
    await stage.play(sourceFakes({ dump }), async () => {
      const run = await start('backup', { source: 'occupied' })
      expect(await awaitFailureDetails(run.result())).toMatchObject({ code: 'BUSY' })
      expect(await readOutcome(run)).toBe('failed')
    })
  })

  test('backups of different sources run concurrently', async () => {
    const gate = createGate()
    const dump = sourceFakes()['dump'] as never
    await stage.play(
      sourceFakes({
        dump: (input: { source: string }) =>
          (input.source === 'one' ? gate.wait(dump)(input) : sourceFakes()['dump']?.(input)) as Promise<unknown>,
      }),
      async () => {
        const first = await start('backup', { source: 'one' })
        await gate.reached()
        expect(await (await start('backup', { source: 'two' })).result()).toMatchObject({
          outcome: 'success',
          source: 'two',
        })
        expect(gate.waiting).toBe(1)
        gate.open()
        await first.result()
      },
    )
  })

  test('a restore waits for a running verification to finish', async () => {
    const gate = createGate()
    const verification = sourceFakes()['verifyPoint'] as (input: { depth: string }) => Promise<unknown>
    await stage.play(
      sourceFakes({
        verifyPoint: (input: { depth: string }) =>
          input.depth === 'full' ? gate.wait(verification)(input) : verification(input),
      }),
      async () => {
        const held = await start('verifyRestore', { source: 'waits', depth: 'full' })
        await gate.reached()
        const restore = await start('restore', restoreInput('waits'))
        await waitForQueue('points/waits', ['restore of waits'])
        expect(stage.ran).not.toContain('stageRestore')
        gate.open()
        await held.result()
        expect(await restore.result()).toMatchObject({ target: 'new-instance', database: 'shop' })
      },
    )
  })

  test.each(['restore', 'verifyRestore'])(
    '%s refuses an unknown recovery point while another run holds the lock',
    async (type) => {
      const gate = createGate()
      const fakes = sourceFakes({
        verifyPoint: gate.wait(async () => ({ ok: true, failures: [] })),
        resolvePoint: async ({ recoveryPoint }) => {
          if (recoveryPoint === 'typo') throw nonRetryableFailure('NOT_FOUND', 'no such recovery point')
          return { id: recoveryPoint }
        },
      })
      await stage.play(fakes, async () => {
        const held = await start('verifyRestore', { source: type })
        await gate.reached()
        const refused = await start(type, {
          source: type,
          recoveryPoint: 'typo',
          ...(type === 'restore' && { requestedBy: 'ana' }),
        })
        await expect(refused.result()).rejects.toMatchObject({ cause: { cause: { type: 'NOT_FOUND' } } })
        gate.open()
        await held.result()
      })
    },
  )

  test('a restore in place waits for a running backup, and takes its safety backup under its own lock', async () => {
    const gate = createGate()
    const dump = sourceFakes()['dump'] as never
    await stage.play(sourceFakes({ dump: gate.wait(dump) }), async () => {
      const held = await start('backup', { source: 'live' })
      await gate.reached()
      const restore = await start('restore', { ...restoreInput('live'), inPlace: true, confirm: FINGERPRINT })
      await waitForQueue('source/live', ['restore of live'])
      expect(stage.ran).not.toContain('checkRestore')
      const waiting = async () => ((await restore.query(viewQuery)) as RunView).blockedBy
      await until(async () => (await waiting()) === `backup of live (${held.workflowId})`, {
        timeoutMs: 60_000,
        label: 'whom it waits for',
      })
      gate.open()
      await held.result()
      expect(await restore.result()).toMatchObject({
        target: 'in-place',
        keptAs: 'shop_pre_restore',
        safetyBackup: expect.any(String),
      })
      await waitUntilFree('source/live')
    })
  })

  test('a failover preempts a running backup, which discards its data and fails with PREEMPTED', async () => {
    const gate = createGate()
    const dump = sourceFakes()['dump'] as never
    await stage.play({ ...sourceFakes({ dump: gate.wait(dump) }), ...failoverOf('taken') }, async () => {
      const backup = await start('backup', { source: 'taken' })
      await gate.reached()
      const takes = await failover('taken')
      await until(() => stage.ran.includes('inspect'), { timeoutMs: 60_000, label: 'the failover at work' })
      expect(await awaitFailureDetails(backup.result())).toMatchObject({
        code: 'PREEMPTED',
        object: 'failover of taken',
        next: 'start the run again after the failover has finished',
      })
      expect(gate.cancelled).toBe(1)
      expect(stage.ran).toContain('discard')
      expect(stage.ran).not.toContain('publish')
      expect(await takes.result()).toMatchObject({ outcome: 'success', to: 'west' })
    })
  })

  test('a repair preempts the closing backup of the previous one, and takes its own', async () => {
    const gate = createGate()
    const dump = gate.wait(sourceFakes()['dump'] as never)
    const copyBack: Fakes['copyBack'] = async ({ source, instance }) => ({
      source,
      instance,
      tables: [],
      warnings: [],
      isRepair: true,
    })
    await stage.play(sourceFakes({ dump, copyBack }), async () => {
      const input = { source: 'repaired', instance: 'restore-1', tables: ['orders'], requestedBy: 'ana' }
      const first = await start('copyBack', input)
      await gate.reached()
      const second = await start('copyBack', input)
      expect(await first.result()).toMatchObject({
        outcome: 'degraded',
        warnings: [{ message: expect.stringContaining('No backup has this repair yet: Stopped by copy-back') }],
      })
      gate.open()
      expect(await second.result()).toMatchObject({ outcome: 'success', closingBackup: expect.any(String) })
    })
  })

  test('a failover continues after the grace period if the preempted run does not release the lock', async () => {
    const gate = createGate()
    const deaf = createGate()
    const fakes = sourceFakes({
      dump: gate.wait(sourceFakes()['dump'] as never),
      discard: deaf.wait(async () => undefined, { deaf: true }),
    })
    await stage.play({ ...fakes, ...failoverOf('deaf') }, async () => {
      const backup = await start('backup', { source: 'deaf' })
      await gate.reached()
      try {
        const takes = await failover('deaf')
        expect(await takes.result()).toMatchObject({ outcome: 'success' })
        expect((await backup.describe()).status.name).toBe('RUNNING')
      } finally {
        // Otherwise the worker would wait for this activity forever if the test fails.
        deaf.open()
      }
      expect((await awaitFailureDetails(backup.result())).code).toBe('PREEMPTED')
      const { given, meant } = await readGracePeriod('source/deaf')
      expect(given).toBeGreaterThanOrEqual(8)
      expect(meant).toBeLessThanOrEqual(8.1)
    })
  })

  test('a failover requests all its source locks at once, so that their holders are preempted concurrently', async () => {
    const gate = createGate()
    const deaf = createGate()
    const fakes = sourceFakes({
      dump: gate.wait(sourceFakes()['dump'] as never),
      discard: deaf.wait(async () => undefined, { deaf: true }),
    })
    await stage.play({ ...fakes, ...failoverOf('left', {}, ['right']) }, async () => {
      const backups = await Promise.all([start('backup', { source: 'left' }), start('backup', { source: 'right' })])
      await until(() => gate.waiting === 2, { timeoutMs: 60_000, label: 'both backups' })
      const takes = await failover('left')
      await takes.result().finally(deaf.open)
      expect(await takes.result()).toMatchObject({ outcome: 'success' })
      // One workflow task has requested both locks. In sequence, each request would have its own task.
      const requests = ((await takes.fetchHistory()).events ?? [])
        .flatMap((event) => event.activityTaskScheduledEventAttributes ?? [])
        .filter(({ input }) => /"resource":"source\/(left|right)"/.test(String(input?.payloads?.[0]?.data)))
        .map(({ workflowTaskCompletedEventId }) => String(workflowTaskCompletedEventId))
      expect(requests).toEqual([expect.any(String), requests[0]])
      expect(
        (await Promise.all(backups.map((run) => awaitFailureDetails(run.result())))).map(({ code }) => code),
      ).toEqual(['PREEMPTED', 'PREEMPTED'])
    })
  })

  test('a failover preempts a restore that holds the source lock while it waits for the group lock', async () => {
    const [planning, fencing] = [createGate(), createGate()]
    const { planSwitch, fenceOldPrimary } = failoverOf('nested')
    const own = {
      planSwitch: planning.wait(planSwitch as never),
      fenceOldPrimary: fencing.wait(fenceOldPrimary as never),
    }
    const resolveSource = async () => ({ driver: 'postgres-physical', group: 'nested' })
    await stage.play({ ...sourceFakes({ resolveSource }), ...failoverOf('nested', own) }, async () => {
      const takes = await failover('nested')
      await planning.reached()
      const restore = await start('restore', { ...restoreInput('nested'), inPlace: true, confirm: FINGERPRINT })
      await waitForQueue('group/nested', ['restore of nested'])
      planning.open()
      // The failover still holds the group lock that the restore waits for.
      expect(await awaitFailureDetails(restore.result())).toMatchObject({
        code: 'PREEMPTED',
        object: 'failover of nested',
      })
      fencing.open()
      expect(await takes.result()).toMatchObject({ outcome: 'success' })
    })
  })

  test('refuses a second failover of a group with BUSY, before it requests the source lock', async () => {
    const gate = createGate()
    const fenceOldPrimary = failoverGroupFakes()['fenceOldPrimary'] as never
    await stage.play(
      { ...sourceFakes(), ...failoverOf('twice', { fenceOldPrimary: gate.wait(fenceOldPrimary) }) },
      async () => {
        const first = await failover('twice')
        await gate.reached()
        const second = await failover('twice')
        expect(await awaitFailureDetails(second.result())).toMatchObject({
          code: 'BUSY',
          object: 'group/twice',
          next: expect.stringContaining(first.workflowId),
        })
        expect((await lockOf('source/twice')).waiting).toEqual([])
        gate.open()
        await first.result()
      },
    )
  })

  test('a failover that fails with NOT_READY does not preempt a running backup', async () => {
    const gate = createGate()
    const dump = gate.wait(sourceFakes()['dump'] as never)
    const planSwitch = async () => ({
      ...PLAN,
      group: 'unready',
      checks: [{ name: 'standby streams', ok: false, blocking: true, detail: 'no' }],
    })
    await stage.play({ ...sourceFakes({ dump }), ...failoverOf('unready', { planSwitch }) }, async () => {
      const backup = await start('backup', { source: 'unready' })
      await gate.reached()
      expect(await awaitFailureDetails((await failover('unready')).result())).toMatchObject({ code: 'NOT_READY' })
      gate.open()
      expect(await backup.result()).toMatchObject({ outcome: 'success' })
      expect(gate.cancelled).toBe(0)
    })
  })

  test('a terminated lock holder blocks neither waiting nor later runs', async () => {
    const gate = createGate()
    const dump = sourceFakes()['dump'] as never
    let held = true
    await stage.play(
      sourceFakes({
        dump: (input) => (held ? gate.wait(dump)(input) : sourceFakes()['dump']?.(input)) as Promise<unknown>,
      }),
      async () => {
        const first = await start('backup', { source: 'gone' })
        await gate.reached()
        const restore = await start('restore', { ...restoreInput('gone'), inPlace: true, confirm: FINGERPRINT })
        await waitForQueue('source/gone', ['restore of gone'])
        held = false
        await first.terminate()
        await restore.result()

        held = true
        const second = await start('backup', { source: 'later' })
        // The first backup's activity may have been cancelled by now, so both states are counted.
        await until(() => gate.waiting + gate.cancelled > 1, { timeoutMs: 60_000, label: 'the second backup' })
        held = false
        await second.terminate()
        expect(await (await start('backup', { source: 'later' })).result()).toMatchObject({ outcome: 'success' })
        gate.open()
      },
    )
  })

  test('eight verifications of one source run one at a time', async () => {
    let now = 0
    let most = 0
    const verification = sourceFakes()['verifyPoint'] as Fakes[string]
    const fakes = sourceFakes({
      verifyPoint: async (input) => {
        most = Math.max(most, ++now)
        await new Promise((resolve) => setTimeout(resolve, 20))
        now -= 1
        return verification(input)
      },
    })
    await stage.play(fakes, async () => {
      const runs = await Promise.all(Array.from({ length: 8 }, () => start('verifyRestore', { source: 'crowd' })))
      const results = await Promise.all(runs.map((run) => run.result()))
      expect(results.map((result) => result.ok)).toEqual(Array.from({ length: 8 }, () => true))
      expect(most).toBe(1)
      await waitUntilFree('points/crowd')
    })
  })

  test('the lock query returns the holder, its age, and the kinds of run that may preempt it', async () => {
    const gate = createGate()
    await stage.play(sourceFakes({ dump: gate.wait(sourceFakes()['dump'] as never) }), async () => {
      const run = await start('backup', { source: 'shown' })
      await gate.reached()
      const { holder, waiting } = await lockOf('source/shown')
      expect(holder).toMatchObject({
        workflowId: run.workflowId,
        description: 'backup of shown',
        operation: 'backup',
        mayBePreemptedBy: ['failover'],
      })
      expect(holder?.ageSeconds).toBeGreaterThanOrEqual(0)
      expect(Date.parse(holder?.since ?? '')).toBeLessThanOrEqual(Date.now())
      expect(waiting).toEqual([])
      await until(async () => ((await lockOf('source/shown')).holder?.ageSeconds ?? 0) > (holder?.ageSeconds ?? 0), {
        timeoutMs: 60_000,
        label: 'a greater age',
      })
      gate.open()
      await run.result()
      await waitUntilFree('source/shown')
    })
  })

  test('serves waiting runs by priority, so a restore overtakes an earlier verification', async () => {
    const gate = createGate()
    const order: string[] = []
    const verification = sourceFakes()['verifyPoint'] as (input: { depth: string; runId: string }) => Promise<unknown>
    const noted = (input: { depth: string; runId: string }) => {
      order.push(input.depth)
      return verification(input)
    }
    const fakes = sourceFakes({
      verifyPoint: (input: { depth: string; runId: string }) =>
        input.depth === 'full' ? gate.wait(verification)(input) : noted(input),
    })
    await stage.play(fakes, async () => {
      const held = await start('verifyRestore', { source: 'order', depth: 'full' })
      await gate.reached()
      const verify = await start('verifyRestore', { source: 'order', depth: 'read' })
      await waitForQueue('points/order', ['verification of order'])
      const restore = await start('restore', restoreInput('order'))
      await waitForQueue('points/order', ['restore of order', 'verification of order'])
      gate.open()
      await Promise.all([held, verify, restore].map((run) => run.result()))
      expect(order).toEqual(['list', 'read'])
      expect(PRIORITY.restore).toBeGreaterThan(PRIORITY.verify)
    })
  })

  test('releases the lock after a failure and after a cancellation', async () => {
    const gate = createGate()
    let dump: Fakes[string] = async () => {
      throw nonRetryableFailure('PROCESS_FAILED', 'pg_dump exited with 1')
    }
    await stage.play(sourceFakes({ dump: (input) => dump(input) }), async () => {
      expect((await awaitFailureDetails((await start('backup', { source: 'freed' })).result())).code).toBe(
        'PROCESS_FAILED',
      )
      await waitUntilFree('source/freed')
      dump = gate.wait(sourceFakes()['dump'] as never)
      const run = await start('backup', { source: 'freed' })
      await gate.reached()
      await run.cancel()
      expect((await awaitFailureDetails(run.result())).code).toBe('CancelledFailure')
      await waitUntilFree('source/freed')
      dump = sourceFakes()['dump'] as Fakes[string]
      expect(await (await start('backup', { source: 'freed' })).result()).toMatchObject({ outcome: 'success' })
    })
  })

  test('the lock workflow keeps running if it cannot check whether the holder is still open', async () => {
    const gate = createGate()
    let asked = 0
    const fakes = sourceFakes({
      dump: gate.wait(sourceFakes()['dump'] as never),
      isRunOpen: async () => {
        asked += 1
        throw new Error('Temporal does not answer')
      },
    })
    await stage.play(fakes, async () => {
      const first = await start('backup', { source: 'blind' })
      await gate.reached()
      const second = await start('backup', { source: 'blind' })
      await until(() => asked > 6, { timeoutMs: 120_000, label: 'more tries than a step gets' })
      expect((await stage.client.workflow.getHandle('lock/source/blind').describe()).status.name).toBe('RUNNING')
      gate.open()
      await first.result()
      await second.terminate()
      await stage.client.workflow.getHandle('lock/source/blind').terminate()
    })
  })
})
