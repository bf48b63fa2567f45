/**
 * Tests which recovery points are outside the current history of their source, and how the rules that select recovery
 * points treat them.
 */
import { describe, expect, it } from 'vitest'
import { planDelta } from '../../../../src/core/points/delta-policy.ts'
import { markForks } from '../../../../src/core/points/forked-history.ts'
import type { PointSummary, TimelinePosition } from '../../../../src/core/records/schemas.ts'
import { findReplicaLagStart } from '../../../../src/core/retention/replication-policy.ts'
import { planRetention, type RetentionRules } from '../../../../src/core/retention/retention-policy.ts'
import { choosePoint, requireDefaultPoint, selectDefaultPoint } from '../../../../src/core/points/selection-rules.ts'
import { warningsOf } from '../../../support/warnings.ts'
import { selectIncrementalBase } from '../../../../src/repository/catalog/select-backup-base.ts'
import { computeSourceStatus } from '../../../../src/monitoring/status/recovery-objectives.ts'
import { NONE, NOW, point, verified } from '../../../support/retention.ts'

const lsn = (megabytes: number) => `0/${(megabytes * 2 ** 20 + 256).toString(16).toUpperCase()}`
/** A timeline, and the megabyte at which each ancestor ended. */
const timeline = (number: number, ends?: Record<number, number>) => ({
  systemId: '7',
  timeline: number,
  forks: ends && Object.entries(ends).map(([ancestor, end]) => ({ timeline: Number(ancestor), lsn: lsn(end) })),
})
const [FIRST, WEST, EAST] = [timeline(1, {}), timeline(2, { 1: 20 }), timeline(2, { 1: 25 })]
const backup = (
  daysAgo: number,
  on: Omit<TimelinePosition, 'lsn'>,
  megabytes: number,
  more: Partial<PointSummary> = {},
) => point(daysAgo, { position: { ...on, lsn: lsn(megabytes) }, ...more })
const listStates = (...points: PointSummary[]) => markForks(points).map(({ fork }) => fork?.state ?? 'current')
const sighting = (daysAgo: number, isArchived?: true) => ({
  ...WEST,
  lsn: lsn(20),
  at: point(daysAgo).createdAt,
  isArchived,
})

describe('markForks', () => {
  it('marks the backups after the fork, whether they are older or newer than the backup of the new timeline', () => {
    const points = [
      backup(5, FIRST, 10),
      backup(4, FIRST, 20),
      backup(3, FIRST, 21),
      backup(2, WEST, 30),
      backup(1, FIRST, 22),
    ]
    expect(listStates(...points)).toEqual(['current', 'current', 'abandoned', 'current', 'abandoned'])
  })

  it('does not count the header of an empty WAL page as a write after the fork', () => {
    const promoted = { ...WEST, forks: [{ timeline: 1, lsn: '0/3000000' }] }
    expect(listStates(point(2, { position: { ...FIRST, lsn: '0/3000028' } }), backup(1, promoted, 60))).toEqual([
      'current',
      'current',
    ])
  })

  it('marks nothing after a switchover and a failback', () => {
    const points = [backup(3, FIRST, 10), backup(2, WEST, 30), backup(1, timeline(3, { 1: 20, 2: 40 }), 50)]
    expect(listStates(...points)).toEqual(['current', 'current', 'current'])
  })

  it('moves the mark if a restore in place is undone', () => {
    const points = [backup(3, FIRST, 22), backup(2, WEST, 30), backup(1, timeline(3, { 1: 25 }), 26)]
    expect(markForks(markForks(points.slice(0, 2)), points).map(({ fork }) => fork?.state)).toEqual([
      undefined,
      'abandoned',
    ])
  })

  it('uses the record of a restore in place before the new timeline has a backup', () => {
    expect(listStates(backup(9, FIRST, 10, { sightings: [sighting(7)] }), backup(1, FIRST, 22))).toEqual([
      'current',
      'abandoned',
    ])
  })

  it('uses a timeline in the archive, but only warns once that timeline has been silent for a day', () => {
    expect(listStates(backup(1, FIRST, 22, { sightings: [sighting(1.5, true)] }))).toEqual(['abandoned'])
    expect(listStates(backup(1, FIRST, 22, { sightings: [sighting(3, true)] }))).toEqual(['undecided'])
  })

  it('warns about two timelines with the same number, until a later timeline continues one of them', () => {
    const points = [backup(4, FIRST, 10), backup(3, WEST, 30), backup(2, EAST, 35)]
    expect(listStates(...points)).toEqual(['current', 'undecided', 'undecided'])
    expect(listStates(...points, backup(1, timeline(3, { 1: 20, 2: 40 }), 50))).toEqual([
      'current',
      'current',
      'abandoned',
      'current',
    ])
  })

  it('does not prefer the higher number of a server that chose its numbers on its own, while the other one is in use', () => {
    expect(listStates(backup(2, timeline(3, { 1: 25, 2: 26 }), 27), backup(1, WEST, 30))[1]).toBe('undecided')
  })

  it('warns if the position goes back on one timeline, except on a standby', () => {
    expect(listStates(backup(2, WEST, 30), backup(1, WEST, 21))).toEqual(['undecided', 'undecided'])
    expect(listStates(backup(2, WEST, 30), backup(1, { ...WEST, isStandby: true }, 21))).toEqual(['current', 'current'])
  })

  it('compares positions and times if the ancestry is unknown', () => {
    const points = [backup(4, FIRST, 10), backup(3, FIRST, 31), backup(2, timeline(2), 30)]
    expect(listStates(...points)).toEqual(['current', 'abandoned', 'current'])
    expect(listStates(backup(2, timeline(2), 30), backup(1, FIRST, 21))).toEqual(['current', 'abandoned'])
  })

  it('does not compare the timelines of different systems or sources, but warns if a replaced system returns', () => {
    const points = [backup(3, WEST, 30), backup(2, { ...FIRST, systemId: '8' }, 40)]
    expect(listStates(...points, backup(1, FIRST, 50, { source: 'other' }))).toEqual(['current', 'current', 'current'])
    expect(listStates(...points, backup(1, WEST, 31))).toEqual(['current', 'current', 'undecided'])
  })
})

