import { describe, expect, it } from 'vitest'
import type { Config } from '../../../../src/config/schema.ts'
import type { PendingNotifications, NotifyState } from '../../../../src/contract/notify.ts'
import { planNotifications } from '../../../../src/monitoring/notify/due-messages.ts'
import type { Observations } from '../../../../src/monitoring/status/overview.ts'
import { CHANNELS, configOf, minutesLater, overviewOf, runOf, stale, well } from '../../../support/notifications.ts'

const config = configOf(CHANNELS)
const waiting = {
  run: runOf('restore', { outcome: 'waiting' }),
  text: ['delete the old copy?'],
  commands: ['holdfast status'],
}

interface NotifierSimulation {
  /** Polls the state `minutes` after noon and returns the messages sent. Delivery to the channels in `down` fails. */
  look(
    minutes: number,
    state: Partial<Observations>,
    how?: { down?: string[]; unreachable?: [string, string][] },
  ): string[]
  watch(): NotifyState | undefined
}

/** Stand-in for the notification workflow. It keeps track of the messages sent. */
function simulateNotifier(told: Config = config): NotifierSimulation {
  let watch: NotifyState | undefined
  return {
    watch: () => watch,
    look(minutes, state, { down = [], unreachable = [] } = {}) {
      const overview = overviewOf({ at: minutesLater(minutes), unreachable: Object.fromEntries(unreachable), ...state })
      const due: PendingNotifications = planNotifications({ overview, reasons: new Map() }, told, watch)
      const deliveryFailures = []
      for (const { channel, key, state: now, title } of due.messages) {
        const thread = due.state.threads.find((one) => one.key === key)
        if (!thread) throw new Error('a message without its thread')
        if (down.includes(channel)) {
          thread.delivered[channel] ??= ''
          deliveryFailures.push({ to: channel, title: title, error: 'it does not answer' })
        } else thread.delivered[channel] = now
      }
      watch = { ...due.state, deliveryFailures }
      return due.messages
        .filter(({ channel }) => !down.includes(channel))
        .map(({ channel, event, title }) => `${channel} ${event} ${title}`)
    },
  }
}

const STALE = 'orders: the newest recovery point is 1 day 2 h old'

describe('an incident', () => {
  it('is sent once, immediately or after 15 or 60 minutes depending on its severity', () => {
    const { look } = simulateNotifier()
    const never = { ...well, points: 0, verified: undefined }
    expect(look(0, { waiting: [waiting] })).toEqual([
      'mail opened Restore of orders is waiting for an operator',
      'chat opened Restore of orders is waiting for an operator',
      'pager opened Restore of orders is waiting for an operator',
    ])
    expect(look(1, { waiting: [waiting] })).toEqual([])

    const second = simulateNotifier()
    expect([0, 14].flatMap((at) => second.look(at, { sources: [stale] }))).toEqual([])
    expect(second.look(15, { sources: [stale] })).toEqual([`mail opened ${STALE}`, `chat opened ${STALE}`])

    const third = simulateNotifier()
    expect([0, 59].flatMap((at) => third.look(at, { sources: [never] }))).toEqual([])
    expect(third.look(60, { sources: [never] })).toEqual(['mail opened orders: no backup was ever taken'])
  })

  it('is not sent if it ends before its delay', () => {
    const { look, watch } = simulateNotifier()
    expect([0, 10].flatMap((at) => look(at, { sources: [stale] }))).toEqual([])
    // The 15-minute delay has passed by now.
    expect([16, 30, 60].flatMap((at) => look(at, {}))).toEqual([])
    expect(watch()?.threads).toEqual([])
  })

  it('that recurs starts a new thread with a new delay', () => {
    const { look, watch } = simulateNotifier()
    look(0, { sources: [stale] })
    look(15, { sources: [stale] })
    const [first] = watch()?.threads ?? []
    expect(look(16, {})).toEqual([`mail ended ${STALE}`, `chat ended ${STALE}`])
    expect([17, 31].flatMap((at) => look(at, { sources: [stale] }))).toEqual([])
    expect(look(32, { sources: [stale] })).toEqual([`mail opened ${STALE}`, `chat opened ${STALE}`])
    expect(watch()?.threads[0]?.key).not.toBe(first?.key)
  })

  it('sends an update under its original title if its state changes, but not if only its age changes', () => {
    const { look } = simulateNotifier()
    look(0, { sources: [stale] })
    look(15, { sources: [stale] })
    const older = { ...stale, ageHours: 27 }
    expect(look(60, { sources: [older] })).toEqual([])
    const failing = { ...stale, failedBackup: 'x' }
    expect(look(61, { sources: [failing], runs: [runOf('backup')] })).toEqual([
      `mail changed ${STALE}`,
      `chat changed ${STALE}`,
    ])
  })

  it('that escalates uses the delay of the new severity, counted from the escalation', () => {
    const { look } = simulateNotifier()
    const unverified = { ...well, verified: undefined }
    look(0, { sources: [unverified] })
    expect([30, 44].flatMap((at) => look(at, { sources: [stale] }))).toEqual([])
    expect(look(45, { sources: [stale] })).toHaveLength(2)
  })

  it('that drops in severity keeps updating all channels that were notified', () => {
    const { look } = simulateNotifier(configOf(`${CHANNELS}  incidents: { failing: P1 }`))
    expect(look(0, { sources: [{ ...stale, failedBackup: 'x' }] })).toContain(
      'pager opened orders: the last backup failed',
    )
    expect(look(1, { sources: [stale] })).toContain('pager changed orders: the last backup failed')
    expect(look(2, {})).toContain('pager ended orders: the last backup failed')
  })

  it('for a failed manual run is sent once, without a closing message', () => {
    const { look } = simulateNotifier()
    const runs = [runOf('restore')]
    expect([0, 60, 61].flatMap((at) => look(at, { runs }))).toEqual(['mail opened Restore of orders failed'])
    expect(look(62, {})).toEqual([])
  })
})

