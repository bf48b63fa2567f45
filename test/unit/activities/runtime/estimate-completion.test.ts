import type { Context } from '@temporalio/activity'
import { asyncLocalStorage } from '@temporalio/activity'
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { estimateCompletion, measureTransfer, notePhase } from '../../../../activities/runtime/estimate-completion.ts'

beforeEach(() => void vi.useFakeTimers())
afterEach(() => void vi.useRealTimers())

it('extrapolates the remaining time from the speed within the current phase', () => {
  const activity = {} as Context
  notePhase(activity, { phase: 'restore', bytes: 100, totalBytes: 1000 })
  vi.advanceTimersByTime(10_000)
  expect(estimateCompletion(activity, { phase: 'restore', bytes: 400, totalBytes: 1000 })).toMatchObject({
    secondsLeft: 20,
  })
  expect(estimateCompletion(activity, { phase: 'restore', bytes: 1001, totalBytes: 1000 })).toEqual({ bytes: 1001 })
})

it('looks up the total only for a long transfer, and stops reporting a transfer that is idle', async () => {
  const activity = {} as Context
  const estimateTotal = vi.fn(async () => 1000)
  const count = asyncLocalStorage.run(activity, () => measureTransfer(estimateTotal))
  count(100)
  expect(estimateTotal).not.toHaveBeenCalled()
  vi.advanceTimersByTime(4_000)
  count(100)
  await vi.advanceTimersByTimeAsync(0)
  expect(estimateCompletion(activity, { phase: 'tree' })).toEqual({ bytes: 200, totalBytes: 1000, secondsLeft: 16 })
  vi.advanceTimersByTime(60_000)
  expect(estimateCompletion(activity, { phase: 'analyze' })).toBeUndefined()
})
