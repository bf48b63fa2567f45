import { expect, it, vi } from 'vitest'
import { createRefreshingCache } from '../../../../src/util/concurrency/cache.ts'

it('concurrent reads of the cache share one refresh', async () => {
  let looks = 0
  const state = createRefreshingCache(async () => ++looks, 60_000)
  expect(await Promise.all([state.read(), state.read(), state.read()])).toEqual([1, 1, 1])
  expect(await state.read()).toBe(1)
})

it('a reader with a time limit gets an expired value while the refresh hangs', async () => {
  const hanging = Promise.withResolvers<number>()
  const state = createRefreshingCache(vi.fn().mockResolvedValueOnce(1).mockReturnValue(hanging.promise), 60_000)
  await state.read()
  state.expire(Date.now() + 1)
  expect(await state.read(1)).toBe(1)
  hanging.resolve(2)
  expect(await state.read()).toBe(2)
})

it('an incomplete result is refreshed at the normal interval, even if the refresh was slow', async () => {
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

it('an outdated value is not returned while refreshes fail', async () => {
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

it('a failed refresh rejects the pending read, and the next read retries', async () => {
  let looks = 0
  const state = createRefreshingCache(async () => {
    looks += 1
    if (looks === 1) throw new Error('the store is away')
    return looks
  }, 60_000)
  await expect(state.read()).rejects.toThrow('the store is away')
  expect(await state.read()).toBe(2)
})

it('expire() discards the cached value and the result of a refresh in progress', async () => {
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

it('a slow refresh is not repeated for every read', async () => {
  vi.useFakeTimers()
  try {
    let looks = 0
    const state = createRefreshingCache(async () => {
      looks += 1
      vi.setSystemTime(Date.now() + 16_000)
      return looks
    }, 10_000)
    await state.read()
    // Simulates a Prometheus scrape interval of 15 seconds.
    for (let asked = 0; asked < 20; asked++) {
      vi.setSystemTime(Date.now() + 15_000)
      await state.read()
    }
    // The cache backs off only after a second slow refresh.
    expect(looks).toBe(2)
  } finally {
    vi.useRealTimers()
  }
})

it('a single slow refresh, such as at startup, delays the next one by at most a minute', async () => {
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
