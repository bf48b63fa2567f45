/** Operator actions on a running failover. */
import { ApplicationFailure, type WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import type { FailoverReport } from '../../src/contract/failover.ts'
import {
  abort,
  approve,
  attestFenced,
  pause,
  reject,
  resume,
  retryStep,
  type RunView,
  skipStep,
  viewQuery,
} from '../../src/contract/updates-and-signals.ts'
import { until } from '../../src/process/wait.ts'
import { toFailure as shownBy } from '../../src/temporal/runs/convert-failure.ts'
import { FACTS, failoverGroupFakes, PLAN } from '../support/workflows/pair.ts'
import { failureOf, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

const failWithLag = async (): Promise<never> => {
  throw ApplicationFailure.nonRetryable('west has replayed to 0/0, the old side stopped at 0/1', 'LAG_TOO_LARGE')
}
const INPUT = { group: 'shop', mode: 'unplanned', reason: 'test', requestedBy: 'ana' }
const APPROVAL = { planHash: 'abc123', reason: 'looks right' }
let count = 0
const start = (input: object = INPUT): Promise<WorkflowHandle> =>
  stage.client.workflow.start('failover', { taskQueue: 'holdfast', workflowId: `failover-${++count}`, args: [input] })
const view = (handle: WorkflowHandle) => handle.query(viewQuery) as Promise<RunView>
const awaitView = (handle: WorkflowHandle, check: (view: RunView) => boolean, everyMs = 250) =>
  until(async () => check(await view(handle)) && view(handle), { timeoutMs: 120_000, everyMs, label: 'the view' })
const atApproval = (handle: WorkflowHandle) => awaitView(handle, (v) => v.phase === 'approval' && v.plan !== undefined)
const rejectionMessage = async (refused: Promise<unknown>) => {
  const error = await refused.then(
    () => {
      throw new Error('was accepted')
    },
    (caught: Error) => caught,
  )
  // The CLI prints the next step on its own line, so the message must not repeat it.
  expect(shownBy(error).message).not.toContain('. Next: ')
  return (error.cause as ApplicationFailure).message
}

test('rejects and logs self-approval, approval of another plan and duplicate approval, and accepts valid ones', async () => {
  await stage.play(failoverGroupFakes({ approvals: { count: 2, withinMs: 60_000 } }), async () => {
    const handle = await start()
    await atApproval(handle)
    expect(await rejectionMessage(handle.executeUpdate(approve, { args: [{ actor: 'ana', ...APPROVAL }] }))).toContain(
      'another person must approve it',
    )
    expect(await rejectionMessage(handle.executeUpdate(approve, { args: [{ actor: 'bo', ...APPROVAL, planHash: 'old' }] }))).toContain(
      'it is now abc123',
    )
    await handle.executeUpdate(approve, { args: [{ actor: 'bo', ...APPROVAL }] })
    expect(await rejectionMessage(handle.executeUpdate(approve, { args: [{ actor: 'bo', ...APPROVAL }] }))).toContain(
      'has already approved',
    )
    await handle.executeUpdate(approve, { args: [{ actor: 'cy', ...APPROVAL }] })
    const report = (await handle.result()) as FailoverReport
    expect(report.approvals).toEqual(['bo', 'cy'])
    expect((await view(handle)).log.filter((entry) => entry.refused)).toHaveLength(3)
  })
})

test('does not count a renamed OIDC account as a second person', async () => {
  await stage.play(failoverGroupFakes({ approvals: { count: 2, withinMs: 60_000 } }), async () => {
    const handle = await start({ ...INPUT, requestedBy: 'ana (oidc:a1)' })
    const approveAs = (actor: string) => handle.executeUpdate(approve, { args: [{ actor, ...APPROVAL }] })
    await atApproval(handle)
    expect(await rejectionMessage(approveAs('anna (oidc:a1)'))).toContain('another person must approve it')
    await approveAs('bo (oidc:b2)')
    expect(await rejectionMessage(approveAs('bob (oidc:b2)'))).toContain('has already approved')
    await approveAs('cy')
    expect(await handle.result()).toMatchObject({ approvals: ['bo (oidc:b2)', 'cy'] })
  })
})

test('rejects an approval after the deadline, while the run waits for an operator', async () => {
  await stage.play(failoverGroupFakes({ approvals: { count: 1, withinMs: 1 } }), async () => {
    const handle = await start()
    await awaitView(handle, (v) => v.awaiting?.subject === 'approval')
    expect(await rejectionMessage(handle.executeUpdate(approve, { args: [{ actor: 'bo', ...APPROVAL }] }))).toContain(
      'the approval period has expired',
    )
    await handle.executeUpdate(reject, { args: [{ actor: 'bo', reason: 'too late' }] })
    expect((await failureOf(handle.result())).code).toBe('REJECTED')
    expect(stage.ran).not.toContain('fenceOldPrimary')
  })
})

test('a rejected plan changes nothing', async () => {
  await stage.play(failoverGroupFakes(), async () => {
    const handle = await start()
    await atApproval(handle)
    await handle.executeUpdate(reject, { args: [{ actor: 'bo', reason: 'no' }] })
    expect(await failureOf(handle.result())).toMatchObject({ code: 'REJECTED', message: expect.stringContaining('bo: no') })
    expect(stage.ran).not.toContain('fenceOldPrimary')
  })
})

test('an abort before the promotion revokes the promotion, then unfences the old primary', async () => {
  await stage.play(failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }, { awaitReplay: failWithLag }), async () => {
    const handle = await start({ ...INPUT, mode: 'planned' })
    const { awaiting } = await awaitView(handle, (v) => v.awaiting?.subject === 'awaitReplay')
    expect(awaiting?.actions).toEqual(['retryStep', 'abort'])
    await handle.executeUpdate(abort, { args: [{ actor: 'bo', reason: 'the primary is well' }] })
    expect((await failureOf(handle.result())).code).toBe('ABORTED')
    expect(stage.ran.slice(-3)).toEqual(['revokePromotion', 'unfence', 'writeAuditRecord'])
    // Archiving a partial WAL segment cannot be undone.
    expect(stage.ran).not.toContain('drainArchive')
  })
})

