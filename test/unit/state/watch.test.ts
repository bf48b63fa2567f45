import { expect, it, vi } from 'vitest'
import { createRefreshingCache } from '../../../src/status/cache.ts'

it('a state is read once for all who ask at the same time', async () => {
  let looks = 0
  const state = createRefreshingCache(async () => ++looks, 60_000)
  expect(await Promise.all([state.read(), state.read(), state.read()])).toEqual([1, 1, 1])
  expect(await state.read()).toBe(1)
})

it('a look that did not find everything is made again soon, however long it took', async () => {
  vi.useFakeTimers()
  try {
    let looks = 0
    const look = async () => {
      looks += 1
      vi.setSystemTime(Date.now() + 16_000)
      return looks
    }
    const state = createRefreshingCache(look, 10_000, (found) => found > 2)
    for (const expected of [1, 2, 3, 3]) {
      expect(await state.read()).toBe(expected)
      vi.setSystemTime(Date.now() + 11_000)
    }
  } finally {
    vi.useRealTimers()
  }
})

it('what was known before is not shown while nobody can look', async () => {
  vi.useFakeTimers()
  try {
    let isAway = false
    const state = createRefreshingCache(async () => {
      if (isAway) throw new Error('the store is away')
      return 'all is well'
    }, 10_000)
    expect(await state.read()).toBe('all is well')
    isAway = true
    vi.setSystemTime(Date.now() + 100_000)
    await expect(state.read()).rejects.toThrow('the store is away')
    await expect(state.read()).rejects.toThrow('the store is away')
    isAway = false
    vi.setSystemTime(Date.now() + 11_000)
    expect(await state.read()).toBe('all is well')
  } finally {
    vi.useRealTimers()
  }
})

it('a look that failed is told to who waits for it, and made again for the next', async () => {
  let looks = 0
  const state = createRefreshingCache(async () => {
    looks += 1
    if (looks === 1) throw new Error('the store is away')
    return looks
  }, 60_000)
  await expect(state.read()).rejects.toThrow('the store is away')
  expect(await state.read()).toBe(2)
})

it('a state from before a change is not shown after it, nor that of a look that had begun by then', async () => {
  let looks = 0
  let end = () => {}
  const state = createRefreshingCache(async () => {
    looks += 1
    if (looks === 2) await new Promise<void>((resolve) => (end = resolve))
    return looks
  }, 60_000)
  expect(await state.read()).toBe(1)
  state.expire(Date.now() + 1)
  const asked = state.read()
  await vi.waitFor(() => expect(looks).toBe(2))
  state.expire(Date.now() + 2)
  end()
  expect(await asked).toBe(3)
})

it('a look that takes long is not made for everybody who asks', async () => {
  vi.useFakeTimers()
  try {
    let looks = 0
    const state = createRefreshingCache(async () => {
      looks += 1
      vi.setSystemTime(Date.now() + 16_000)
      return looks
    }, 10_000)
    await state.read()
    // As often as Prometheus asks.
    for (let asked = 0; asked < 20; asked++) {
      vi.setSystemTime(Date.now() + 15_000)
      await state.read()
    }
    // The second shows that the first was not slow by chance.
    expect(looks).toBe(2)
  } finally {
    vi.useRealTimers()
  }
})

it('one slow look, as while everything starts, does not keep its state on the page for minutes', async () => {
  vi.useFakeTimers({ toFake: ['Date'] })
  try {
    let looks = 0
    const watched = createRefreshingCache(async () => {
      vi.setSystemTime(Date.now() + 15_000)
      return ++looks
    }, 10_000)
    await watched.read()
    vi.setSystemTime(Date.now() + 61_000)
    expect(await watched.read()).toBe(2)
  } finally {
    vi.useRealTimers()
  }
})
