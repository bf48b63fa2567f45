/** Property tests of the lock's state machine, over random orders of requests, releases and timeouts. */
import fc from 'fast-check'
import { expect, test } from 'vitest'
import { type OperationKind, PRIORITY } from '../../../../src/contract/queues-and-roles.ts'
import type { LockRequest } from '../../../../src/contract/updates-and-signals.ts'
import {
  applyLockEvent,
  type LockEvent,
  type LockMessage,
  type LockState,
} from '../../../../workflows/lib/lock-state.ts'

const FREE: LockState = { resource: 'group/shop', waiting: [] }
const createRequest = (runId: string, operation: OperationKind, options: Partial<LockRequest> = {}): LockRequest => ({
  workflowId: operation,
  runId,
  operation,
  priority: PRIORITY[operation],
  wait: false,
  description: runId,
  ...options,
})

const requests = fc
  .array(
    fc.record({
      operation: fc.constantFrom<OperationKind>(
        'failover',
        'failover',
        'restore',
        'migrate',
        'drill',
        'backup',
        'retention',
      ),
      wait: fc.boolean(),
      isHostLost: fc.boolean(),
      yieldsToRestore: fc.constantFrom(true as const, undefined),
    }),
    { minLength: 2, maxLength: 6 },
  )
  .map((list) => list.map((options, index) => createRequest(`run-${index}`, options.operation, options)))

const schedules = requests.chain((runs) =>
  fc.array(
    fc.record({
      type: fc.constantFrom('acquire', 'acquire', 'acquire', 'release', 'declinePreemption', 'tick'),
      run: fc.constantFrom(...runs),
      delayMs: fc.constantFrom(0, 1_000, 8_000),
    }),
    { maxLength: 40, size: 'max' },
  ),
)

interface Transition {
  before: LockState
  event: LockEvent
  now: number
  state: LockState
  messages: LockMessage[]
}

/** Calls `check` for each transition of many random schedules. */
function checkTransitions(check: (transition: Transition) => void): void {
  const property = fc.property(schedules, (events) => {
    let before = FREE
    let now = 0
    for (const event of events) {
      now += event.delayMs
      const snapshot = JSON.stringify(before)
      const result = applyLockEvent(before, event, now)
      expect(JSON.stringify(before)).toBe(snapshot)
      check({ before, event, now, ...result })
      before = result.state
    }
  })
  fc.assert(property, { numRuns: 400 })
}

const listAnswered = (messages: LockMessage[], granted: boolean) =>
  messages.filter((message) => 'answer' in message && message.answer.granted === granted).map(({ to }) => to.runId)
const listWaiting = ({ waiting }: LockState) => waiting.map(({ runId }) => runId)

test('grants the lock only to its holder, and is never free while a run waits', () => {
  checkTransitions(({ state, messages }) => {
    for (const runId of listAnswered(messages, true)) expect(runId).toBe(state.holder?.runId)
    if (!state.holder) expect(state.waiting).toEqual([])
  })
})

test('answers or queues each request exactly once, also if it is repeated', () => {
  checkTransitions(({ before, event, state, messages }) => {
    const pending = new Set(listWaiting(before))
    if (event.type === 'acquire') pending.add(event.run.runId)
    if (event.type === 'release') pending.delete(event.run.runId)
    expect([...listWaiting(state), ...listAnswered(messages, true), ...listAnswered(messages, false)].sort()).toEqual(
      [...pending].sort(),
    )
  })
})

test('never refuses a request that may wait, and never queues another request behind a second run', () => {
  checkTransitions(({ state: { holder, waiting }, messages }) => {
    for (const message of messages)
      if ('answer' in message && !message.answer.granted) expect(message.to).toMatchObject({ wait: false })
    expect(waiting.slice(1).filter(({ wait }) => !wait)).toEqual([])
    if (waiting[0]?.wait === false) expect(holder?.preemptedAt).toBeDefined()
  })
})

test('serves requests by priority, and then in order of arrival', () => {
  checkTransitions(({ before, state }) => {
    const rank = ({ runId }: LockRequest) => [...listWaiting(before), runId].indexOf(runId)
    const line =
      state.holder && state.holder.runId !== before.holder?.runId ? [state.holder, ...state.waiting] : state.waiting
    expect(line).toEqual(line.toSorted((a, b) => b.priority - a.priority || rank(a) - rank(b)))
  })
})

test('takes the lock by force only for a failover or a restore, after the grace period, and never from a drill', () => {
  checkTransitions(({ before: { holder }, event, state, now }) => {
    if (
      !holder ||
      holder.runId === state.holder?.runId ||
      (event.type === 'release' && event.run.runId === holder.runId)
    )
      return
    expect(holder.operation).not.toBe('drill')
    expect(holder.yieldsToRestore ? ['failover', 'restore'] : ['failover']).toContain(state.holder?.operation)
    expect(state.holder?.priority).toBeGreaterThan(holder.priority)
    const graceMs = state.holder?.isHostLost && holder.priority <= PRIORITY.backup ? 0 : 8_000
    expect(now - Number(holder.preemptedAt)).toBeGreaterThanOrEqual(graceMs)
  })
})

test('gives a failover the lock within the grace period, unless a drill or another failover holds it', () => {
  checkTransitions(({ state, now }) => {
    const failover = state.waiting.find(({ operation }) => operation === 'failover')
    if (!failover || state.holder?.operation === 'drill' || state.holder?.priority === PRIORITY.failover) return
    expect(applyLockEvent(state, { type: 'tick' }, now + 8_000).state.holder?.runId).toBe(failover.runId)
  })
})

test('refuses the second of two failovers in every state', () => {
  checkTransitions(({ state, now }) => {
    const first = applyLockEvent(state, { type: 'acquire', run: createRequest('first', 'failover') }, now)
    const second = applyLockEvent(first.state, { type: 'acquire', run: createRequest('second', 'failover') }, now)
    expect(listAnswered(second.messages, false)).toEqual(['second'])
  })
})

test('shares the lock with a child of the holder, whose release changes nothing', () => {
  checkTransitions(({ state, now }) => {
    if (!state.holder) return
    const run = createRequest('child', 'backup', { parent: state.holder })
    const shared = applyLockEvent(state, { type: 'acquire', run }, now)
    expect(listAnswered(shared.messages, true)).toEqual(['child'])
    expect(applyLockEvent(shared.state, { type: 'release', run }, now)).toEqual({ state, messages: [] })
  })
})