test('after a clean stop and complete replay, archives the remaining WAL only once the new primary accepts writes', async () => {
  await stage.play(failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }), async () => {
    const report = (await (await start()).result()) as FailoverReport
    expect(report).toMatchObject({ outcome: 'success', loss: { isZero: true }, drain: { reachable: true, segments: 1 } })
    const steps = ['fenceOldPrimary', 'awaitReplay', 'drainArchive', 'promoteReplica', 'updateDns', 'firstWrite']
    expect(stage.ran.filter((step) => steps.includes(step))).toEqual([
      'fenceOldPrimary',
      'awaitReplay',
      'promoteReplica',
      'updateDns',
      'firstWrite',
      'drainArchive',
    ])
  })
})

test.each([
  ['planned', 60],
  ['unplanned', 15],
] as const)('in %s mode, the fence activity waits up to %i s for a worker on the host', async (mode, seconds) => {
  await stage.play(failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }), async () => {
    const handle = await start({ ...INPUT, mode })
    await handle.result()
    const steps = (await handle.fetchHistory()).events?.flatMap((event) => event.activityTaskScheduledEventAttributes ?? [])
    const fence = steps?.find(({ activityType }) => activityType?.name === 'fenceOldPrimary')
    expect(Number(fence?.scheduleToStartTimeout?.seconds)).toBe(seconds)
  })
})

describe('an unplanned failover whose standby does not reach the end of the old WAL', () => {
  const fakes = (lag: object = {}) =>
    failoverGroupFakes(
      { approvals: { count: 0, withinMs: 1 }, ...lag },
      { awaitReplay: async (input: { mayMiss?: boolean }) => (input.mayMiss ? { replayedLsn: '0/1', reached: false } : failWithLag()) },
    )

  test('waits for an operator to retry or skip the step, and reports the loss if it is skipped', async () => {
    await stage.play(fakes(), async () => {
      const handle = await start()
      const { awaiting } = await awaitView(handle, (v) => v.awaiting?.subject === 'awaitReplay')
      expect(awaiting?.actions).toEqual(['retryStep', 'skipStep'])
      expect(stage.ran).toContain('drainArchive')
      expect(stage.ran).not.toContain('promoteReplica')
      await handle.executeUpdate(skipStep, { args: [{ actor: 'bo', reason: 'we need the service', step: 'awaitReplay' }] })
      expect(await handle.result()).toMatchObject({
        outcome: 'degraded',
        loss: { isZero: false },
        guaranteesLost: ['awaitReplay: the last writes of the old primary are missing on the new primary'],
      })
    })
  })

  test('continues and reports the loss if acceptLoss is set', async () => {
    await stage.play(fakes({ lag: { known: false, text: 'lag unknown' } }), async () => {
      const report = (await (await start({ ...INPUT, acceptLoss: true })).result()) as FailoverReport
      expect(report).toMatchObject({ outcome: 'degraded', guaranteesLost: [expect.stringContaining('awaitReplay')] })
      expect(report.loss).not.toHaveProperty('boundBytes')
    })
  })
})

