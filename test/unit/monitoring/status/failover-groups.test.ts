import { describe, expect, it } from 'vitest'
import type { FailoverPlan } from '../../../../src/contract/failover.ts'
import type { RunView } from '../../../../src/contract/updates-and-signals.ts'
import {
  buildGroupOverview,
  isGroupReady,
  getCurrentSites,
  describeWaitingRun,
} from '../../../../src/monitoring/status/failover-groups.ts'
import type { RunListing } from '../../../../src/temporal/runs/describe.ts'

const run = (type: string, outcome: RunListing['outcome'] = 'success'): RunListing => ({
  ...{
    workflowId: `${type}/shop`,
    type,
    subject: 'shop',
    startedAt: '2026-03-10T09:00:00Z',
    endedAt: '2026-03-10T09:01:00Z',
    outcome,
  },
})
const plan = (ready: boolean) =>
  ({
    ...{ from: 'east', to: 'west', lag: { known: true, text: '0 B behind' }, ready },
    checks: [
      { name: 'slots', ok: ready, blocking: !ready, detail: 'a slot keeps WAL' },
      { name: 'dns', ok: true, blocking: false, detail: 'answers' },
    ],
  }) as unknown as FailoverPlan & { ready: boolean }

describe('a failover group', () => {
  it('that is ready shows its primary site and the failover command', () => {
    const { checked, command, lastSwitch } = buildGroupOverview('shop', [run('evaluateReadiness'), run('failback')], {
      plan: plan(true),
    })
    expect(checked).toMatchObject({ ready: true, primary: 'east', standby: 'west', lag: '0 B behind', failing: [] })
    expect(command).toBe('holdfast failover shop --planned --to west --reason <text>')
    expect(lastSwitch?.type).toBe('failback')
  })

  it('that is not ready shows the failed checks', () => {
    const { checked, command } = buildGroupOverview('shop', [run('evaluateReadiness', 'degraded')], {
      plan: plan(false),
    })
    expect(checked?.failing).toEqual([{ name: 'slots', detail: 'a slot keeps WAL' }])
    expect(command).toBe('holdfast standby check shop')
  })

  it('that failed over after its last check counts as unchecked', () => {
    const later = { ...run('failover'), endedAt: '2026-03-10T10:00:00Z' }
    const switched = buildGroupOverview('shop', [later, run('evaluateReadiness')], {
      plan: plan(true),
      report: { from: 'east', to: 'west' },
    })
    expect(getCurrentSites(switched)).toEqual({ isChecked: false })
    expect(getCurrentSites(buildGroupOverview('shop', [run('evaluateReadiness')], { plan: plan(true) }))).toMatchObject(
      {
        isChecked: true,
      },
    )
  })

  it('is not ready if its last readiness run failed, regardless of earlier results', () => {
    const failed = { ...run('evaluateReadiness', 'failed'), endedAt: '2026-03-10T10:00:00Z' }
    const seen = buildGroupOverview('shop', [failed, run('evaluateReadiness')], { plan: plan(true) })
    expect([isGroupReady(seen), seen.command]).toEqual([false, 'holdfast standby check shop'])
    expect(isGroupReady(buildGroupOverview('shop', [run('evaluateReadiness')], { plan: plan(true) }))).toBe(true)
  })

  it('that was never checked shows the readiness command', () => {
    expect(buildGroupOverview('shop', [])).toEqual({ group: 'shop', command: 'holdfast standby check shop' })
  })
})

describe('a run that waits for an operator', () => {
  const view: RunView = { phase: 'approval', steps: [], paused: false, log: [], isIrreversible: false }
  const waiting = run('failover', 'waiting')

  it('shows its plan and the command that approves exactly that plan', () => {
    const at = '2026-01-01T00:00:00Z'
    const preview = { action: 'Switch', loss: [], number: 1, computedAt: at }
    const decision = { kind: 'approval', requestedBy: 'ana', expiresAt: at, refreshedAt: at, preview } as const
    const plan = { hash: 'ab12', text: ['east to west'], approvals: ['bo'], requiredApprovals: 2 }
    const { text, commands } = describeWaitingRun(waiting, { ...view, plan, decision })
    expect(text.slice(-2)).toEqual(['east to west', 'Approved by bo; 2 needed'])
    expect(commands.slice(0, 2)).toEqual([
      'holdfast run approve failover/shop --plan ab12 --reason <text>',
      'holdfast run reject failover/shop --reason <text>',
    ])
  })

  it('shows the reason for waiting, or the status command if no worker responds', () => {
    const parked: RunView = {
      ...view,
      awaiting: { subject: 'fence', reason: 'the host does not answer', actions: ['attestFenced'] },
    }
    expect(describeWaitingRun(waiting, parked).text).toEqual(['fence: the host does not answer'])
    expect(describeWaitingRun(waiting)).toMatchObject({ text: [], commands: ['holdfast run show failover/shop'] })
  })
})
