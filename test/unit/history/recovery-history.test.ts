/** Tests which moments of a database can be recovered, and by which route. */
import { describe, expect, it } from 'vitest'
import type { ObservedWindows } from '../../../src/contract/recovery-windows.ts'
import type { PointSummary } from '../../../src/core/records/schemas.ts'
import { chooseDefaultRoute, chooseRoute, warnIfOtherCluster } from '../../../src/history/choose-route.ts'
import { estimateWalLoss } from '../../../src/history/data-loss.ts'
import { buildHistory, type HistoryInput } from '../../../src/history/recovery-history.ts'

const at = (hour: number) => new Date(Date.UTC(2026, 0, 1, hour)).toISOString()
const ORDERS = [{ name: 'orders', oid: 16_384 }]

function point(hour: number, fields: Partial<PointSummary> & { systemId?: string } = {}): PointSummary {
  const position = { systemId: fields.systemId ?? 'old', timeline: 1, lsn: '0/1' }
  const times = { createdAt: at(hour), completedAt: at(hour) }
  const common = { source: 'orders', kind: 'scheduled', verified: true, parents: [], tags: [], databases: ORDERS }
  return { ...common, ...times, id: `hour-${hour}`, position, ...fields } as PointSummary
}

const window = (from: number, to: number, systemId = 'old', timeline = 1) => ({
  ...{ systemId, timeline },
  from: { lsn: '0/1', time: at(from), label: '' },
  to: { lsn: '0/2', time: at(to), wal: `wal-${to}` },
})

function build(input: Partial<HistoryInput> & { bases?: PointSummary[] }, wal: Partial<ObservedWindows> = {}) {
  const server = { source: 'server', points: input.bases ?? [point(1)], pointSeconds: 20 }
  const observed = { windows: [window(1, 10)], gaps: [], inspectedAt: 0, ...wal }
  return buildHistory({ source: 'orders', points: [point(3)], pointSeconds: 5, server, wal: observed, ...input })
}
const listWindows = (history: ReturnType<typeof build>) =>
  history.windows.map(({ from, to, endReason }) => [from.time, to.time, endReason])
const streamed = { systemId: 'old', timeline: 1, lsn: '0/2', firstWal: '', completeAt: at(12) }
const gaps = [{ timeline: 1, afterWal: 'wal-10', beforeWal: '', missing: 1 }]

describe('the windows of a database', () => {
  it('begin when a backup first shows the database', () => {
    expect(listWindows(build({}))).toEqual([[at(1), at(10), 'last-commit']])
    const createdLater = build({ bases: [point(1, { databases: [] })] })
    expect(listWindows(createdLater)).toEqual([[at(3), at(10), 'last-commit']])
    expect(chooseRoute(createdLater, at(2))).toBeUndefined()
  })

  it('end when it was last seen, if a server source or a base backup has missed it', () => {
    const dropped = build({ dropped: { lastSeenAt: at(5), at: at(6) } })
    expect(listWindows(dropped)).toEqual([[at(1), at(5), 'drop']])
    expect(chooseRoute(dropped, at(7))).toMatchObject({
      lostSeconds: 7200,
      shortfall: expect.stringContaining('dropped'),
    })
    expect(listWindows(build({ bases: [point(1), point(8, { databases: [] })] }))).toEqual([[at(1), at(3), 'drop']])
  })

  it('lack the time in which it was dropped and created again', () => {
    const recovered = point(9, { kind: 'recovered', dataTime: at(4), position: undefined })
    const points = [point(3), recovered, point(7, { databases: [{ name: 'orders', oid: 20_000 }] })]
    expect(listWindows(build({ points }))).toEqual([
      [at(1), at(4), 'drop'],
      [at(7), at(10), 'last-commit'],
    ])
  })

  it('lack nothing if the dump of its replacement follows the last commit', () => {
    const points = [point(3), point(11, { databases: [{ name: 'orders', oid: 20_000 }] })]
    expect(chooseRoute(build({ points }), at(12))).toMatchObject({ point: { id: 'hour-11' }, shortfall: undefined })
  })

  it('do not take a new, empty cluster for a drop', () => {
    const windows = [window(1, 10), window(11, 12, 'new')]
    const bases = [point(1), point(11, { systemId: 'new', databases: [] })]
    const history = build({ bases, dropped: { lastSeenAt: at(9), at: at(11) } }, { windows })
    expect(listWindows(history)).toEqual([[at(1), at(10), 'last-commit']])
  })

  it('lack the time from proven damage up to the next base backup', () => {
    const walReplay = { ok: false, at: at(9), since: at(1), seconds: 1, damagedAfter: at(4) }
    expect(listWindows(build({ bases: [point(1), point(8, { walReplay })] }))).toEqual([
      [at(1), at(4), 'damage'],
      [at(8), at(10), 'last-commit'],
    ])
  })
})

describe('the possible loss', () => {
  const now = Date.parse(at(12))
  it('is zero for an idle server only if its position is known to be stored', () => {
    expect(estimateWalLoss(build({}), now)).toBe(7200)
    expect(estimateWalLoss(build({}, { streamed }), now)).toBe(0)
    expect(estimateWalLoss(build({}, { streamed, gaps }), now)).toBe(7200)
  })

  it('is unknown without a verified base backup', () =>
    expect(estimateWalLoss(build({ bases: [point(1, { verified: false })] }), now)).toBeUndefined())
})