describe('a channel that is down', () => {
  it('is retried later, does not block other channels, and is reported to them', () => {
    const { look } = simulateNotifier()
    expect(look(0, { waiting: [waiting] }, { down: ['mail'] })).toHaveLength(2)
    expect(look(1, { waiting: [waiting] }, { down: ['mail'] })).toEqual([])
    expect(look(16, { waiting: [waiting] }, { down: ['mail'] })).toEqual([
      'chat opened Messages cannot be delivered to mail',
    ])
    expect(look(17, { waiting: [waiting] })).toEqual([
      'mail opened Restore of orders is waiting for an operator',
      'mail opened Messages cannot be delivered to mail',
    ])
    expect(look(18, { waiting: [waiting] })).toEqual([
      'mail ended Messages cannot be delivered to mail',
      'chat ended Messages cannot be delivered to mail',
    ])
  })

  it('receives one closing message for an incident that ended during the outage', () => {
    const { look } = simulateNotifier()
    look(0, { waiting: [waiting] }, { down: ['mail'] })
    expect(look(1, {}, { down: ['mail'] })).toHaveLength(2)
    expect(look(2, {})).toContain('mail ended Restore of orders is waiting for an operator')
    expect(look(3, {}).filter((one) => one.includes('Restore'))).toEqual([])
  })
})

describe('an unreachable repository', () => {
  it('is reported, and neither opens nor closes incidents of its sources', () => {
    const { look, watch } = simulateNotifier()
    look(0, { sources: [stale] })
    const unreachable: [string, string][] = [['hot', 'the disk is gone']]
    const empty = { ...well, points: 0, isUnknown: true } as const
    look(1, { sources: [empty] }, { unreachable })
    expect(watch()?.threads.map(({ id, endedAt }) => [id, endedAt])).toEqual([
      ['source/orders', undefined],
      ['repository/hot', undefined],
    ])
    expect(look(16, { sources: [empty] }, { unreachable })).toContain('chat opened The repository hot does not answer')
    expect(look(17, { sources: [stale] })).toEqual([
      'mail ended The repository hot does not answer',
      'chat ended The repository hot does not answer',
    ])
    expect(watch()?.threads.find(({ id }) => id === 'source/orders')?.endedAt).toBeUndefined()
  })
})

it('an incident about untrusted records stays open while the repository is unreachable', () => {
  const { look, watch } = simulateNotifier()
  look(0, { problems: [{ key: 'orders/x', message: 'bad signature' }] })
  look(1, {}, { unreachable: [['hot', 'the disk is gone']] })
  expect(watch()?.threads.find(({ id }) => id === 'records')?.endedAt).toBeUndefined()
  look(2, {})
  expect(watch()?.threads.some(({ id, endedAt }) => id === 'records' && endedAt === undefined)).toBe(false)
})

describe('channels', () => {
  it('are all used if none has a default type for the severity', () => {
    const { look } = simulateNotifier(configOf('{ channels: { pager: { type: pagerduty, routingKey: k } } }'))
    look(0, { sources: [stale] })
    expect(look(15, { sources: [stale] })).toEqual([`pager opened ${STALE}`])
  })

  it('and delays can be configured per severity', () => {
    const { look } = simulateNotifier(configOf(`${CHANNELS}  severities: { P2: { after: 1m, channels: [pager] } }`))
    look(0, { sources: [stale] })
    expect(look(1, { sources: [stale] })).toEqual([`pager opened ${STALE}`])
  })

  it('that a severity refers to must exist', () => {
    expect(() => configOf(`${CHANNELS}  severities: { P2: { channels: [chatt] } }`)).toThrow(
      /severities\.P2\.channels\[0\]: there is no channel "chatt"/,
    )
  })
})
