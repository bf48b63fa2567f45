import { describe, expect, it } from 'vitest'
import { planPings } from '../../../../src/monitoring/notify/pings.ts'
import type { RunListing } from '../../../../src/temporal/runs/describe.ts'
import { createFailure } from '../../../../src/temporal/runs/plain-failure.ts'
import { configOf, minutesLater, overviewOf, runOf, well } from '../../../support/notifications.ts'

const config = configOf(
  '{}',
  '{ orders: { driver: files, root: /etc, repository: hot, ping: "https://hc.example/uuid" } }',
)
const running = (id: string) => runOf('backup', { workflowId: id, endedAt: undefined, outcome: 'running' } as object)
const ended = (id: string, more: Partial<RunListing> = {}) =>
  runOf('backup', { workflowId: id, outcome: 'success', ...more })

describe('monitoring pings', () => {
  it('are sent once when a backup starts and once with its outcome', () => {
    let pinged: Record<string, string> = {}
    const look = (runs: RunListing[], sources = [well]) => {
      const due = planPings(overviewOf({ runs, sources }), config, { pinged, since: minutesLater(-60) })
      pinged = { ...pinged, ...Object.fromEntries(due.map(({ source, state }) => [source, state])) }
      return due.map(({ signal }) => signal)
    }
    expect([look([running('a')]), look([running('a')])]).toEqual([['start'], []])
    expect([look([ended('a')]), look([ended('a')])]).toEqual([['success'], []])
    expect([look([running('b'), ended('a')]), look([running('b'), ended('a')])]).toEqual([['start'], []])
    expect([look([ended('b', { outcome: 'failed' }), ended('a')])]).toEqual([['fail']])
    expect(look([ended('c'), ended('b')], [{ ...well, failed: ['p2'] }])).toEqual(['fail'])
  })

  it('do not report a skipped backup as a success', () => {
    const runs = [ended('a', { outcome: 'skipped' })]
    expect(planPings(overviewOf({ runs }), config, { pinged: {}, since: minutesLater(-60) })).toEqual([])
  })

  it('report an outage once, and then the success of a later attempt of the same run', () => {
    const interrupted = ended('a', { outcome: 'failed', failure: createFailure('SOURCE_UNREACHABLE', 'refused') })
    let pinged: Record<string, string> = {}
    const signals = [[interrupted], [interrupted], [ended('a')]].map((runs) => {
      const [due] = planPings(overviewOf({ runs }), config, { pinged, since: minutesLater(-60) })
      if (due) pinged = { orders: due.state }
      return due?.signal
    })
    expect(signals).toEqual(['fail', undefined, 'success'])
  })

  it('are not sent for backups that were cancelled or ended before monitoring began', () => {
    const before = { pinged: {}, since: minutesLater(0) }
    expect(planPings(overviewOf({ runs: [ended('a')] }), config, before)).toEqual([])
    const cancelled = [ended('a', { outcome: 'cancelled' })]
    expect(planPings(overviewOf({ runs: cancelled }), config, { ...before, since: minutesLater(-60) })).toEqual([])
  })
})
