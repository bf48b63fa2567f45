/** Tests the failover decision for each state of a failover group. */
import { describe, expect, it } from 'vitest'
import type { SiteFacts } from '../../../src/contract/failover.ts'
import { decideFailover, type FailoverPlanInput } from '../../../src/failover/direction-and-preconditions.ts'

const facts = (role: SiteFacts['role'], more: Partial<SiteFacts> = {}): SiteFacts => ({
  reachable: true,
  running: role !== 'down',
  role,
  isFenced: false,
  epoch: 0,
  walReadable: true,
  timeline: 1,
  ...more,
})
const GONE = facts('down', { reachable: false, walReadable: false, reason: 'activity ScheduleToStart timeout' })
const ask = (mode: FailoverPlanInput['mode'], east: SiteFacts, west: SiteFacts) =>
  decideFailover({ group: 'orders', mode, home: 'east', facts: { east, west } })
const refusal = (mode: FailoverPlanInput['mode'], east: SiteFacts, west: SiteFacts) => {
  try {
    ask(mode, east, west)
  } catch (error) {
    return error as { code: string; message: string; next: string }
  }
  throw new Error('it was not refused')
}
const blocked = (mode: FailoverPlanInput['mode'], east: SiteFacts, west: SiteFacts) =>
  ask(mode, east, west)
    .checks.filter(({ ok, blocking }) => blocking && !ok)
    .map(({ name }) => name)

describe('a failover group', () => {
  it.each([
    ['planned', facts('primary'), facts('standby'), 'east to west'],
    ['planned', facts('standby'), facts('primary'), 'west to east'],
    ['unplanned', facts('primary'), facts('standby'), 'east to west'],
    ['unplanned', facts('down'), facts('standby'), 'east to west'],
    ['unplanned', facts('standby'), facts('down'), 'west to east'],
    ['unplanned', GONE, facts('standby'), 'east to west'],
    ['unplanned', facts('down'), facts('down'), 'east to west'],
    ['failback', facts('down'), facts('primary'), 'west to east'],
    ['failback', facts('standby'), facts('primary'), 'west to east'],
  ] as const)('chooses the direction in mode %s if east is %o and west is %o', (mode, east, west, moves) => {
    const { from, to } = ask(mode, east, west)
    expect(`${from} to ${to}`).toBe(moves)
  })

  it('gets an epoch higher than that of either site', () => {
    expect(ask('planned', facts('primary', { epoch: 4 }), facts('standby', { epoch: 7 })).epoch).toBe(8)
  })

  it.each(['planned', 'unplanned', 'failback'] as const)('with two primaries is rejected in mode %s', (mode) => {
    expect(refusal(mode, facts('primary'), facts('primary'))).toMatchObject({
      code: 'NOT_READY',
      next: expect.stringContaining('It is unknown which site was promoted last'),
    })
  })

  it('rejects a failback if the configured primary site is already the primary', () => {
    expect(refusal('failback', facts('primary'), facts('standby')).message).toContain('east is already the primary')
  })

  it('without a primary rejects planned failover and failback, and suggests an unplanned failover', () => {
    for (const mode of ['planned', 'failback'] as const)
      expect(refusal(mode, facts('down'), facts('standby'))).toMatchObject({
        message: 'orders: no site accepts writes',
        next: 'holdfast failover orders --reason <text>',
      })
  })

  it.each([
    ['host that does not answer', GONE, 'east does not answer (activity ScheduleToStart timeout)'],
    [
      'server that runs and answers nobody',
      facts('down', { running: true, reason: 'too many clients' }),
      'east does not answer (too many clients)',
    ],
  ])('with a %s is reported as having an unknown primary', (_, east, why) => {
    expect(refusal('planned', east, facts('standby'))).toMatchObject({
      code: 'NOT_READY',
      message: `orders: Holdfast cannot tell which site accepts writes: ${why}`,
      next: expect.stringContaining('check its server'),
    })
  })
})

describe('a primary whose worker is unreachable but whose server responds', () => {
  const east = { ...GONE, listenAddress: '127.0.0.2:5432' }

  it('causes an error that recommends restarting the worker instead of an unplanned failover', () => {
    for (const mode of ['planned', 'failback'] as const)
      expect(refusal(mode, east, facts('standby'))).toMatchObject({
        message: expect.stringContaining('the server of east answers at 127.0.0.2:5432'),
        next: expect.stringMatching(/^start or restart the worker on the host of east, then try again/),
      })
  })

  it('is reported as a non-blocking check in an unplanned failover', () => {
    const { checks } = ask('unplanned', east, facts('standby'))
    expect(checks.filter(({ ok }) => !ok)).toMatchObject([{ name: 'old primary is down', blocking: false }])
  })
})

describe('the target site', () => {
  it.each([
    ['is healthy', facts('standby'), []],
    ['is on a host that does not answer', GONE, ['host answers', 'standby is healthy']],
    ['is down', facts('down'), ['standby is healthy']],
    ['is fenced', facts('standby', { isFenced: true }), ['not fenced']],
  ])('has the expected blocking checks if it %s', (_, west, blocks) => {
    expect(blocked('planned', facts('primary'), west)).toEqual(blocks)
  })

  it.each([
    ['west is down', facts('down')],
    ['west runs, but did not answer: timeout expired', facts('down', { running: true, reason: 'timeout expired' })],
    ['west is in an unknown state: activity ScheduleToStart timeout', GONE],
  ])('is described by what was observed: %s', (detail, west) => {
    const { checks } = ask('planned', facts('primary'), west)
    expect(checks.find(({ id }) => id === 'standby-healthy')).toMatchObject({ detail })
  })

  it('of a rebuild is the site that accepts no writes, and only its host must respond', () => {
    const down = facts('down', { isFenced: true, epoch: 4 })
    expect(ask('rebuild', facts('primary'), down)).toMatchObject({ from: 'east', to: 'west', epoch: 5 })
    expect(ask('rebuild', down, facts('primary'))).toMatchObject({ from: 'west', to: 'east' })
    expect(blocked('rebuild', facts('primary'), down)).toEqual([])
    expect(blocked('rebuild', facts('primary'), GONE)).toEqual(['host answers'])
  })

  it('of a failback is not checked before it is rebuilt', () => {
    expect(ask('failback', facts('down', { isFenced: true }), facts('primary')).checks).toEqual([])
  })
})
