/** Tests the warning about replication slots that a failover would lose. */
import { expect, it } from 'vitest'
import type { SiteFacts } from '../../../src/contract/failover.ts'
import { checkMissingSlots } from '../../../src/failover/direction-and-preconditions.ts'

const FACTS: SiteFacts = {
  reachable: true,
  running: true,
  role: 'standby',
  isFenced: false,
  epoch: 0,
  walReadable: true,
}
const slot = (name: string, kind: 'logical' | 'physical' = 'logical', synced = false) => ({ name, kind, synced })
const checkSlots = (east: Partial<SiteFacts>, west: Partial<SiteFacts> = {}) =>
  checkMissingSlots({
    from: 'east',
    to: 'west',
    own: ['pair'],
    facts: { east: { ...FACTS, ...east }, west: { ...FACTS, ...west } },
  })

it('lists the replication slots that the new primary lacks, and advises creating them', () => {
  const [check] = checkSlots(
    { slots: [slot('cdc'), slot('pair', 'physical'), slot('third', 'physical')] },
    { slots: [slot('cdc')] },
  )
  expect(check).toMatchObject({
    isAdvice: true,
    blocking: false,
    detail: expect.stringContaining('Create them on west'),
  })
  expect(check?.detail).toMatch(/slots cdc of east.*third of east/)
  expect(check?.detail).not.toContain('pair')
})

it('accepts a slot that PostgreSQL synchronizes to the standby', () => {
  expect(checkSlots({ slots: [slot('cdc')] }, { slots: [slot('cdc', 'logical', true)] })).toMatchObject([
    { ok: true, isAdvice: false },
  ])
})

it('does not ask for a new slot in place of a synchronized one if the old primary cannot be read', () => {
  const [check] = checkSlots({}, { walLevel: 'logical', slots: [slot('cdc', 'logical', true)] })
  expect(check?.detail).toContain('need new slots on west, except those of cdc')
})

it('warns that the slots of the old primary are unknown only if wal_level is logical', () => {
  expect(checkSlots({}, { walLevel: 'logical' })).toMatchObject([{ isAdvice: true, blocking: false }])
  expect(checkSlots({}, { walLevel: 'replica' })).toEqual([])
})
