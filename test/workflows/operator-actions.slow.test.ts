/** Operator actions on a running failover. */
import { ApplicationFailure, type WorkflowHandle } from '@temporalio/client'
import { describe, expect, test } from 'vitest'
import type { FailoverReport } from '../../src/contract/failover.ts'
import {
  abort,
  approve,
  attestFenced,
  pause,
  reject,
  resume,
  retryStep,
  skipStep,
} from '../../src/contract/updates-and-signals.ts'
import { toFailure } from '../../src/temporal/runs/convert-failure.ts'
import { failoverGroupFakes, PLAN } from '../support/workflows/pair.ts'
import { failureOf } from '../support/workflows/stage.ts'
import {
  APPROVAL,
  atApproval,
  awaitView,
  INPUT,
  rejectionMessage,
  stage,
  start,
  useStage,
  view,
} from '../support/workflows/operator.ts'

useStage()

const failWithLag = async (): Promise<never> => {
  throw ApplicationFailure.nonRetryable('west has replayed to 0/0, the old side stopped at 0/1', 'LAG_TOO_LARGE')
}

test('rejects and logs self-approval, approval of another plan and duplicate approval, and accepts valid ones', async () => {
  await stage.play(failoverGroupFakes({ approvals: { count: 2, withinMs: 60_000 } }), async () => {
    const handle = await start()
    await atApproval(handle)
    expect(await rejectionMessage(handle.executeUpdate(approve, { args: [{ actor: 'ana', ...APPROVAL }] }))).toContain(
      'another person must approve it',
    )
    expect(
      await rejectionMessage(handle.executeUpdate(approve, { args: [{ actor: 'bo', ...APPROVAL, planHash: 'old' }] })),
    ).toContain('it is now abc123')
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
    expect(await failureOf(handle.result())).toMatchObject({
      code: 'REJECTED',
      message: expect.stringContaining('bo: no'),
    })
    expect(stage.ran).not.toContain('fenceOldPrimary')
  })
})

test('an abort before the promotion revokes the promotion, then unfences the old primary', async () => {
  await stage.play(
    failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }, { awaitReplay: failWithLag }),
    async () => {
      const handle = await start({ ...INPUT, mode: 'planned' })
      const { awaiting } = await awaitView(handle, (v) => v.awaiting?.subject === 'awaitReplay')
      expect(awaiting?.actions).toEqual(['retryStep', 'continueUnplanned', 'abort'])
      await handle.executeUpdate(abort, { args: [{ actor: 'bo', reason: 'the primary is well' }] })
      expect((await failureOf(handle.result())).code).toBe('ABORTED')
      expect(stage.ran.slice(-3)).toEqual(['revokePromotion', 'unfence', 'writeAuditRecord'])
      // Archiving a partial WAL segment cannot be undone.
      expect(stage.ran).not.toContain('drainArchive')
    },
  )
})

