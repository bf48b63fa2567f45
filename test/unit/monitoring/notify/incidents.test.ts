import { describe, expect, it } from 'vitest'
import type { GroupOverview } from '../../../../src/monitoring/status/failover-groups.ts'
import { groupIncidents, healthIncidents, runIncidents } from '../../../../src/monitoring/notify/incidents.ts'
import { planNotifications } from '../../../../src/monitoring/notify/due-messages.ts'
import { failedRuns } from '../../../../src/monitoring/status/failed-runs.ts'
import { AT, CHANNELS, configOf, minutesLater, overviewOf, runOf, well } from '../../../support/notifications.ts'

const config = configOf(CHANNELS)

describe('a source whose backup failed', () => {
  it('is reported with the reason, impact, next command, page and owner', () => {
    const run = runOf('backup', { workflowId: 'x' })
    const source = { ...well, failedBackup: run.workflowId }
    const [incident] = healthIncidents(
      overviewOf({ sources: [source], runs: [run] }),
      config,
      new Map([[run.workflowId, 'the disk is full']]),
    )
    expect(incident).toMatchObject({
      kind: 'failing',
      text: {
        summary: 'orders: the last backup failed: the disk is full.',
        impact: expect.stringContaining('The newest verified recovery point is from'),
        commands: ['holdfast run show x'],
        path: 'sources/orders',
        owner: 'Ana',
      },
    })
  })
})

describe('a failed run', () => {
  const scheduled = (day: string, more = {}) =>
    runOf('retention', { workflowId: `retention/orders/nightly-2026-01-${day}T02:00:00Z`, ...more })

  it('is reported until a later run of its schedule or a manual run succeeds', () => {
    expect(failedRuns(overviewOf({ runs: [scheduled('15'), scheduled('14')] }))).toHaveLength(1)
    expect(failedRuns(overviewOf({ runs: [scheduled('15', { outcome: 'success' }), scheduled('14')] }))).toEqual([])
    expect(failedRuns(overviewOf({ runs: [runOf('retention', { outcome: 'success' }), scheduled('14')] }))).toEqual([])
    const other = runOf('retention', { workflowId: 'retention/orders/weekly-2026-01-15T04:00:00Z', outcome: 'success' })
    expect(failedRuns(overviewOf({ runs: [other, scheduled('14')] }))).toHaveLength(1)
  })

  it('is not reported separately if its parent run or the health of its source already covers it', () => {
    const set = runOf('backupSet', { workflowId: 'backupSet/all/x' })
    const child = runOf('verifyRestore', { workflowId: 'backupSet/all/x/orders' })
    expect(failedRuns(overviewOf({ runs: [set, child] }))).toEqual([set])
    const failing = { ...well, failed: ['p2'] }
    expect(failedRuns(overviewOf({ sources: [failing], runs: [runOf('verifyRestore'), runOf('backup')] }))).toEqual([])
    expect(failedRuns(overviewOf({ runs: [runOf('verifyRestore')] }))).toHaveLength(1)
  })

  it.each([
    ['verifyRestore', 'verification'],
    ['replicate', 'replicas/dr'],
    ['retention', 'retention'],
  ])('as the %s step of a scheduled backup degrades the source, until that step succeeds', (type, step) => {
    const backupOn = (day: string, outcome: 'failed' | 'success') => {
      const workflowId = `backup/orders/nightly-2026-01-${day}T02:00:00Z`
      return [
        runOf('replicate', { workflowId: `${workflowId}/replicas/other`, outcome: 'success' }),
        runOf(type, { workflowId: `${workflowId}/${step}`, outcome }),
        runOf('backup', { workflowId, outcome: outcome === 'failed' ? 'degraded' : 'success' }),
      ]
    }
    expect(overviewOf({ runs: [...backupOn('15', 'failed'), ...backupOn('14', 'failed')] }).sources[0]).toMatchObject({
      health: 'degraded',
      reasons: [{ code: 'runFailed', run: `backup/orders/nightly-2026-01-15T02:00:00Z/${step}` }],
    })
    expect(overviewOf({ runs: [...backupOn('15', 'success'), ...backupOn('14', 'failed')] }).health).toBe('recoverable')
  })

  it('for a single replica does not degrade the source, because no later run could clear it', () => {
    const run = runOf('verifyRestore', {
      workflowId: 'backup/orders/nightly-2026-01-14T02:00:00Z/replicas/dr/dr/20260114_020000_scheduled',
    })
    expect(overviewOf({ runs: [run] }).health).toBe('recoverable')
  })

  it('of a drill is reported once: by the standing of a configured drill, and otherwise as a run', () => {
    const runs = ['strict', 'orders'].flatMap((name) => [
      runOf('restore', { workflowId: `drill/${name}/x/orders` }),
      runOf('drill', { workflowId: `drill/${name}/x` }),
    ])
    const drills = [{ drill: 'strict', scope: 'restore' as const, subject: 'orders', state: 'failed' as const }]
    expect(failedRuns(overviewOf({ runs, drills })).map(({ workflowId }) => workflowId)).toEqual(['drill/orders/x'])
  })

  it('that was started manually is reported once, and expires after a day', () => {
    const run = runOf('restore')
    expect(runIncidents(overviewOf({ runs: [run] }), new Map([[run.workflowId, 'no space']]))).toMatchObject([
      { once: true, text: { summary: 'no space' } },
    ])
    expect(runIncidents(overviewOf({ runs: [run], at: minutesLater(1440) }), new Map())).toEqual([])
    expect(
      healthIncidents(overviewOf({ runs: [scheduled('15')], at: minutesLater(1440) }), config, new Map()),
    ).toHaveLength(1)
  })
})