test('ignores a cancellation after the point of no return, and completes the failover', async () => {
  const draining = Promise.withResolvers<void>()
  const go = Promise.withResolvers<void>()
  const drainArchive = async () => {
    draining.resolve()
    await go.promise
    return { reachable: true, segments: 1, detail: '1 segment' }
  }
  const unclean = async () => ({ ...((await failoverGroupFakes()['fenceOldPrimary']?.({})) as object), clean: false })
  await stage.play(failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }, { drainArchive, fenceOldPrimary: unclean }), async () => {
    const handle = await start()
    await draining.promise
    await handle.cancel()
    go.resolve()
    expect(((await handle.result()) as FailoverReport).to).toBe('west')
    expect(stage.ran).toContain('firstWrite')
  })
})

test('inspects unresponsive sites again before it fails with NOT_READY', async () => {
  const inspect = failoverGroupFakes()['inspect']
  let looks = 0
  // Simulates hanging workers: both attempts of the activity fail on both sites.
  const slow = async (input: object) => {
    if (++looks <= 4) throw new Error('the worker hangs')
    return inspect?.(input)
  }
  await stage.play(failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }, { inspect: slow }), async () => {
    expect(((await (await start()).result()) as FailoverReport).to).toBe('west')
  })
  const nobody = async () => {
    throw ApplicationFailure.nonRetryable('nobody is there')
  }
  const planSwitch = async () => {
    throw ApplicationFailure.nonRetryable('neither side answers', 'NOT_READY')
  }
  await stage.play(failoverGroupFakes({}, { inspect: nobody, planSwitch }), async () => {
    expect((await failureOf((await start()).result())).code).toBe('NOT_READY')
  })
  expect(stage.ran.filter((name) => name === 'inspect')).toHaveLength(6)
})

test('rejects an attestation if fencing a reachable site failed, in both modes', async () => {
  const fenceOldPrimary = async () => {
    throw ApplicationFailure.nonRetryable('it did not stop within 10 s', 'FENCE_UNVERIFIED')
  }
  for (const mode of ['planned', 'unplanned']) {
    await stage.play(failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }, { fenceOldPrimary }), async () => {
      const handle = await start({ ...INPUT, mode })
      const { awaiting } = await awaitView(handle, (v) => v.awaiting?.subject === 'fenceOldPrimary')
      expect(awaiting?.actions).toEqual(['retryStep', 'abort'])
      const attest = handle.executeUpdate(attestFenced, { args: [{ actor: 'bo', secondPerson: 'cy', reason: 'off' }] })
      expect(await rejectionMessage(attest)).toContain('no fence waits for a confirmation')
      await handle.executeUpdate(abort, { args: [{ actor: 'bo', reason: 'it runs' }] })
      expect((await failureOf(handle.result())).code).toBe('ABORTED')
    })
  }
})

test('retries an unconfirmed fence in an unplanned failover before asking an operator', async () => {
  const verified = failoverGroupFakes()['fenceOldPrimary']
  let tries = 0
  const fenceOldPrimary = async (input: object) => {
    if (++tries === 1) throw ApplicationFailure.nonRetryable('the test socket remained open after the stop', 'FENCE_UNVERIFIED')
    return verified?.(input)
  }
  await stage.play(failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }, { fenceOldPrimary }), async () => {
    const report = (await (await start({ ...INPUT, acceptLoss: true })).result()) as FailoverReport
    expect(report.fenceVerified).toBe(true)
  })
  expect(tries).toBe(2)
})

