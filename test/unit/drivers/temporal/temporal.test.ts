import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Writer } from 'protobufjs'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { inspectHistory, getRunStatus } from '../../../../src/drivers/temporal/history.ts'
import { mapOrdered } from '../../../../src/util/concurrency/parallel.ts'
import { EventType, History } from '../../../../src/drivers/temporal/source-namespace.ts'
import { readBundle } from '../../../../src/drivers/temporal/bundles.ts'

async function* from<T>(items: T[], onEnd = () => {}): AsyncGenerator<T> {
  try {
    yield* items
  } finally {
    onEnd()
  }
}
const all = async <T>(items: AsyncIterable<T>): Promise<T[]> => {
  const found: T[] = []
  for await (const item of items) found.push(item)
  return found
}

/** Creates tasks that the test completes by hand, and tracks their peak concurrency. */
function work() {
  const state = { running: 0, peak: 0, open: new Map<number, () => void>() }
  const start = async (item: number): Promise<number> => {
    state.running += 1
    state.peak = Math.max(state.peak, state.running)
    await new Promise<void>((resolve) => state.open.set(item, resolve))
    state.running -= 1
    return item
  }
  return { state, start }
}

describe('mapOrdered', () => {
  it('yields results in input order, and respects the concurrency limit', async () => {
    const { state, start } = work()
    const results = all(mapOrdered(from([1, 2, 3, 4, 5]), { concurrency: 2, weight: () => 0, maxWeight: 1 }, start))
    for (const wanted of [2, 1, 4, 3, 5]) {
      await expect.poll(() => state.open.has(wanted)).toBe(true)
      state.open.get(wanted)?.()
    }
    expect(await results).toEqual([1, 2, 3, 4, 5])
    expect(state.peak).toBe(2)
  })

  it('runs an item alone if it exceeds the weight limit', async () => {
    let running = 0
    const seen: number[] = []
    const heavy = async (item: number) => {
      running += 1
      seen.push(running)
      await Promise.resolve()
      running -= 1
      return item
    }
    expect(
      await all(mapOrdered(from([1, 9, 1, 1]), { concurrency: 4, weight: (item) => item, maxWeight: 5 }, heavy)),
    ).toEqual([1, 9, 1, 1])
    expect(seen[1]).toBe(1)
  })

  it('throws the first error in input order, and leaves no task running if the consumer stops', async () => {
    const failing = async (item: number) => {
      if (item === 2) throw new Error('two')
      return item
    }
    const seen: number[] = []
    const failed = async () => {
      for await (const item of mapOrdered(from([1, 2, 3]), { concurrency: 3, weight: () => 0, maxWeight: 1 }, failing))
        seen.push(item)
    }
    await expect(failed()).rejects.toThrow('two')
    expect(seen).toEqual([1])
    let ended = false
    const { state, start } = work()
    const early = mapOrdered(
      from([1, 2, 3], () => (ended = true)),
      { concurrency: 2, weight: () => 0, maxWeight: 1 },
      start,
    )
    const first = early.next()
    await expect.poll(() => state.open.size).toBe(2)
    for (const end of state.open.values()) end()
    await first
    await early.return(undefined)
    expect([state.running, ended]).toEqual([0, true])
  })
})

describe('a bundle', () => {
  let dir: string
  beforeAll(async () => {
    dir = await mkdtemp(join(tmpdir(), 'holdfast-bundle-'))
  })
  afterAll(() => rm(dir, { recursive: true, force: true }))
  const write = async (messages: Buffer[]) => {
    const file = join(dir, 'bundle')
    await writeFile(
      file,
      Buffer.concat(messages.flatMap((one) => [Buffer.from(Writer.create().uint32(one.length).finish()), one])),
    )
    return file
  }

  it('round-trips messages of any size across chunk boundaries', async () => {
    const sizes = [0, 1, 127, 128, 16_384, 1_048_570, 1_048_576, 3_000_000, 5]
    const messages = sizes.map((size, index) => Buffer.alloc(size, index + 1))
    const read = await all(readBundle(await write(messages)))
    expect(read.map(({ length }) => length)).toEqual(sizes)
    expect(Buffer.concat(read).equals(Buffer.concat(messages))).toBe(true)
  })

  it('fails with INTEGRITY if it is truncated or malformed', async () => {
    const file = await write([Buffer.from('whole')])
    await writeFile(file, Buffer.from([9, 1, 2]))
    await expect(all(readBundle(file))).rejects.toMatchObject({ code: 'INTEGRITY' })
    await writeFile(file, Buffer.alloc(20, 0xff))
    await expect(all(readBundle(file))).rejects.toMatchObject({ code: 'INTEGRITY' })
  })
})

describe('a workflow history', () => {
  const { EVENT_TYPE_WORKFLOW_EXECUTION_STARTED: started, EVENT_TYPE_TIMER_STARTED: timer } = EventType
  const problemOf = (...events: [id: number, type: number][]) =>
    inspectHistory(
      History.encode({ events: events.map(([id, eventType]) => ({ eventId: id as never, eventType })) }).finish(),
    ).problem

  it('is valid only if it begins with the start event and has no missing events', () => {
    expect(problemOf([1, started], [2, timer], [3, timer])).toBeUndefined()
    expect(problemOf([1, started], [3, timer])).toBe('event 2 has the ID 3')
    expect(problemOf([2, started], [3, timer])).toBe('event 1 has the ID 2')
    expect(problemOf([1, timer])).toBe('it has no start event')
    expect(problemOf()).toBe('it has no events')
    expect(inspectHistory(Buffer.from([0x0a, 0x7f, 1])).problem).toMatch(/cannot be decoded/)
  })

  it('determines the run status from its last event', () => {
    expect(getRunStatus({ eventType: EventType.EVENT_TYPE_WORKFLOW_EXECUTION_TIMED_OUT })).toBe('TimedOut')
    expect(getRunStatus({ eventType: timer })).toBe('Running')
  })
})