test('after a clean stop and complete replay, archives the remaining WAL only once the new primary accepts writes', async () => {
  await stage.play(failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }), async () => {
    const report = (await (await start()).result()) as FailoverReport
    expect(report).toMatchObject({
      outcome: 'success',
      loss: { isZero: true },
      drain: { reachable: true, segments: 1 },
    })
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

describe('an unplanned failover whose standby does not reach the end of the old WAL', () => {
  const fakes = (lag: object = {}) =>
    failoverGroupFakes(
      { approvals: { count: 0, withinMs: 1 }, ...lag },
      {
        awaitReplay: async (input: { mayMiss?: boolean }) =>
          input.mayMiss ? { replayedLsn: '0/1', reached: false } : failWithLag(),
      },
    )

  test('waits for an operator to retry or skip the step, and reports the loss if it is skipped', async () => {
    await stage.play(fakes(), async () => {
      const handle = await start()
      const { awaiting } = await awaitView(handle, (v) => v.awaiting?.subject === 'awaitReplay')
      expect(awaiting?.actions).toEqual(['retryStep', 'skipStep'])
      expect(stage.ran).toContain('drainArchive')
      expect(stage.ran).not.toContain('promoteReplica')
      await handle.executeUpdate(skipStep, {
        args: [{ actor: 'bo', reason: 'we need the service', step: 'awaitReplay' }],
      })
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
  await stage.play(
    failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }, { drainArchive, fenceOldPrimary: unclean }),
    async () => {
      const handle = await start()
      await draining.promise
      await handle.cancel()
      go.resolve()
      expect(((await handle.result()) as FailoverReport).to).toBe('west')
      expect(stage.ran).toContain('firstWrite')
    },
  )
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
      expect(awaiting?.actions).not.toContain('attestFenced')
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
    if (++tries === 1)
      throw ApplicationFailure.nonRetryable('the test socket remained open after the stop', 'FENCE_UNVERIFIED')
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
  const fakes = failoverGroupFakes(
    { approvals: { count: 0, withinMs: 1 }, fromReachable: false },
    { fenceByCommand, signsOfLife },
  )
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
    await handle.executeUpdate(retryStep, {
      args: [{ actor: 'bo', reason: 'its worker is back', step: 'fenceOldPrimary' }],
    })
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

test.each([
  [true, 'ABORTED'],
  [false, 'FENCE_UNVERIFIED'],
])(
  'if a failed fence command cannot be released and the primary accepts writes (%s), an abort ends as %s',
  async (isAccepting, code) => {
    const fail = () => Promise.reject(ApplicationFailure.nonRetryable('the cloud API is down', 'FENCE_UNVERIFIED'))
    const own = { fenceByCommand: fail, releaseFence: fail, isAcceptingWrites: async () => isAccepting }
    await stage.play(
      failoverGroupFakes({ approvals: { count: 0, withinMs: 1 }, fromReachable: false }, own),
      async () => {
        const handle = await start({ ...INPUT, acceptLoss: true })
        await awaitView(handle, (v) => v.awaiting?.subject === 'fenceOldPrimary')
        await handle.executeUpdate(abort, { args: [{ actor: 'bo', reason: 'it is back' }] })
        const failure = toFailure(await handle.result().catch((error: unknown) => error))
        expect([failure.code, failure.message.includes('Rollback failed')]).toEqual([code, !isAccepting])
      },
    )
  },
)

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
      await rejectionMessage(
        handle.executeUpdate(attestFenced, { args: [{ actor: 'bo', secondPerson: 'bo', reason: 'off' }] }),
      ),
    ).toContain('two different people')
    await handle.executeUpdate(attestFenced, {
      args: [{ actor: 'bo', secondPerson: 'cy', reason: 'powered off by hand' }],
    })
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
    const attest = () =>
      handle.executeUpdate(attestFenced, { args: [{ actor: 'bo', secondPerson: 'cy', reason: 'it is off' }] })
    await awaitView(handle, (v) => v.awaiting?.subject === 'fenceOldPrimary')
    await attest()
    const { awaiting } = await awaitView(handle, (v) => v.awaiting?.reason.includes('still runs') === true)
    expect(awaiting?.reason).toMatch(
      /east still runs: its server answers at 127.0.0.2:5432. Start a worker there with --roles host:db1/,
    )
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
      const { code, message } = await failureOf((await start()).result())
      expect([code, message.includes('wait until the standby has caught up')]).toEqual(['LAG_TOO_LARGE', lag.known])
      expect(stage.ran).not.toContain('fenceOldPrimary')
      expect(((await (await start({ ...INPUT, acceptLoss: true })).result()) as FailoverReport).to).toBe('west')
    })
  }
})

test.each([
  [3_600, true],
  [4, false],
])('reports whether a failover of 5 s met an RTO of %i s: %s', async (seconds, met) => {
  const describeGroup = async () => ({
    sources: ['shop'],
    sites: { east: 'db1', west: 'db2' },
    objectives: { rtoSeconds: seconds },
  })
  await stage.play(failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }, { describeGroup }), async () => {
    const report = (await (
      await start({ ...INPUT, failedAt: new Date(Date.now() - 5_000).toISOString() })
    ).result()) as FailoverReport
    expect(report.measurement.rto).toMatchObject({ objectiveSeconds: seconds, met })
  })
})

test('the phases of the report add up to its recovery time', async () => {
  await stage.play(failoverGroupFakes({ approvals: { count: 0, withinMs: 1 } }), async () => {
    const report = (await (
      await start({ ...INPUT, failedAt: new Date(Date.now() - 5_000).toISOString() })
    ).result()) as FailoverReport
    expect(Object.values(report.phases).reduce((sum, seconds) => sum + seconds, 0)).toBeCloseTo(
      report.measurement.rto.seconds as number,
      3,
    )
    expect(report.phases.detect).toBeGreaterThanOrEqual(5)
    expect(report.measurement.rto).not.toHaveProperty('met')
  })
})