test('falls back to the fence command if the host died after planning', async () => {
  const fenceByCommand = async ({ site }: { site: string }) => ({
    ...((await failoverGroupFakes()['fenceOldPrimary']?.({})) as object),
    method: 'command',
    clean: false,
    site,
  })
  await stage.play(
    failoverGroupFakes({ approvals: { count: 0, withinMs: 1 }, fromHost: 'nobody-serves-it' }, { fenceByCommand }),
    async () => {
      const report = (await (await start({ ...INPUT, acceptLoss: true })).result()) as FailoverReport
      expect(report).toMatchObject({ fenceVerified: true, fence: { method: 'command', site: 'east' } })
    },
  )
})

test('does not promote if the fence command succeeds but the old primary is still running', async () => {
  const signsOfLife = async () => ({ signs: ['west still receives its WAL'] })
  const fenceByCommand = async () => ({
    ...((await failoverGroupFakes()['fenceOldPrimary']?.({})) as object),
    method: 'command',
    clean: false,
  })
  const fakes = failoverGroupFakes({ approvals: { count: 0, withinMs: 1 }, fromReachable: false }, { fenceByCommand, signsOfLife })
  await stage.play(fakes, async () => {
    const handle = await start({ ...INPUT, acceptLoss: true })
    const { awaiting } = await awaitView(handle, (v) => v.awaiting?.subject === 'fenceOldPrimary')
    expect(awaiting?.reason).toContain('reported success, but east still runs: west still receives its WAL')
    expect(stage.ran).not.toContain('promoteReplica')
    await handle.executeUpdate(abort, { args: [{ actor: 'bo', reason: 'it runs' }] })
    expect((await failureOf(handle.result())).code).toBe('ABORTED')
  })
})

test('fences on the host itself if it is reachable when an operator retries the step', async () => {
  const fenceByCommand = async () => {
    throw ApplicationFailure.nonRetryable('the group has no command that fences east', 'FENCE_UNVERIFIED')
  }
  const fakes = failoverGroupFakes({ approvals: { count: 0, withinMs: 1 }, fromReachable: false }, { fenceByCommand })
  await stage.play(fakes, async () => {
    const handle = await start({ ...INPUT, acceptLoss: true })
    await awaitView(handle, (v) => v.awaiting?.subject === 'fenceOldPrimary')
    await handle.executeUpdate(retryStep, { args: [{ actor: 'bo', reason: 'its worker is back', step: 'fenceOldPrimary' }] })
    expect(await handle.result()).toMatchObject({ fenceVerified: true, fence: { method: 'stop-instance' } })
  })
})

test('an abort after a fence command releases the fence', async () => {
  const fenceByCommand = async () => {
    throw ApplicationFailure.nonRetryable('the read-back says no', 'FENCE_UNVERIFIED')
  }
  const fakes = failoverGroupFakes({ approvals: { count: 0, withinMs: 1 }, fromReachable: false }, { fenceByCommand })
  await stage.play(fakes, async () => {
    const handle = await start({ ...INPUT, acceptLoss: true })
    await awaitView(handle, (v) => v.awaiting?.subject === 'fenceOldPrimary')
    await handle.executeUpdate(abort, { args: [{ actor: 'bo', reason: 'it is back' }] })
    expect((await failureOf(handle.result())).code).toBe('ABORTED')
    expect(stage.ran.slice(-3)).toEqual(['revokePromotion', 'releaseFence', 'writeAuditRecord'])
  })
})

test('a late approval needs a new approval if the plan has changed, and is accepted otherwise', async () => {
  let looks = 0
  const planSwitch = async () => {
    looks += 1
    // The second plan has a newer epoch. The third plan equals the second.
    return { ...PLAN, approvals: { count: 1, withinMs: 15_000 }, ...(looks > 1 && { epoch: 5, hash: 'def456' }) }
  }
  const approveLate = async (handle: WorkflowHandle, planHash: string) => {
    await awaitView(handle, (v) => v.awaiting?.subject === 'approval', 2_000)
    // The approval must follow within the same period that has just expired.
    await handle.executeUpdate(resume, { args: [{ actor: 'bo', reason: 'now' }] })
    await handle.executeUpdate(approve, { args: [{ actor: 'bo', reason: 'now', planHash }] })
  }
  await stage.play(failoverGroupFakes({}, { planSwitch }), async () => {
    const handle = await start()
    await approveLate(handle, 'abc123')
    await awaitView(handle, (v) => v.plan?.hash === 'def456')
    expect(stage.ran).not.toContain('fenceOldPrimary')
    await approveLate(handle, 'def456')
    expect(((await handle.result()) as FailoverReport).epoch).toBe(5)
    expect(looks).toBe(3)
  })
})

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
    expect(await rejectionMessage(handle.executeUpdate(abort, { args: [{ actor: 'bo', reason: 'x' }] }))).toContain('may have happened')
    expect(
      await rejectionMessage(handle.executeUpdate(skipStep, { args: [{ actor: 'bo', reason: 'x', step: 'promoteReplica' }] })),
    ).toContain('cannot be skipped')
    broken = false
    await handle.executeUpdate(retryStep, { args: [{ actor: 'bo', reason: 'it is back', step: 'promoteReplica' }] })
    expect(((await handle.result()) as FailoverReport).promote.alreadyPromoted).toBe(true)
    expect(stage.ran).not.toContain('unfence')
  })
})

