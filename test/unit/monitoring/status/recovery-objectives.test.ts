import { describe, expect, it } from 'vitest'
import { formatObjectives } from '../../../../src/cli/format-status.ts'
import type { ObservedWindows } from '../../../../src/contract/recovery-windows.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { healthIncidents } from '../../../../src/monitoring/notify/incidents.ts'
import {
  describeMissedObjective,
  missesRpo,
  missesRto,
  computeObjectiveStatus,
} from '../../../../src/monitoring/status/recovery-objectives.ts'
import { buildSourceFacts } from '../../../../src/monitoring/status/overview.ts'
import { configOf, overviewOf as stateOf } from '../../../support/notifications.ts'

const NOW = Date.parse('2026-01-15T12:00:00Z')
const ago = (minutes: number) => new Date(NOW - minutes * 60_000).toISOString()
const point = (minutes: number, good = true) =>
  ({
    source: 'orders',
    id: `point-${minutes}`,
    createdAt: ago(minutes),
    completedAt: ago(minutes - 1),
    verified: good,
    parents: [] as string[],
  }) as PointSummary

/** Builds a WAL window that was observed five minutes ago. `from` and `to` are in minutes before now. */
const wal = (from: number, to: number, more: Partial<ObservedWindows> = {}): ObservedWindows => ({
  inspectedAt: NOW - 5 * 60_000,
  windows: [
    { timeline: 1, from: { lsn: '0/1', time: ago(from), label: 'a' }, to: { lsn: '0/9', time: ago(to), wal: 'b' } },
  ],
  gaps: [],
  ...more,
})
const gap = { timeline: 1, missing: 1, afterWal: 'a', beforeWal: 'b' }
const lossOf = (windows?: ObservedWindows, verified: PointSummary | undefined = point(600)) =>
  computeObjectiveStatus({ verified, wal: windows, now: NOW }).lossSeconds

describe('potential data loss', () => {
  it('is the time since the newest verified recovery point', () => {
    expect(lossOf()).toBe(600 * 60)
    expect(computeObjectiveStatus({ verified: undefined, now: NOW })).toEqual({})
  })

  it('is the present age of the last WAL that was seen in the archive', () => {
    expect(lossOf(wal(600, 7))).toBe(7 * 60)
  })

  it('ignores WAL that cannot be replayed from a verified recovery point', () => {
    expect(lossOf(wal(300, 7, { gaps: [gap] }))).toBe(600 * 60)
    expect(lossOf(wal(300, 7, { gaps: [gap] }), point(200))).toBe(7 * 60)
    expect(lossOf(wal(300, 7, { gaps: [{ ...gap, expired: true }] }))).toBe(7 * 60)
    expect(lossOf(wal(600, 7, { windows: wal(600, 7).windows.map((one) => ({ ...one, isBackupOnly: true })) }))).toBe(
      600 * 60,
    )
    expect(lossOf(wal(0, 0, { windows: [] }))).toBe(600 * 60)
  })
})

describe('a recovery objective', () => {
  const standing = (rpo: string, rto: string) =>
    computeObjectiveStatus({ objectives: { rpo, rto }, verified: point(20), restoreSeconds: 1800, now: NOW })

  it('is met up to its limit and missed beyond it', () => {
    expect([missesRpo(standing('20m', '30m')), missesRto(standing('20m', '30m'))]).toEqual([false, false])
    expect([missesRpo(standing('19m', '29m')), missesRto(standing('19m', '29m'))]).toEqual([true, true])
    expect(describeMissedObjective(standing('20m', '30m'))).toBeUndefined()
  })

  it('is shown next to the actual value, and highlighted if missed', () => {
    const lines = (rpo: string, rto: string) => formatObjectives({ source: 'orders', points: 1, ...standing(rpo, rto) })
    expect(lines('1h', '1h')).toEqual([
      'orders: would lose at most 20 min (objective: 1 h), a restore takes 30 min (objective: 1 h)',
    ])
    expect(lines('15m', '1h')[0]).toMatch(/^OBJECTIVE MISSED orders: /)
    expect(formatObjectives({ source: 'orders', points: 1, lossSeconds: 1200 })).toEqual([])
  })

  it('is shown with the loss of the default restore, and with that of the verified backup if it differs', () => {
    const input = { driver: 'x', objectives: { rpo: '1h' }, runs: [], now: NOW }
    expect(formatObjectives(buildSourceFacts('orders', { ...input, points: [point(5, false), point(20)] }))).toEqual([
      'orders: would lose at most 5 min, or 20 min from a verified backup (objective: 1 h)',
    ])
  })

  it.each([
    ['a backup that was not verified yet', { points: [point(5, false), point(20)] }, 'holdfast verify orders point-5'],
    ['no newer backup', { points: [point(20)] }, 'holdfast backup orders --verify full'],
    ['a log that is no longer shipped', { points: [point(90)], wal: wal(90, 60) }, 'holdfast doctor --only sources'],
    ['a slow restore', { points: [point(1)], restoreSeconds: 7200 }, 'holdfast point show orders point-1'],
  ])('that is missed because of %s raises an incident with the next command', (_, windows, command) => {
    const source = buildSourceFacts('orders', {
      driver: 'x',
      objectives: { rpo: '15m', rto: '1h' },
      runs: [],
      now: NOW,
      ...windows,
    })
    const state = stateOf({ sources: [source] })
    expect([state.sources[0]?.health, state.reasons[0]?.command]).toEqual(['missed', command])
    const incidents = healthIncidents(state, configOf('{}'), new Map())
    expect(incidents).toMatchObject([{ kind: 'missed', text: { commands: [command] } }])
  })
})
