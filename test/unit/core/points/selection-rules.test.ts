import { describe, expect, it } from 'vitest'
import {
  describeUnverifiedChoice,
  findNewestPoint,
  requireDefaultPoint,
  selectDefaultPoint,
} from '../../../../src/core/points/selection-rules.ts'
import { selectIncrementalBase } from '../../../../src/repository/catalog/select-backup-base.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'

const point = (day: number, kind: PointSummary['kind']) =>
  ({
    id: `${day} ${kind}`,
    kind,
    parents: [] as string[],
    createdAt: `2026-01-0${day}T00:00:00Z`,
  }) as unknown as PointSummary

it('findNewestPoint skips pre_restore backups unless there are no others', () => {
  expect(findNewestPoint([point(1, 'manual'), point(3, 'pre_restore'), point(2, 'scheduled')])?.id).toBe('2 scheduled')
  expect(findNewestPoint([point(1, 'pre_restore'), point(2, 'pre_restore')])?.id).toBe('2 pre_restore')
  expect(findNewestPoint([])).toBeUndefined()
})

describe('the default recovery point of a restore', () => {
  const verified = (day: number, ok: boolean, more: Partial<PointSummary> = {}): PointSummary => ({
    ...point(day, 'manual'),
    verification: { depth: 'full', at: `2026-01-0${day}T01:00:00Z`, ok },
    verified: ok,
    ...more,
  })
  const saying = (...words: string[]) =>
    words.map((word) => expect.objectContaining({ message: expect.stringMatching(word) }))

  it('is the newest that has not failed verification, with a warning for each skipped one', () => {
    const over = saying('^3 manual is newer, but was not used: .*FAILED')
    expect(selectDefaultPoint([verified(1, true), point(2, 'scheduled'), verified(3, false)])).toEqual({
      id: '2 scheduled',
      warnings: over,
    })
    expect(selectDefaultPoint([verified(1, false), verified(2, true)])).toEqual({ id: '2 manual', warnings: [] })
  })

  it('is the newest, with a warning, if all failed verification', () => {
    expect(selectDefaultPoint([verified(1, false), verified(2, false)])).toEqual({
      id: '2 manual',
      warnings: saying('^2 manual: .*FAILED'),
    })
    expect(selectDefaultPoint([])).toBeUndefined()
  })

  it('does not depend on a failed parent, unless it passed a restore verification itself', () => {
    const incremental = (day: number, more: Partial<PointSummary> = {}) => ({
      ...point(day, 'incremental'),
      parents: ['2 manual'],
      ...more,
    })
    const chain = [verified(1, true), verified(2, false)]
    expect(selectDefaultPoint([...chain, incremental(3)])).toMatchObject({
      id: '1 manual',
      warnings: saying('needs 2 manual', '^2 manual'),
    })
    expect(selectDefaultPoint([...chain, incremental(3, verified(3, true))])?.warnings).toEqual([])
  })

  it('is never a safety backup', () => {
    expect(selectDefaultPoint([verified(1, false), point(2, 'pre_restore')])).toMatchObject({ id: '1 manual' })
    expect(selectDefaultPoint([point(2, 'pre_restore')])).toBeUndefined()
    expect(() => requireDefaultPoint([point(2, 'pre_restore')])).toThrow('has only safety backups')
    expect(() => requireDefaultPoint([point(1, 'manual'), point(2, 'pre_restore')])).not.toThrow()
  })

  it('has a note that names the newest verified recovery point, if it is newer and not verified', () => {
    const points = [
      point(1, 'manual'),
      verified(2, true),
      verified(3, true, { kind: 'pre_restore' }),
      point(4, 'manual'),
    ]
    expect(describeUnverifiedChoice('4 manual', points)).toMatch(/^4 manual was not verified when.* was 2 manual/)
    for (const id of ['1 manual', '2 manual']) expect(describeUnverifiedChoice(id, points)).toBeUndefined()
  })
})

it('the incremental base is the newest recovery point, unless a verification failed since its oldest parent', () => {
  const sharing = { ...point(4, 'scheduled'), parents: ['2 manual'] }
  const failed = (day: number) =>
    ({ ...point(day, 'manual'), verification: { depth: 'full', at: '', ok: false } }) as PointSummary
  expect(selectIncrementalBase([point(1, 'manual'), point(2, 'manual'), sharing])?.id).toBe('4 scheduled')
  expect(selectIncrementalBase([failed(1), point(2, 'manual'), sharing])?.id).toBe('4 scheduled')
  expect(selectIncrementalBase([point(2, 'manual'), failed(3), sharing])).toBeUndefined()
  expect(selectIncrementalBase([point(2, 'manual'), failed(3), sharing, point(5, 'manual')])?.id).toBe('5 manual')
  expect(selectIncrementalBase([])).toBeUndefined()
})

it('a long chain of unverified incremental backups is evaluated without following every path', () => {
  let looks = 0
  const ids = Array.from({ length: 16 }, (_, index) => String(index + 10))
  const chain = ids.map((id, index) => ({
    ...point(1, 'incremental'),
    id,
    get parents() {
      looks += 1
      return ids.slice(0, index)
    },
  }))
  const failed = { ...point(1, 'full'), verification: { depth: 'full', at: '', ok: false } } as PointSummary
  expect(selectDefaultPoint([failed, ...chain])).toEqual({ id: '25', warnings: [] })
  expect(looks).toBeLessThan(ids.length ** 2)
})
