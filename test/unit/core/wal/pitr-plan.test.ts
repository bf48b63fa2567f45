/** Tests point-in-time recovery planning: base backup selection, timelines and unreachable targets. */
import fc from 'fast-check'
import { describe, expect, test } from 'vitest'
import { choosePitrBase, type PitrBase, computePitrWindows } from '../../../../src/core/wal/pitr-plan.ts'
import { type WalArchiveListing, formatLsn, parseLsn, segmentName } from '../../../../src/core/wal/lsns.ts'

const SEGMENT = 16 * 1024 * 1024
const at = (minute: number) => new Date(Date.UTC(2026, 0, 1) + minute * 60_000).toISOString()
const lsn = (segment: number, offset = 0x100) => formatLsn(BigInt(segment) * BigInt(SEGMENT) + BigInt(offset))
const wal = (timeline: number, number: number) => segmentName({ timeline, number })

/** A backup within one WAL segment. The segment number is also the minute in which it ended. */
const base = (label: string, number: number, more: Partial<PitrBase> = {}): PitrBase => ({
  label,
  timeline: 1,
  systemId: 's',
  walStart: wal(more.timeline ?? 1, number),
  walStop: wal(more.timeline ?? 1, number),
  lsnStop: lsn(number),
  stoppedAt: at(number),
  ...more,
})
const archive = (
  held: Record<number, number[]>,
  histories: WalArchiveListing['histories'] = {},
): WalArchiveListing => ({
  segmentBytes: SEGMENT,
  histories,
  segments: Object.entries(held).flatMap(([timeline, numbers]) =>
    numbers.map((number) => ({ wal: wal(Number(timeline), number), storedAt: at(number + 1) })),
  ),
})
const upTo = (from: number, to: number) => Array.from({ length: to - from + 1 }, (_, index) => from + index)
const refused = (code: string, message?: RegExp) =>
  expect.objectContaining({ code, ...(message ? { message: expect.stringMatching(message) } : {}) })

describe('choosing a base backup', () => {
  const whole = archive({ 1: upTo(2, 20) })
  const bases = [base('a', 3), base('b', 8), base('c', 15)]

  test('selects the newest backup that ended before the target', () => {
    expect(choosePitrBase(bases, { time: at(10) }, whole)).toMatchObject({ label: 'b', timeline: 1 })
    expect(choosePitrBase(bases, { lsn: lsn(8) }, whole).label).toBe('b')
    expect(choosePitrBase(bases, { lsn: lsn(8, 0x80) }, whole).label).toBe('a')
    expect(choosePitrBase(bases, { endOfLog: true }, whole).label).toBe('c')
  })

  test('skips a backup that ended in the same second as the target', () => {
    expect(choosePitrBase(bases, { time: at(8) }, whole).label).toBe('a')
    expect(choosePitrBase(bases, { time: new Date(Date.parse(at(8)) + 1000).toISOString() }, whole).label).toBe('b')
  })

  test('uses nextXid for a transaction target, and a recorded restore point for a named target', () => {
    const known = [
      base('a', 3, { nextXid: '700' }),
      base('b', 8, { nextXid: '900', restorePoint: { name: 'n', lsn: lsn(9) } }),
      base('c', 15, { nextXid: '950' }),
    ]
    expect(choosePitrBase(known, { xid: '900' }, whole).label).toBe('b')
    expect(choosePitrBase(known, { xid: '899' }, whole).label).toBe('a')
    expect(choosePitrBase(known, { name: 'n' }, whole).label).toBe('b')
    expect(choosePitrBase(known, { name: 'of others' }, whole).label).toBe('a')
  })

  test('for any backups and gaps, selects a backup before the target with complete WAL up to it', () => {
    fc.assert(
      fc.property(
        fc.uniqueArray(fc.integer({ min: 1, max: 40 }), { minLength: 1 }),
        fc.uniqueArray(fc.integer({ min: 1, max: 40 }), { minLength: 1 }),
        fc.integer({ min: 1, max: 41 }),
        (held, taken, goal) => {
          const present = new Set(held)
          const all = taken.map((number) => base(String(number), number))
          const good = taken.filter(
            (number) => number < goal && upTo(number, goal - 1).every((each) => present.has(each)),
          )
          const choose = () => choosePitrBase(all, { lsn: lsn(goal, 0) }, archive({ 1: held }))
          if (good.length === 0) expect(choose).toThrow(refused('TARGET_OUT_OF_RANGE'))
          else expect(choose().label).toBe(String(Math.max(...good)))
        },
      ),
    )
  })
})