describe('a parked step', () => {
  const NO_APPROVAL = { approvals: { count: 0, withinMs: 1 } }

  test.each(['fenceOldPrimary', 'updateDns'])('%s says what it waits for, and continues without an operator', async (name) => {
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
      expect(steps).toContainEqual(expect.objectContaining({ name, status: 'done', detail: expect.stringContaining('automatic retry') }))
      expect(log).toEqual([])
    })
  })

  test('does not stop a primary that serves clients by itself', async () => {
    let attempts = 0
    const fenceOldPrimary = async (input: object) => {
      if (++attempts === 1) throw ApplicationFailure.nonRetryable('mask failed', 'PROCESS_FAILED')
      return failoverGroupFakes()['fenceOldPrimary']?.(input)
    }
    const inspect = async () => ({ ...FACTS, role: 'primary' })
    await stage.play(failoverGroupFakes(NO_APPROVAL, { fenceOldPrimary, inspect }), async () => {
      const handle = await start({ ...INPUT, mode: 'planned' })
      const { awaiting } = await awaitView(handle, (v) => /only repeated/.test(v.awaiting?.reason ?? '') || attempts > 1)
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
    await stage.play(failoverGroupFakes(NO_APPROVAL, { promoteReplica, signsOfLife: async () => ({ signs }) }), async () => {
      const handle = await start()
      const { awaiting } = await awaitView(handle, (v) => /only repeated/.test(v.awaiting?.reason ?? '') || attempts > 1)
      expect(awaiting?.reason).toMatch(/east was started again.*terminate the run/s)
      signs = []
      await handle.executeUpdate(retryStep, { args: [{ actor: 'bo', reason: 'stopped', step: 'promoteReplica' }] })
      expect(await handle.result()).toMatchObject({ outcome: 'degraded', fenceVerified: false, loss: { isZero: false } })
    })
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
    await stage.play(failoverGroupFakes({ ...NO_APPROVAL, fromReachable: false }, { fenceByCommand, promoteReplica }), async () => {
      const handle = await start()
      const { awaiting } = await awaitView(handle, (v) => v.awaiting?.subject === 'promoteReplica')
      expect(awaiting?.reason).toContain('only repeated if an operator retries it')
      const timers = (await handle.fetchHistory()).events?.flatMap((event) => event.timerStartedEventAttributes ?? [])
      expect(timers?.map(({ startToFireTimeout }) => Number(startToFireTimeout?.seconds))).not.toContain(5)
      await handle.executeUpdate(retryStep, { args: [{ actor: 'bo', reason: 'east is still off', step: 'promoteReplica' }] })
      await handle.result()
    })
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
    expect(report).toMatchObject({ outcome: 'degraded', guaranteesLost: ['updateDns: clients are not sent to the new primary'] })
  })
})

test('a paused run starts no further step until it is resumed', async () => {
  await stage.play(failoverGroupFakes(), async () => {
    const handle = await start()
    await atApproval(handle)
    await handle.executeUpdate(pause, { args: [{ actor: 'bo', reason: 'wait' }] })
    await handle.executeUpdate(approve, { args: [{ actor: 'bo', ...APPROVAL }] })
    await awaitView(handle, (v) => v.awaiting?.subject === 'pause')
    expect(stage.ran).not.toContain('fenceOldPrimary')
    await handle.executeUpdate(resume, { args: [{ actor: 'bo', reason: 'go' }] })
    await handle.result()
    expect(stage.ran).toContain('promoteReplica')
  })
})

