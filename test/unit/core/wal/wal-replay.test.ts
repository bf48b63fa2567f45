/** Tests how the replays of a base backup are combined, and which later replay clears a failure. */
import { expect, test } from 'vitest'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { combineWalReplays, findFailedWalReplay, type WalReplay } from '../../../../src/core/wal/wal-replay.ts'

const at = (minute: number) => new Date(minute * 60_000).toISOString()
const replay = (minute: number, ok: boolean, more: Partial<WalReplay> = {}): WalReplay => ({
  ok,
  at: at(minute),
  since: at(0),
  seconds: 1,
  ...more,
})
const point = (minute: number, walReplay: WalReplay) =>
  ({ id: `p${minute}`, createdAt: at(minute), walReplay }) as PointSummary

test('joins the replays before and after a backup', () => {
  const after = replay(12, true, { since: at(10), until: at(11) })
  expect(combineWalReplays([replay(10, true), after])).toEqual({ ...after, since: at(0) })
  expect(combineWalReplays([replay(10, false), after])).toEqual(after)
})

test('keeps proven damage until a replay of the same WAL passes', () => {
  const damaged = replay(10, false, { damagedAfter: at(5) })
  expect(combineWalReplays([damaged, replay(11, false, { problem: 'the disk is full' })])?.damagedAfter).toBe(at(5))
  expect(combineWalReplays([damaged, replay(11, true, { until: at(11) })])?.damagedAfter).toBe(at(5))
  expect(combineWalReplays([damaged, replay(11, true)])?.damagedAfter).toBeUndefined()
})

test('clears a failure only by a later replay that belongs to no older backup', () => {
  const failed = point(2, replay(10, false))
  expect(findFailedWalReplay([failed, point(3, replay(11, true))])).toBeUndefined()
  expect(findFailedWalReplay([failed, point(3, replay(9, true))])?.id).toBe('p2')
  expect(findFailedWalReplay([point(1, replay(11, true)), failed])?.id).toBe('p2')
})
