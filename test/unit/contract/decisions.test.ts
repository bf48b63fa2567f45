import { expect, it } from 'vitest'
import { findGreaterLoss } from '../../../src/contract/decisions.ts'
import { waitingIncidents } from '../../../src/monitoring/notify/incidents.ts'

const preview = (names: string, isBackedUp: boolean) => ({
  fingerprint: 'a',
  atRisk: { count: names.length, removed: 0, names: [...names], isBackedUp },
})

it.each([
  ['', 'x', true, 'from 0 to 1'],
  ['xy', 'wxyz', true, undefined],
  ['xy', 'vwxyz', true, 'from 2 to 5'],
  ['xy', 'xyz', false, 'from 2 to 3'],
  ['xy', 'xz', false, 'z would now be'],
  ['xy', 'x', false, undefined],
])(
  'compares the shown items "%s" with the current items "%s" (safety backup: %s)',
  (shown, current, isBackedUp, problem) => {
    expect(findGreaterLoss(preview(shown, isBackedUp), preview(current, isBackedUp))).toEqual(
      problem && expect.stringContaining(problem),
    )
  },
)

it('asks again if a preview only overwrote items, and items would now be removed', () => {
  const { atRisk } = preview('vwxyz', true)
  expect(findGreaterLoss({ atRisk }, { atRisk: { ...atRisk, count: 8, removed: 3 } })).toContain(
    'to remove has grown from 0 to 3',
  )
})

it('does not apply a confirmation to another target, or if the items can no longer be listed', () => {
  expect(findGreaterLoss({ fingerprint: 'a' }, { fingerprint: 'b' })).toBe('the target is now b, not a')
  expect(findGreaterLoss(preview('x', true), { fingerprint: 'a' })).toContain('no longer be listed')
})

it('raises no incident for a request that waits for its confirmation', () => {
  const run = { workflowId: 'r', type: 'restore', startedAt: '', outcome: 'waiting', phase: 'confirmation' } as const
  expect(waitingIncidents({ waiting: [{ run, text: [], commands: [] }] })).toEqual([])
})
