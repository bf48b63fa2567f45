import { describe, expect, it } from 'vitest'
import { selectIncrementalBase, findNewestPoint, selectDefaultPoint } from '../../../src/core/select-point.ts'
import type { PointSummary } from '../../../src/core/records.ts'

const point = (day: number, kind: PointSummary['kind']) =>
  ({ id: `${day} ${kind}`, kind, parents: [] as string[], createdAt: `2026-01-0${day}T00:00:00Z` }) as unknown as PointSummary

it('where no point is named the newest is meant, and not the copy of what a restore replaced, unless there is nothing else', () => {
  expect(findNewestPoint([point(1, 'manual'), point(3, 'pre_restore'), point(2, 'scheduled')])?.id).toBe('2 scheduled')
  expect(findNewestPoint([point(1, 'pre_restore'), point(2, 'pre_restore')])?.id).toBe('2 pre_restore')
  expect(findNewestPoint([])).toBeUndefined()
})

describe('what a restore takes where no point is named', () => {
  const proved = (day: number, ok: boolean, more: Partial<PointSummary> = {}): PointSummary => ({
    ...point(day, 'manual'),
    proof: { depth: 'full', at: `2026-01-0${day}T01:00:00Z`, ok },
    good: ok,
    ...more,
  })
  const saying = (...words: string[]) => words.map((word) => expect.stringMatching(word))

  it('is none whose proof failed while there is another, and it says what it passed over', () => {
    const over = saying('^3 manual is newer, but was not used: .*FAILED')
    expect(selectDefaultPoint([proved(1, true), point(2, 'scheduled'), proved(3, false)])).toEqual({ id: '2 scheduled', warnings: over })
    expect(selectDefaultPoint([proved(1, false), proved(2, true)])).toEqual({ id: '2 manual', warnings: [] })
  })

  it('is the newest where all failed, and it says so', () => {
    expect(selectDefaultPoint([proved(1, false), proved(2, false)])).toEqual({ id: '2 manual', warnings: saying('^2 manual: .*FAILED') })
    expect(selectDefaultPoint([])).toBeUndefined()
  })

  it('is none that rests on one whose proof failed, unless a restore of it was proved', () => {
    const incremental = (day: number, more: Partial<PointSummary> = {}) => ({
      ...point(day, 'incremental'),
      parents: ['2 manual'],
      ...more,
    })
    const chain = [proved(1, true), proved(2, false)]
    expect(selectDefaultPoint([...chain, incremental(3)])).toMatchObject({
      id: '1 manual',
      warnings: saying('needs 2 manual', '^2 manual'),
    })
    expect(selectDefaultPoint([...chain, incremental(3, proved(3, true))])?.warnings).toEqual([])
  })

  it('is no copy of what a restore replaced, unless there is nothing else, and then it says so', () => {
    expect(selectDefaultPoint([proved(1, false), point(2, 'pre_restore')])).toMatchObject({ id: '1 manual' })
    expect(selectDefaultPoint([point(2, 'pre_restore')])).toEqual({ id: '2 pre_restore', warnings: saying('safety backup of a restore') })
  })
})

it('a new point shares objects with the newest, unless a verification has failed since the oldest of them was stored', () => {
  const sharing = { ...point(4, 'scheduled'), parents: ['2 manual'] }
  const failed = (day: number) => ({ ...point(day, 'manual'), proof: { depth: 'full', at: '', ok: false } }) as PointSummary
  expect(selectIncrementalBase([point(1, 'manual'), point(2, 'manual'), sharing])?.id).toBe('4 scheduled')
  expect(selectIncrementalBase([failed(1), point(2, 'manual'), sharing])?.id).toBe('4 scheduled')
  expect(selectIncrementalBase([point(2, 'manual'), failed(3), sharing])).toBeUndefined()
  expect(selectIncrementalBase([point(2, 'manual'), failed(3), sharing, point(5, 'manual')])?.id).toBe('5 manual')
  expect(selectIncrementalBase([])).toBeUndefined()
})

it('a long chain of unverified incremental backups is judged without following every path through it', () => {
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
  const failed = { ...point(1, 'full'), proof: { depth: 'full', at: '', ok: false } } as PointSummary
  expect(selectDefaultPoint([failed, ...chain])).toEqual({ id: '25', warnings: [] })
  expect(looks).toBeLessThan(ids.length ** 2)
})