describe('a recovery point on an abandoned timeline', () => {
  const more = { ...verified, indexKeyId: 'key' }
  const points = markForks([
    backup(4, FIRST, 10, more),
    backup(3, WEST, 30, more),
    backup(2, FIRST, 21, more),
    backup(1, FIRST, 22, more),
  ])
  const [, west, , east] = points as [PointSummary, PointSummary, PointSummary, PointSummary]
  const listKept = (all: PointSummary[], rules: RetentionRules) =>
    planRetention(all, rules, NOW, { healthy: true }).keep.map(({ id }) => id)

  it('is not the default, and is restored by its ID with a warning', () => {
    expect(selectDefaultPoint(points)).toEqual({
      id: west.id,
      warnings: [{ id: 'point-choice', message: expect.stringContaining(`${east.id} is newer, but was not used`) }],
    })
    expect(choosePoint(points, 'orders', 'latest').id).toBe(west.id)
    expect(choosePoint([west, east], 'orders', 'random').id).toBe(west.id)
    expect(warningsOf(choosePoint(points, 'orders', east.id))).toEqual([
      expect.stringContaining('abandoned timeline 1'),
    ])
  })

  it('is not the default even if no other exists', () => {
    const refusal = expect.objectContaining({ code: 'NOT_FOUND', next: expect.stringContaining(east.id) })
    expect(() => requireDefaultPoint([east])).toThrow(refusal)
    expect(() => choosePoint([east], 'orders', 'latest')).toThrow(refusal)
  })

  it('is not a base', () => {
    expect(selectIncrementalBase(points)).toBe(west)
    expect(planDelta(points, { enabled: true, fullEvery: '7d', maxSize: '50%' }, 'key', NOW.getTime()).chain).toEqual([
      west,
    ])
  })

  it('does not make the source fresh', () => {
    expect(computeSourceStatus('orders', points, '2d', NOW.getTime())).toMatchObject({
      newest: west.id,
      newestVerified: west.id,
      fresh: false,
    })
  })

  it('does not make a replica that has it look behind', () => {
    expect(findReplicaLagStart(points, points, undefined)).toBeUndefined()
  })

  it.each([NONE, { keepLast: 2 }, { daily: 3 }, { pitrWindow: '12h' }])(
    'displaces nothing and expires no sooner with %o',
    (rules) => {
      const unmarked = points.map((marked) => ({ ...marked, fork: undefined }))
      const expected = new Set([...listKept(unmarked, rules), ...listKept(points.slice(0, 2), rules)])
      expect(new Set(listKept(points, rules))).toEqual(expected)
    },
  )

  it('keeps the newest backup of each possible history for 30 days', () => {
    const countKept = (daysAgo: number) =>
      listKept(markForks([backup(daysAgo, WEST, 30), backup(1, EAST, 35)]), NONE).length
    expect([countKept(29), countKept(31)]).toEqual([2, 1])
  })
})
