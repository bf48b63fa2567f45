/** Failed steps of a failover: automatic retries, and retrying or skipping by an operator. */
import { ApplicationFailure } from '@temporalio/client'
import { describe, expect, test } from 'vitest'
import type { FailoverReport } from '../../src/contract/failover.ts'
import { abort, retryStep, skipStep } from '../../src/contract/updates-and-signals.ts'
import { FACTS, failoverGroupFakes } from '../support/workflows/pair.ts'
import { awaitView, INPUT, rejectionMessage, stage, start, useStage, view } from '../support/workflows/operator.ts'

useStage()

test('a failed promotion waits for a retry, and can be neither aborted nor skipped', async () => {
  let broken = true
  const fakes = failoverGroupFakes(
    { approvals: { count: 0, withinMs: 1 } },
    {
      promoteReplica: async () => {
        if (broken) throw ApplicationFailure.nonRetryable('no answer', 'STANDBY_UNHEALTHY')
        return { timeline: 2, forkLsn: '0/2', alreadyPromoted: true, seconds: 0 }
      },
    },
  )
  await stage.play(fakes, async () => {
    const handle = await start()
    await awaitView(handle, (v) => v.awaiting?.subject === 'promoteReplica')
    expect(await rejectionMessage(handle.executeUpdate(abort, { args: [{ actor: 'bo', reason: 'x' }] }))).toContain(
      'may have happened',
    )
    expect(
      await rejectionMessage(
        handle.executeUpdate(skipStep, { args: [{ actor: 'bo', reason: 'x', step: 'promoteReplica' }] }),
      ),
    ).toContain('cannot be skipped')
    broken = false
    await handle.executeUpdate(retryStep, { args: [{ actor: 'bo', reason: 'it is back', step: 'promoteReplica' }] })
    expect(((await handle.result()) as FailoverReport).promote.alreadyPromoted).toBe(true)
    expect(stage.ran).not.toContain('unfence')
  })
})