describe('the route to a moment', () => {
  it('counts WAL as verified only where it was replayed, and takes the time of that replay', () => {
    const walReplay = { ok: true, at: at(9), since: at(1), seconds: 60 }
    const history = build({ bases: [point(1), point(8, { walReplay })] })
    expect(chooseRoute(history, at(5))).toMatchObject({ isVerified: true, lostSeconds: 0, seconds: 65 })
    expect(chooseRoute(history, at(9))).toMatchObject({ isVerified: false, lostSeconds: 0 })
  })

  it('takes a dump from inside a gap, and says why', () =>
    expect(chooseRoute(build({ points: [point(3), point(11)] }, { gaps }), at(12))).toMatchObject({
      point: { id: 'hour-11' },
      shortfall: expect.stringContaining('gap'),
    }))

  it('takes a dump from before the WAL without a complaint', () =>
    expect(chooseRoute(build({ points: [point(-5), point(3)] }), at(0))).toMatchObject({ shortfall: undefined }))

  it('follows the newest timeline, even if an old primary has written for longer', () => {
    const history = build({}, { windows: [window(1, 10), window(1, 9, 'old', 2)] })
    expect(chooseRoute(history, at(12))?.window).toMatchObject({ timeline: 2, endReason: 'last-commit' })
  })
})

describe('a walSource on another cluster', () => {
  const moved = [point(3), point(6, { systemId: 'new' })]
  const countWarnings = (history: ReturnType<typeof build>, hour: number) =>
    warnIfOtherCluster(history, chooseRoute(history, at(hour))?.window, at(hour)).length

  it('gives no route after the first dump of the new cluster, and does not lower the possible loss', () => {
    const history = build({ points: moved }, { streamed })
    const route = chooseRoute(history, at(8))
    expect([route?.window, route?.point?.id]).toEqual([undefined, 'hour-6'])
    expect(route?.shortfall).toContain('another cluster')
    expect(history.mismatch).toEqual({ systemId: 'new', walSystemId: 'old' })
    expect(estimateWalLoss(history, Date.parse(at(12)))).toBeUndefined()
    expect(chooseDefaultRoute({ ...history, takeoverAt: at(7) }, { state: 'unreachable' }).kind).toBe('fallback')
  })

  it('causes a warning for the moments after the last dump of its cluster', () => {
    const live = build({ mismatch: { systemId: 'new', walSystemId: 'old', isLive: true } })
    for (const history of [build({ points: moved }), live])
      expect([2, 4].map((hour) => countWarnings(history, hour))).toEqual([0, 1])
  })

  it('gives a route again once the database is back', () => {
    const history = build({ points: [...moved, point(8)] })
    expect([7, 9].map((hour) => chooseRoute(history, at(hour))?.window?.systemId)).toEqual([undefined, 'old'])
    expect(history.mismatch).toBeUndefined()
  })

  it('is not assumed while both move to a new cluster', () => {
    const dumpFirst = build({ points: [point(3), point(12, { systemId: 'new' })] }, { clusterWithoutBackup: 'new' })
    const baseFirst = build({ bases: [point(1), point(11, { systemId: 'new' })] })
    for (const history of [dumpFirst, baseFirst])
      expect([history.mismatch, countWarnings(history, 9)]).toEqual([undefined, 0])
  })
})

describe('the default route', () => {
  it.each([
    [
      { state: 'exists', systemId: 'old' },
      { kind: 'dump', newerWal: { lastCommit: at(10) } },
    ],
    [{ state: 'unknown' }, { kind: 'dump' }],
    [
      { state: 'missing', systemId: 'old' },
      { kind: 'wal', cause: 'dropped' },
    ],
    [
      { state: 'missing', systemId: 'new' },
      { kind: 'wal', cause: 'server-lost' },
    ],
    [{ state: 'unreachable' }, { kind: 'wal', cause: 'server-lost' }],
    [{ state: 'exists', systemId: 'new' }, { kind: 'ambiguous' }],
  ] as const)('of %o is %o', (live, route) => expect(chooseDefaultRoute(build({}), live)).toMatchObject(route))

  it('is a dump after the takeover that follows recover, even before the first dump of the new cluster', () =>
    expect(chooseDefaultRoute(build({ takeoverAt: at(11) }), { state: 'exists', systemId: 'new' }).kind).toBe('dump'))

  it('is a dump, with the reason, if the WAL of a lost server cannot be read', () =>
    expect(chooseDefaultRoute(build({ wal: undefined, problem: 'no answer' }), { state: 'unreachable' })).toEqual({
      kind: 'fallback',
      warning: 'The WAL of server is not used: no answer',
    }))

  it.each([
    [{}, 'ambiguous'],
    [{ kind: 'post_restore' }, 'dump'],
    [{ shrinkAcceptedUpTo: at(11) }, 'dump'],
    [{ takeover: 1 }, 'dump'],
  ] as const)('after a dump of a new cluster with %o is %s', (fields, kind) => {
    const history = build({ points: [point(3), point(11, { systemId: 'new', ...fields })] })
    expect(chooseDefaultRoute(history, { state: 'exists', systemId: 'new' }).kind).toBe(kind)
  })
})

describe('a database whose dumps are all from discarded writes', () => {
  const points = [point(3, { fork: { state: 'abandoned' } as PointSummary['fork'] })]

  it('belongs to the old timeline', () =>
    expect(build({ points, bases: [point(1, { databases: [] })] }).discardedTimeline).toBe(1))

  it('belongs to the new timeline too if a base backup from before the failover has it', () =>
    expect(build({ points }).discardedTimeline).toBeUndefined())
})