test('an unreachable host needs an attestation by two people, and its fence is reported as unconfirmed', async () => {
  await stage.play(failoverGroupFakes({ fromReachable: false, approvals: { count: 0, withinMs: 1 } }), async () => {
    const handle = await start()
    await awaitView(handle, (v) => v.awaiting?.subject === 'fenceOldPrimary')
    expect(
      await rejectionMessage(handle.executeUpdate(attestFenced, { args: [{ actor: 'bo', secondPerson: 'bo', reason: 'off' }] })),
    ).toContain('two different people')
    await handle.executeUpdate(attestFenced, { args: [{ actor: 'bo', secondPerson: 'cy', reason: 'powered off by hand' }] })
    const report = (await handle.result()) as FailoverReport
    expect(report).toMatchObject({
      outcome: 'degraded',
      fenceVerified: false,
      fence: { method: 'attested', attestedBy: 'bo and cy: powered off by hand' },
    })
  })
})

test('does not accept an attestation while the old primary shows signs of life', async () => {
  let signs = ['its server answers at 127.0.0.2:5432']
  const promoted: unknown[] = []
  const promoteReplica = async (input: object) => {
    promoted.push(input)
    return failoverGroupFakes()['promoteReplica']?.(input)
  }
  const fakes = failoverGroupFakes(
    { fromReachable: false, approvals: { count: 0, withinMs: 1 } },
    { signsOfLife: async () => ({ signs }), promoteReplica },
  )
  await stage.play(fakes, async () => {
    const handle = await start()
    const attest = () => handle.executeUpdate(attestFenced, { args: [{ actor: 'bo', secondPerson: 'cy', reason: 'it is off' }] })
    await awaitView(handle, (v) => v.awaiting?.subject === 'fenceOldPrimary')
    await attest()
    const { awaiting } = await awaitView(handle, (v) => v.awaiting?.reason.includes('still runs') === true)
    expect(awaiting?.reason).toMatch(/east still runs: its server answers at 127.0.0.2:5432. Start a worker there with --roles host:db1/)
    expect(awaiting?.actions).toContain('retryStep')
    expect(promoted).toEqual([])
    signs = []
    await attest()
    expect(await handle.result()).toMatchObject({ fence: { method: 'attested' } })
    // With `attested`, the new primary's host checks again directly before the promotion.
    expect(promoted).toMatchObject([{ attested: true }])
  })
})

test('refuses a failover before fencing if the lag is unknown or over the limit, unless acceptLoss is set', async () => {
  for (const lag of [
    { known: true, bytes: 1001, text: '1001 bytes of WAL behind' },
    { known: false, text: 'lag unknown' },
  ]) {
    await stage.play(failoverGroupFakes({ lag, approvals: { count: 0, withinMs: 1 } }), async () => {
      expect((await failureOf((await start()).result())).code).toBe('LAG_TOO_LARGE')
      expect(stage.ran).not.toContain('fenceOldPrimary')
      expect(((await (await start({ ...INPUT, acceptLoss: true })).result()) as FailoverReport).to).toBe('west')
    })
  }
})

test.each([
  [3_600, true],
  [4, false],
])('reports whether a failover of 5 s met an RTO of %i s: %s', async (seconds, met) => {
  const describeGroup = async () => ({ sources: ['shop'], sites: { east: 'db1', west: 'db2' }, objectives: { rtoSeconds: seconds } })
  await stage.play(failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }, { describeGroup }), async () => {
    const report = (await (await start({ ...INPUT, failedAt: new Date(Date.now() - 5_000).toISOString() })).result()) as FailoverReport
    expect(report.measurement.rto).toMatchObject({ objectiveSeconds: seconds, met })
  })
})

test('the phases of the report add up to its recovery time', async () => {
  await stage.play(failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }), async () => {
    const report = (await (await start({ ...INPUT, failedAt: new Date(Date.now() - 5_000).toISOString() })).result()) as FailoverReport
    expect(Object.values(report.phases).reduce((sum, seconds) => sum + seconds, 0)).toBeCloseTo(report.measurement.rto.seconds as number, 3)
    expect(report.phases.detect).toBeGreaterThanOrEqual(5)
    expect(report.measurement.rto).not.toHaveProperty('met')
  })
})
