import { describe, expect, it } from 'vitest'
import type { Config } from '../../../src/config/schema.ts'
import type { PendingNotifications, NotifyState } from '../../../src/contract/notify.ts'
import { planNotifications } from '../../../src/notify/plan.ts'
import type { Observations } from '../../../src/status/overview.ts'
import { CHANNELS, configOf, minutesLater, overviewOf, runOf, stale, well } from './support.ts'

const config = configOf(CHANNELS)
const waiting = { run: runOf('restore', { outcome: 'waiting' }), text: ['delete the old copy?'], commands: ['holdfast status'] }

interface Story {
  /** Looks at the state so many minutes after noon, and sends what is due; a channel in `down` takes nothing. */
  look(minutes: number, state: Partial<Observations>, how?: { down?: string[]; silent?: [string, string][] }): string[]
  watch(): NotifyState | undefined
}

/** Plays the part of the workflow: what was sent is remembered. */
function storyOf(told: Config = config): Story {
  let watch: NotifyState | undefined
  return {
    watch: () => watch,
    look(minutes, state, { down = [], silent = [] } = {}) {
      const overview = overviewOf({ at: minutesLater(minutes), silent: Object.fromEntries(silent), ...state })
      const due: PendingNotifications = planNotifications({ overview, reasons: new Map() }, told, watch)
      const unsent = []
      for (const { channel, key, state: now, title } of due.messages) {
        const thread = due.watch.threads.find((one) => one.key === key)
        if (!thread) throw new Error('a message without its thread')
        if (down.includes(channel)) {
          thread.told[channel] ??= ''
          unsent.push({ to: channel, about: title, why: 'it does not answer' })
        } else thread.told[channel] = now
      }
      watch = { ...due.watch, unsent }
      return due.messages
        .filter(({ channel }) => !down.includes(channel))
        .map(({ channel, event, title }) => `${channel} ${event} ${title}`)
    },
  }
}

const STALE = 'orders: the newest recovery point is 1 day 2 h old'

describe('an incident', () => {
  it('is told at once, after 15 minutes or after an hour, as urgent as it is, and each message only once', () => {
    const { look } = storyOf()
    const never = { ...well, points: 0, verified: undefined }
    expect(look(0, { waiting: [waiting] })).toEqual([
      'mail opened Restore of orders waits for a person',
      'chat opened Restore of orders waits for a person',
      'pager opened Restore of orders waits for a person',
    ])
    expect(look(1, { waiting: [waiting] })).toEqual([])

    const second = storyOf()
    expect([0, 14].flatMap((at) => second.look(at, { sources: [stale] }))).toEqual([])
    expect(second.look(15, { sources: [stale] })).toEqual([`mail opened ${STALE}`, `chat opened ${STALE}`])

    const third = storyOf()
    expect([0, 59].flatMap((at) => third.look(at, { sources: [never] }))).toEqual([])
    expect(third.look(60, { sources: [never] })).toEqual(['mail opened orders: it was never backed up'])
  })

  it('that is over in time is never told', () => {
    const { look, watch } = storyOf()
    expect([0, 10].flatMap((at) => look(at, { sources: [stale] }))).toEqual([])
    // Its time would have come by now.
    expect([16, 30, 60].flatMap((at) => look(at, {}))).toEqual([])
    expect(watch()?.threads).toEqual([])
  })

  it('that comes again begins a new thread, whose delay begins anew', () => {
    const { look, watch } = storyOf()
    look(0, { sources: [stale] })
    look(15, { sources: [stale] })
    const [first] = watch()?.threads ?? []
    expect(look(16, {})).toEqual([`mail ended ${STALE}`, `chat ended ${STALE}`])
    expect([17, 31].flatMap((at) => look(at, { sources: [stale] }))).toEqual([])
    expect(look(32, { sources: [stale] })).toEqual([`mail opened ${STALE}`, `chat opened ${STALE}`])
    expect(watch()?.threads[0]?.key).not.toBe(first?.key)
  })

  it('is told again where it changes, under the title that it began with, but not where only its age does', () => {
    const { look } = storyOf()
    look(0, { sources: [stale] })
    look(15, { sources: [stale] })
    const older = { ...stale, ageHours: 27 }
    expect(look(60, { sources: [older] })).toEqual([])
    const failing = { ...stale, failedBackup: 'x' }
    expect(look(61, { sources: [failing], runs: [runOf('backup')] })).toEqual([`mail changed ${STALE}`, `chat changed ${STALE}`])
  })

  it('that becomes more urgent is told sooner: the delay of that severity counts from then', () => {
    const { look } = storyOf()
    const unverified = { ...well, verified: undefined }
    look(0, { sources: [unverified] })
    expect([30, 44].flatMap((at) => look(at, { sources: [stale] }))).toEqual([])
    expect(look(45, { sources: [stale] })).toHaveLength(2)
  })

  it('that becomes less urgent goes on for all who were told of it', () => {
    const { look } = storyOf(configOf(`${CHANNELS}  incidents: { failing: P1 }`))
    expect(look(0, { sources: [{ ...stale, failedBackup: 'x' }] })).toContain('pager opened orders: the last backup failed')
    expect(look(1, { sources: [stale] })).toContain('pager changed orders: the last backup failed')
    expect(look(2, {})).toContain('pager ended orders: the last backup failed')
  })

  it('that is a run that somebody started by hand is told once, and not that it is over', () => {
    const { look } = storyOf()
    const runs = [runOf('restore')]
    expect([0, 60, 61].flatMap((at) => look(at, { runs }))).toEqual(['mail opened Restore of orders failed'])
    expect(look(62, {})).toEqual([])
  })
})

