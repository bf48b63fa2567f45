/** Whose consumers a switch would leave without a word. */
import { expect, it } from 'vitest'
import type { SiteFacts } from '../../../src/contract/failover.ts'
import { checkMissingSlots } from '../../../src/failover/plan.ts'

const FACTS: SiteFacts = { reachable: true, running: true, role: 'standby', pinned: false, epoch: 0, walReadable: true, streaming: true }
const slot = (name: string, kind: 'logical' | 'physical' = 'logical', synced = false) => ({ name, kind, synced })
const told = (east: Partial<SiteFacts>, west: Partial<SiteFacts> = {}) =>
  checkMissingSlots({ from: 'east', to: 'west', own: 'pair', facts: { east: { ...FACTS, ...east }, west: { ...FACTS, ...west } } })

it('names the slots that the new primary will not have, and what to do', () => {
  const [finding] = told({ slots: [slot('cdc'), slot('pair', 'physical'), slot('third', 'physical')] }, { slots: [slot('cdc')] })
  expect(finding).toMatchObject({ ok: false, blocks: false, detail: expect.stringContaining('Create them on west') })
  expect(finding?.detail).toMatch(/slots cdc of east.*third of east/)
  expect(finding?.detail).not.toContain('pair')
})

it('has nothing against a slot that PostgreSQL itself keeps on the standby', () => {
  expect(told({ slots: [slot('cdc')] }, { slots: [slot('cdc', 'logical', true)] })).toMatchObject([{ ok: true }])
})

it('says that it cannot see the slots of a host that is gone, where there may be any', () => {
  expect(told({}, { walLevel: 'logical' })).toMatchObject([{ ok: false, blocks: false }])
  expect(told({}, { walLevel: 'replica' })).toEqual([])
})
