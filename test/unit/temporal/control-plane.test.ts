/** The records of takeovers, and the choice of the Temporal server that follows from them. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { selectNewestTakeover, type Takeover } from '../../../src/core/records/takeovers.ts'
import { readObject } from '../../../src/repository/stores/store.ts'
import { followTakeover, readSeenTakeover, saveSeenTakeover } from '../../../src/temporal/control-plane.ts'
import { catalogOn, keysIn, stranger } from '../../support/catalog.ts'
import { createMemoryStore } from '../../support/memory-store.ts'

const takeover = (number: number, address: string, day = 10): Takeover => ({
  number,
  address,
  createdAt: `2026-03-${day}T03:00:00.000Z`,
  actor: 'ana@spare',
})

it('orders takeovers by their number, and by their time only if the numbers are equal', () => {
  expect(selectNewestTakeover([takeover(9, 'west', 20), undefined, takeover(10, 'east')])?.address).toBe('east')
  expect(selectNewestTakeover([takeover(2, 'west'), takeover(2, 'east', 11)])?.address).toBe('east')
  expect(selectNewestTakeover([undefined])).toBeUndefined()
})

it('finds the newest record, and ignores one with an untrusted signature or under another key', async () => {
  const store = createMemoryStore()
  const catalog = catalogOn(store)
  expect(await catalog.findTakeover()).toBeUndefined()
  for (const number of [9, 10, 10]) await catalog.recordTakeover(takeover(number, 'west'))
  const [oldest = '', ...others] = await keysIn(store, 'holdfast/takeovers/')
  expect(others).toHaveLength(1)

  await catalogOn(store, stranger).recordTakeover(takeover(11, 'elsewhere'))
  await store.put(oldest.replace('09.', '12.'), await readObject(store, oldest), { ifAbsent: true })
  expect(await catalog.findTakeover()).toEqual(takeover(10, 'west'))

  await catalog.recordTakeover(takeover(11, 'east', 11))
  expect(await catalog.findTakeover()).toEqual(takeover(11, 'east', 11))
})

it('moves to the standby only if the takeover names it', () => {
  const written = { address: 'east', namespace: 'backups', ui: 'https://east', standby: { address: 'west' } }
  const moved = { address: 'west', namespace: 'backups', standby: { address: 'east', ui: 'https://east' } }
  expect(followTakeover(written, takeover(1, 'west'))).toEqual(moved)
  for (const other of [undefined, takeover(2, 'east'), takeover(3, 'unknown')])
    expect(followTakeover(written, other)).toEqual(written)
})

it('never replaces a remembered takeover with an older one', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-seen-'))
  onTestFinished(() => rm(dir, { recursive: true }))
  const stateDir = join(dir, 'state')
  for (const seen of [takeover(2, 'east'), takeover(1, 'west')]) await saveSeenTakeover(stateDir, seen)
  expect(await readSeenTakeover(stateDir)).toEqual(takeover(2, 'east'))
})
