import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { ConfigGenerations } from '../../../workers/config-generations.ts'

beforeEach(() => void vi.useFakeTimers())
afterEach(() => void vi.useRealTimers())

const createGeneration = () => ({ close: vi.fn(async () => {}) })
const RUN = { workflowId: 'backup/orders/first', runId: 'one' }

it('keeps the generation of a run and its children until the run is idle, and then closes it', async () => {
  const [old, next] = [createGeneration(), createGeneration()]
  const generations = new ConfigGenerations(old)
  await generations.hold(RUN, async () => {
    generations.replace(next)
    vi.advanceTimersByTime(3_600_000)
  })
  expect(generations.get(RUN)).toBe(old)
  expect(generations.get({ workflowId: `${RUN.workflowId}/verification`, runId: 'child' })).toBe(old)
  expect(generations.get({ ...RUN, runId: 'retry' })).toBe(next)
  expect(old.close).not.toHaveBeenCalled()
  vi.advanceTimersByTime(60_000)
  expect(generations.get(RUN)).toBe(next)
  expect([old.close.mock.calls.length, next.close.mock.calls.length]).toEqual([1, 0])
})

it('plans the retention after a backup with the current generation', async () => {
  const [old, next] = [createGeneration(), createGeneration()]
  const generations = new ConfigGenerations(old)
  await generations.hold(RUN, async () => generations.replace(next))
  const retention = { workflowId: `${RUN.workflowId}/retention`, runId: 'child' }
  await generations.hold(retention, async () => generations.replace(createGeneration()))
  expect(generations.get(retention)).toBe(next)
})

it('gives a run the current generation only if its own is unusable', async () => {
  const [old, next] = [createGeneration(), createGeneration()]
  const generations = new ConfigGenerations(old)
  await generations.hold(RUN, async () => generations.replace(next))
  await generations.renewIf(RUN, async () => false)
  expect(generations.get(RUN)).toBe(old)
  await generations.renewIf(RUN, async (generation) => generation === old)
  expect(generations.get(RUN)).toBe(next)
})

it.each([true, false])('gives the attempt after a failure the current generation: %s', async (releasesOnFailure) => {
  const [old, next] = [createGeneration(), createGeneration()]
  const generations = new ConfigGenerations(old)
  await generations.hold(RUN, () => Promise.reject(new Error('failed')), { releasesOnFailure }).catch(() => {})
  generations.replace(next)
  expect(generations.get(RUN)).toBe(releasesOnFailure ? next : old)
})