describe('a channel that takes nothing', () => {
  it('is told later, keeps no other from being told, and the others hear of it', () => {
    const { look } = storyOf()
    expect(look(0, { waiting: [waiting] }, { down: ['mail'] })).toHaveLength(2)
    expect(look(1, { waiting: [waiting] }, { down: ['mail'] })).toEqual([])
    expect(look(16, { waiting: [waiting] }, { down: ['mail'] })).toEqual(['chat opened Messages do not reach mail'])
    expect(look(17, { waiting: [waiting] })).toEqual([
      'mail opened Restore of orders waits for a person',
      'mail opened Messages do not reach mail',
    ])
    expect(look(18, { waiting: [waiting] })).toEqual(['mail ended Messages do not reach mail', 'chat ended Messages do not reach mail'])
  })

  it('hears of an incident that was due there and is over by now, once', () => {
    const { look } = storyOf()
    look(0, { waiting: [waiting] }, { down: ['mail'] })
    expect(look(1, {}, { down: ['mail'] })).toHaveLength(2)
    expect(look(2, {})).toContain('mail ended Restore of orders waits for a person')
    expect(look(3, {}).filter((one) => one.includes('Restore'))).toEqual([])
  })
})

describe('a repository that does not answer', () => {
  it('is told, and neither begins nor ends an incident of the sources of which nothing is known then', () => {
    const { look, watch } = storyOf()
    look(0, { sources: [stale] })
    const silent: [string, string][] = [['hot', 'the disk is gone']]
    const empty = { ...well, points: 0, isUnknown: true } as const
    look(1, { sources: [empty] }, { silent })
    expect(watch()?.threads.map(({ id, endedAt }) => [id, endedAt])).toEqual([
      ['source/orders', undefined],
      ['repository/hot', undefined],
    ])
    expect(look(16, { sources: [empty] }, { silent })).toContain('chat opened The repository hot does not answer')
    expect(look(17, { sources: [stale] })).toEqual([
      'mail ended The repository hot does not answer',
      'chat ended The repository hot does not answer',
    ])
    expect(watch()?.threads.find(({ id }) => id === 'source/orders')?.endedAt).toBeUndefined()
  })
})

it('records that cannot be trusted are not said to be well again because nobody can read them', () => {
  const { look, watch } = storyOf()
  look(0, { problems: [{ key: 'orders/x', message: 'bad signature' }] })
  look(1, {}, { silent: [['hot', 'the disk is gone']] })
  expect(watch()?.threads.find(({ id }) => id === 'records')?.endedAt).toBeUndefined()
  look(2, {})
  expect(watch()?.threads.some(({ id, endedAt }) => id === 'records' && endedAt === undefined)).toBe(false)
})

describe('channels', () => {
  it('of the usual kinds are taken for each severity; where there is none of these, every channel', () => {
    const { look } = storyOf(configOf('{ channels: { pager: { type: pagerduty, routingKey: k } } }'))
    look(0, { sources: [stale] })
    expect(look(15, { sources: [stale] })).toEqual([`pager opened ${STALE}`])
  })

  it('and delays are those that the configuration names', () => {
    const { look } = storyOf(configOf(`${CHANNELS}  severities: { P2: { after: 1m, channels: [pager] } }`))
    look(0, { sources: [stale] })
    expect(look(1, { sources: [stale] })).toEqual([`pager opened ${STALE}`])
  })

  it('that a severity names have to be there', () => {
    expect(() => configOf(`${CHANNELS}  severities: { P2: { channels: [chatt] } }`)).toThrow(
      /severities\.P2\.channels\[0\]: there is no channel "chatt"/,
    )
  })
})