describe('untrusted records', () => {
  it('are reported as one incident', () => {
    const problems = ['a', 'b', 'c', 'd'].map((key) => ({ key, message: 'bad signature' }))
    const [incident, ...others] = healthIncidents(overviewOf({ problems }), config, new Map())
    expect(others).toEqual([])
    expect(incident?.text.summary).toBe(
      '4 records cannot be trusted: a: bad signature; b: bad signature; c: bad signature; and 1 more.',
    )
  })
})

it('reports WAL gaps and an unreadable WAL archive', () => {
  const told = (facts: object) =>
    healthIncidents(overviewOf({ sources: [{ ...well, ...facts }] }), config, new Map()).map(({ text }) => text.summary)
  expect(told({ walGaps: 2 })).toEqual(['orders: the archived WAL has 2 gaps.'])
  expect(told({ windowProblem: 'no stanza' })).toEqual(['orders: the archived WAL cannot be read: no stanza.'])
  expect(told({ walGaps: 0 })).toEqual([])
})

describe('a failover', () => {
  const group: GroupOverview = { group: 'shop', command: 'holdfast standby check shop' }
  const failover = (more = {}) =>
    runOf('failover', {
      workflowId: 'failover/shop',
      subject: 'shop',
      endedAt: undefined,
      outcome: 'running',
      ...more,
    } as object)
  const told = (more: object, groups = [group], reasons = new Map<string, string>()) =>
    groupIncidents(overviewOf({ groups, runs: [failover(more)] }), config, reasons).map(
      ({ customers, state, endedAt, text }) => [customers ? 'customers' : 'operators', state, endedAt, text.summary],
    )

  it('of a drill is named as such to operators', () => {
    const [operators] = told({ workflowId: 'drill/half-yearly/x/failover', phase: 'fence' })
    expect(operators).toContain('Failover of shop in a drill has begun.')
  })

  it('that awaits approval is reported only to operators, with the approval command', () => {
    const run = failover({ phase: 'approval', outcome: 'waiting' })
    const waiting = [
      { run, text: ['east to west'], commands: ['holdfast run approve failover/shop --plan ab --reason <text>'] },
    ]
    const incidents = groupIncidents(overviewOf({ groups: [group], runs: [run], waiting }), config, new Map())
    expect(incidents).toMatchObject([
      { id: 'switch/shop', state: 'waiting', text: { commands: [expect.stringContaining('approve')] } },
    ])
    expect(
      planNotifications({ overview: overviewOf({ groups: [group], runs: [run], waiting }), reasons: new Map() }, config)
        .messages,
    ).toHaveLength(3)
  })

  it('is not reported during its readiness checks', () => {
    expect(told({ phase: 'readiness' })).toEqual([])
  })

  it('that interrupts the service is reported to customers in separate wording', () => {
    expect(told({ phase: 'fence' })).toEqual([
      ['operators', 'running', undefined, 'Failover of shop has begun.'],
      ['customers', 'interrupted', undefined, expect.stringMatching(/^The shop is being moved/)],
    ])
  })

  it('is still an interruption until the first write on the new primary has succeeded', () => {
    expect(told({ phase: 'first successful write' }).map(([, state]) => state)).toEqual(['running', 'interrupted'])
    const failed = { phase: 'first successful write', outcome: 'failed', endedAt: minutesLater(-1) }
    expect(told(failed).map(([, state]) => state)).toEqual(['failed', 'interrupted'])
  })

  it('that succeeded is reported to operators and customers, even if it ran between two polls', () => {
    const done = { phase: 'ended', outcome: 'success', endedAt: AT }
    expect(told(done, [group], new Map([['failover/shop', 'west is the primary now']]))).toEqual([
      ['operators', 'ended', AT, 'Failover of shop is done: west is the primary now'],
      ['customers', 'ended', minutesLater(-10), expect.stringMatching(/^The shop runs normally/)],
    ])
  })

  it('that failed its readiness checks ends its incident quietly, and is not reported to customers', () => {
    const refused = groupIncidents(
      overviewOf({ groups: [group], runs: [failover({ phase: 'readiness', outcome: 'failed', endedAt: AT })] }),
      config,
      new Map(),
    )
    expect(refused).toMatchObject([{ endedAt: AT, isQuiet: true }])
  })

  it('that failed midway remains an incident until a readiness check finds a primary', () => {
    const stuck = { phase: 'promote', outcome: 'failed', endedAt: minutesLater(-1) }
    expect(told(stuck).map(([who, state]) => [who, state])).toEqual([
      ['operators', 'failed'],
      ['customers', 'interrupted'],
    ])
    const checked = { at: AT, ready: true, primary: 'east', standby: 'west', lag: '0', maxLagBytes: 0, failing: [] }
    expect(told(stuck, [{ ...group, checked }]).map(([who, , endedAt]) => [who, endedAt])).toEqual([
      ['operators', minutesLater(-1)],
    ])
  })
})