describe('unreachable targets', () => {
  test('a target outside the window is refused with the first and last recoverable time', () => {
    const whole = archive({ 1: upTo(2, 20) })
    for (const target of [
      { time: at(1) },
      { time: '2026-01-01T00:03:00.500Z' },
      { time: at(22) },
      { lsn: lsn(2) },
      { lsn: lsn(30) },
    ]) {
      expect(() => choosePitrBase([base('a', 3)], target, whole)).toThrow(
        refused(
          'TARGET_OUT_OF_RANGE',
          /first recoverable moment is 2026-01-01T00:03:01.000Z .*the last 2026-01-01T00:21:00.000Z/,
        ),
      )
    }
  })

  test('a WAL gap makes later targets unreachable until the next base backup', () => {
    const holed = archive({ 1: [...upTo(2, 9), ...upTo(12, 20)] })
    expect(() => choosePitrBase([base('a', 3)], { endOfLog: true }, holed)).toThrow(
      refused(
        'TARGET_OUT_OF_RANGE',
        /2 WAL segments between 000000010000000000000009 and 00000001000000000000000C are missing/,
      ),
    )
    expect(() => choosePitrBase([base('a', 3)], { lsn: lsn(13) }, holed)).toThrow(refused('TARGET_OUT_OF_RANGE'))
    expect(choosePitrBase([base('a', 3)], { lsn: lsn(9) }, holed).label).toBe('a')
    expect(choosePitrBase([base('a', 3), base('b', 14)], { endOfLog: true }, holed).label).toBe('b')
    expect(() => choosePitrBase([base('a', 3), base('b', 14)], { lsn: lsn(13) }, holed)).toThrow(
      refused('TARGET_OUT_OF_RANGE'),
    )
  })

  test('expired WAL is distinguished from lost WAL and is not part of a window', () => {
    const bases = [base('old', 3), base('b', 14)]
    const expired = archive({ 1: [3, ...upTo(14, 20)] })
    expect(computePitrWindows(expired, bases)).toMatchObject({
      windows: [{ from: { label: 'old' }, isBackupOnly: true }, { from: { label: 'b' } }],
      gaps: [{ missing: 10, expired: true }],
    })
    expect(computePitrWindows(expired, bases).windows[1]).toMatchObject({ isBackupOnly: undefined })
    expect(() => choosePitrBase(bases, { time: at(9) }, expired)).toThrow(
      refused(
        'TARGET_OUT_OF_RANGE',
        /first recoverable moment is 2026-01-01T00:14:01.000Z .* only individual recovery points can be restored$/,
      ),
    )
    for (const lost of [archive({ 1: [3, 4, ...upTo(14, 20)] }), archive({ 1: [3, ...upTo(13, 20)] })]) {
      expect(computePitrWindows(lost, bases).gaps[0]).toMatchObject({ expired: undefined })
      expect(computePitrWindows(lost, bases).windows[0]).toMatchObject({ isBackupOnly: undefined })
    }
  })

  test('windows and gaps are both shown', () => {
    const holed = archive({ 1: [...upTo(2, 9), ...upTo(12, 20)] })
    expect(computePitrWindows(holed, [base('a', 3), base('b', 14)])).toEqual({
      windows: [
        {
          timeline: 1,
          from: { lsn: lsn(3), time: at(3), label: 'a' },
          to: { lsn: '0/A000000', time: at(10), wal: wal(1, 9) },
        },
        {
          timeline: 1,
          from: { lsn: lsn(14), time: at(14), label: 'b' },
          to: { lsn: '0/15000000', time: at(21), wal: wal(1, 20) },
        },
      ],
      gaps: [{ timeline: 1, afterWal: wal(1, 9), beforeWal: wal(1, 12), missing: 2 }],
    })
  })

  test('a gap before the oldest backup is not reported', () => {
    expect(computePitrWindows(archive({ 1: [1, ...upTo(5, 9)] }), [base('a', 6)]).gaps).toEqual([])
  })

  test('a time without an offset, and an empty, double or malformed target, are refused', () => {
    for (const target of [
      { time: '2026-01-01T00:05:00' },
      { time: '2026-01-01 00:05:00+00' },
      {},
      { lsn: '0/1', endOfLog: true },
      { xid: 'x' },
    ]) {
      expect(() => choosePitrBase([base('a', 3)], target, archive({ 1: upTo(2, 9) }))).toThrow(refused('INPUT_INVALID'))
    }
  })

  test('backups of another database system are not used', () => {
    expect(() =>
      choosePitrBase([base('a', 3)], { endOfLog: true }, archive({ 1: upTo(2, 9) }), { systemId: 'other' }),
    ).toThrow(refused('TARGET_AMBIGUOUS'))
    expect(() => choosePitrBase([], { endOfLog: true }, archive({}))).toThrow(refused('NOT_FOUND'))
  })
})