describe('a parked step', () => {
  const NO_APPROVAL = { approvals: { count: 0, withinMs: 1 } }

  test.each(['fenceOldPrimary', 'updateDns'])(
    '%s says what it waits for, and continues without an operator',
    async (name) => {
      let isBroken = true
      const step = async (input: object) => {
        if (isBroken) throw ApplicationFailure.nonRetryable('east is still stopping', 'FENCE_UNVERIFIED')
        return failoverGroupFakes()[name]?.(input)
      }
      await stage.play(failoverGroupFakes(NO_APPROVAL, { [name]: step }), async () => {
        const handle = await start({ ...INPUT, mode: 'planned' })
        const { awaiting } = await awaitView(handle, (v) => v.awaiting?.subject === name)
        expect(awaiting?.reason).toMatch(/east is still stopping.*retried automatically/)
        isBroken = false
        expect(await handle.result()).toMatchObject({ outcome: 'success' })
        const { steps, log } = await view(handle)
        expect(steps).toContainEqual(
          expect.objectContaining({ name, status: 'done', detail: expect.stringContaining('automatic retry') }),
        )
        expect(log).toEqual([])
      })
    },
  )

  test('does not stop a primary that serves clients by itself', async () => {
    let attempts = 0
    const fenceOldPrimary = async (input: object) => {
      if (++attempts === 1) throw ApplicationFailure.nonRetryable('mask failed', 'PROCESS_FAILED')
      return failoverGroupFakes()['fenceOldPrimary']?.(input)
    }
    const inspect = async () => ({ ...FACTS, role: 'primary' })
    await stage.play(failoverGroupFakes(NO_APPROVAL, { fenceOldPrimary, inspect }), async () => {
      const handle = await start({ ...INPUT, mode: 'planned' })
      const { awaiting } = await awaitView(
        handle,
        (v) => /only repeated/.test(v.awaiting?.reason ?? '') || attempts > 1,
      )
      expect(awaiting?.reason).toMatch(/east serves clients.*mask failed/)
      await handle.executeUpdate(retryStep, { args: [{ actor: 'bo', reason: 'repaired', step: 'fenceOldPrimary' }] })
      expect(await handle.result()).toMatchObject({ outcome: 'success' })
    })
  })

  test('does not promote while the old primary runs again, and then no longer claims that nothing was lost', async () => {
    let signs = ['its server answers']
    let attempts = 0
    const promoteReplica = async (input: object) => {
      if (++attempts === 1) throw ApplicationFailure.nonRetryable('no answer', 'STANDBY_UNHEALTHY')
      return failoverGroupFakes()['promoteReplica']?.(input)
    }
    await stage.play(
      failoverGroupFakes(NO_APPROVAL, { promoteReplica, signsOfLife: async () => ({ signs }) }),
      async () => {
        const handle = await start()
        const { awaiting } = await awaitView(
          handle,
          (v) => /only repeated/.test(v.awaiting?.reason ?? '') || attempts > 1,
        )
        expect(awaiting?.reason).toMatch(/east was started again.*terminate the run/s)
        signs = []
        await handle.executeUpdate(retryStep, { args: [{ actor: 'bo', reason: 'stopped', step: 'promoteReplica' }] })
        expect(await handle.result()).toMatchObject({
          outcome: 'degraded',
          fenceVerified: false,
          loss: { isZero: false },
        })
      },
    )
  })

  test('can be skipped while an automatic retry is in progress', async () => {
    const [retrying, release] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
    let attempts = 0
    const updateDns = async () => {
      if (++attempts > 1) {
        retrying.resolve()
        await release.promise
      }
      throw ApplicationFailure.nonRetryable('the name server is down', 'TRAFFIC_UNCONFIRMED')
    }
    await stage.play(failoverGroupFakes(NO_APPROVAL, { updateDns }), async () => {
      const handle = await start()
      await retrying.promise
      await handle.executeUpdate(skipStep, { args: [{ actor: 'bo', reason: 'clients use a list', step: 'updateDns' }] })
      release.resolve()
      expect(await handle.result()).toMatchObject({ guaranteesLost: [expect.stringContaining('updateDns')] })
      expect(attempts).toBe(2)
    })
  })

  test('does not repeat the promotion by itself if nothing blocks a restart of the old primary', async () => {
    const fenceByCommand = async () => ({ verified: true, method: 'command', clean: false })
    let attempts = 0
    const promoteReplica = async (input: object) => {
      if (++attempts === 1) throw ApplicationFailure.nonRetryable('no answer', 'STANDBY_UNHEALTHY')
      return failoverGroupFakes()['promoteReplica']?.(input)
    }
    await stage.play(
      failoverGroupFakes({ ...NO_APPROVAL, fromReachable: false }, { fenceByCommand, promoteReplica }),
      async () => {
        const handle = await start()
        const { awaiting } = await awaitView(handle, (v) => v.awaiting?.subject === 'promoteReplica')
        expect(awaiting?.reason).toContain('only repeated if an operator retries it')
        const timers = (await handle.fetchHistory()).events?.flatMap((event) => event.timerStartedEventAttributes ?? [])
        expect(timers?.map(({ startToFireTimeout }) => Number(startToFireTimeout?.seconds))).not.toContain(5)
        await handle.executeUpdate(retryStep, {
          args: [{ actor: 'bo', reason: 'east is still off', step: 'promoteReplica' }],
        })
        await handle.result()
      },
    )
  })
})

test('a skipped step degrades the outcome and names the guarantee that is lost', async () => {
  const fakes = failoverGroupFakes(
    { approvals: { count: 0, withinMs: 1 } },
    {
      updateDns: async () => {
        throw ApplicationFailure.nonRetryable('the name server is down', 'TRAFFIC_UNCONFIRMED')
      },
    },
  )
  await stage.play(fakes, async () => {
    const handle = await start()
    await awaitView(handle, (v) => v.awaiting?.subject === 'updateDns')
    await handle.executeUpdate(skipStep, { args: [{ actor: 'bo', reason: 'clients use a list', step: 'updateDns' }] })
    const report = (await handle.result()) as FailoverReport
    expect(report).toMatchObject({
      outcome: 'degraded',
      guaranteesLost: ['updateDns: clients are not sent to the new primary'],
    })
  })
})