describe('a failover group that is not ready', () => {
  const check = (more = {}) => runOf('evaluateReadiness', { subject: 'shop', outcome: 'degraded', ...more })
  const checked = {
    at: AT,
    ready: false,
    primary: 'east',
    standby: 'west',
    ...{ lag: '0', maxLagBytes: 0 },
    failing: [{ name: 'host answers', detail: 'west does not' }],
  }
  const group: GroupOverview = { group: 'shop', command: 'holdfast standby check shop', checked }

  const told = (seen: GroupOverview, errors = new Map<string, string>()) =>
    healthIncidents(overviewOf({ groups: [seen] }), config, errors).map(({ text }) => text.summary)

  it('is reported with the failed checks, or with the error of the readiness run', () => {
    expect(told(group)).toEqual(['shop is not ready for a failover: host answers: west does not.'])
    const failedCheck = check({ outcome: 'failed' })
    expect(told({ ...group, failedCheck }, new Map([[failedCheck.workflowId, 'no side takes writes']]))).toEqual([
      'shop is not ready for a failover: the checks failed: no side takes writes.',
    ])
  })

  it('is reported as unknown if its checks predate the last failover', () => {
    const lastSwitch = runOf('failover', {
      subject: 'shop',
      workflowId: 'failover/shop',
      outcome: 'cancelled',
      endedAt: minutesLater(1),
    })
    expect(told({ ...group, lastSwitch })).toEqual(['It is unknown whether shop is ready for a failover.'])
  })
})