describe('forked timelines', () => {
  const history = { 2: [{ timeline: 1, lsn: lsn(10, 0x80_0000) }] }
  const forked = archive({ 1: upTo(2, 14), 2: upTo(10, 16) }, history)
  const bases = [base('a', 3), base('old', 12), base('new', 12, { timeline: 2 })]

  test('a target after the fork requires a timeline if the old timeline continued', () => {
    for (const target of [{ endOfLog: true }, { lsn: lsn(13) }, { time: at(13) }]) {
      expect(() => choosePitrBase(bases, target, forked)).toThrow(refused('TARGET_AMBIGUOUS', /timelines 1 and 2/))
    }
    expect(choosePitrBase(bases, { endOfLog: true, timeline: 2 }, forked)).toMatchObject({ label: 'new', timeline: 2 })
    expect(choosePitrBase(bases, { lsn: lsn(13), timeline: 1 }, forked)).toMatchObject({ label: 'old', timeline: 1 })
  })

  test('an abandoned timeline is not chosen just because the newer timeline lacks WAL', () => {
    const gapped = archive({ 1: upTo(2, 14), 2: [16] }, history)
    const refusal = refused('TARGET_AMBIGUOUS', /only on timeline 1, which timeline 2 has replaced/)
    expect(() => choosePitrBase(bases, { time: at(13) }, gapped)).toThrow(refusal)
    expect(choosePitrBase(bases, { time: at(13), timeline: 1 }, gapped)).toMatchObject({ timeline: 1 })
    // A test restore has left timeline 2 behind, and the cluster has continued on timeline 1.
    expect(choosePitrBase(bases, { time: at(13) }, archive({ 1: upTo(2, 14), 2: [10] }, history))).toMatchObject({
      timeline: 1,
    })
  })

  test('a target before the fork needs no timeline', () => {
    expect(choosePitrBase(bases, { lsn: lsn(9) }, forked)).toMatchObject({ label: 'a', timeline: 1 })
    expect(choosePitrBase(bases, { time: at(9) }, forked)).toMatchObject({ label: 'a', timeline: 2 })
  })

  test('the upload times of a replica do not lead to the abandoned timeline', () => {
    const replica = { ...forked, segments: forked.segments.map((segment) => ({ ...segment, storedAt: at(30) })) }
    expect(choosePitrBase(bases, { time: at(15) }, replica)).toMatchObject({ label: 'new', timeline: 2 })
  })

  test('after a clean switchover, recovery follows the new timeline automatically', () => {
    const clean = archive({ 1: upTo(2, 9), 2: upTo(10, 16) }, history)
    expect(choosePitrBase([base('a', 3)], { endOfLog: true }, clean)).toMatchObject({ label: 'a', timeline: 2 })
    expect(computePitrWindows(clean, [base('a', 3)]).windows.map(({ timeline }) => timeline)).toEqual([1, 2])
  })

  test('a backup taken on the old timeline after the fork cannot reach the new timeline', () => {
    expect(() => choosePitrBase([base('old', 12)], { lsn: lsn(15), timeline: 2 }, forked)).toThrow(
      refused('TARGET_OUT_OF_RANGE'),
    )
  })

  test('an unknown timeline is refused', () => {
    expect(() => choosePitrBase(bases, { lsn: lsn(9), timeline: 7 }, forked)).toThrow(refused('TARGET_OUT_OF_RANGE'))
  })

  test('the base backup never ends after the target, on any timeline', () => {
    fc.assert(
      fc.property(fc.integer({ min: 3, max: 17 }), fc.constantFrom(1, 2), (number, timeline) => {
        try {
          const choice = choosePitrBase(bases, { lsn: lsn(number, 0x10), timeline }, forked)
          expect(parseLsn(choice.base.lsnStop) <= parseLsn(lsn(number, 0x10))).toBe(true)
          expect(choice.base.timeline <= timeline).toBe(true)
        } catch (error) {
          expect(error).toMatchObject({ code: 'TARGET_OUT_OF_RANGE' })
        }
      }),
    )
  })
})
