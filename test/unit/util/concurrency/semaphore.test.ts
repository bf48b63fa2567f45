import { setImmediate } from 'node:timers/promises'
import { expect, it } from 'vitest'
import { createSemaphore } from '../../../../src/util/concurrency/semaphore.ts'

function gated() {
  const gate = Promise.withResolvers<void>()
  const body = (did: string[], name: string) => async () => {
    did.push(name)
    await gate.promise
  }
  return { ...gate, body }
}

it('the semaphore enforces its concurrency limit, and starts waiting tasks in order', async () => {
  const slots = createSemaphore(2)
  const did: string[] = []
  const gates = [gated(), gated(), gated(), gated()]
  const runs = gates.map((gate, index) => slots.run(gate.body(did, String(index))))
  await setImmediate()
  expect(did).toEqual(['0', '1'])
  gates[1]?.resolve()
  await runs[1]
  await setImmediate()
  expect(did).toEqual(['0', '1', '2'])
  gates[0]?.reject(new Error('broken'))
  await expect(runs[0]).rejects.toThrow('broken')
  await setImmediate()
  expect(did).toEqual(['0', '1', '2', '3'])
  for (const gate of gates) gate.resolve()
  await Promise.allSettled(runs)
  const again: string[] = []
  await slots.run(async () => again.push('free'))
  expect(again).toEqual(['free'])
})

it('the semaphore starts tasks by priority, and reserves slots for urgent tasks', async () => {
  const slots = createSemaphore(1, 1)
  const did: string[] = []
  const gates = [gated(), gated(), gated()] as const
  const backup = slots.run(gates[0].body(did, 'backup'))
  const others = ['verify', 'next backup'].map((name, index) =>
    slots.run(async () => did.push(name), { priority: 4 - index }),
  )
  const restore = slots.run(gates[1].body(did, 'restore'), { priority: 1 })
  const second = slots.run(gates[2].body(did, 'second restore'), { priority: 1 })
  await setImmediate()
  expect(did).toEqual(['backup', 'restore'])
  for (const gate of gates) gate.resolve()
  await Promise.all([backup, restore, second, ...others])
  expect(did).toEqual(['backup', 'restore', 'second restore', 'next backup', 'verify'])
})

it('the semaphore tells a waiting task which tasks block it, and reports changes', async () => {
  const slots = createSemaphore(1)
  const [first, second] = [gated(), gated()]
  const told: string[][] = []
  const runs = [
    slots.run(first.body([], ''), { name: 'backup of a' }),
    slots.run(second.body([], ''), { name: 'backup of b' }),
    slots.run(async () => {}, { onWait: (behind) => told.push(behind) }),
  ]
  first.resolve()
  await runs[0]
  second.resolve()
  await Promise.all(runs)
  expect(told).toEqual([['backup of a'], ['backup of b']])
})

it('a task that is aborted while waiting never runs and takes no slot', async () => {
  const slots = createSemaphore(1)
  const did: string[] = []
  const [first, last] = [gated(), gated()]
  const running = slots.run(first.body(did, 'first'))
  const stop = new AbortController()
  const stopped = slots.run(async () => did.push('stopped'), { signal: stop.signal })
  const waiting = slots.run(last.body(did, 'last'))
  stop.abort(new Error('stopped by hand'))
  await expect(stopped).rejects.toThrow('stopped by hand')
  first.resolve()
  await running
  last.resolve()
  await waiting
  expect(did).toEqual(['first', 'last'])
})
