/** Tests the selection of WAL files to prune: by WAL position, and never a file that a newer timeline may need. */
import fc from 'fast-check'
import { expect, it } from 'vitest'
import { segmentName } from '../../../../src/core/wal/lsns.ts'
import { selectWalFilesBefore } from '../../../../src/repository/wal/prune.ts'

const held = (...names: string[]) =>
  names.map((name) => ({ name, archivedAt: new Date(0), storedBytes: 1, objects: [] }))
const selectNames = (names: string[], oldest: string) =>
  selectWalFilesBefore(held(...names), oldest, 'shop').map(({ name }) => name)
const at = (timeline: number, number: number) => segmentName({ timeline, number })

it('selects the files of older segments, oldest first, and keeps the cutoff segment and history files', () => {
  const names = [
    at(1, 7),
    `${at(1, 5)}.00000028.backup`,
    at(1, 5),
    at(1, 6),
    `${at(1, 4)}.partial`,
    '00000002.history',
    'notes',
  ]
  expect(selectNames(names, at(1, 6))).toEqual([`${at(1, 4)}.partial`, `${at(1, 5)}.00000028.backup`, at(1, 5)])
  expect(selectNames(names, at(1, 4 + 1))).toEqual([`${at(1, 4)}.partial`])
})

it('accepts a backup history file as the cutoff', () => {
  expect(selectNames([at(1, 5), at(1, 6)], `${at(1, 6)}.00000028.backup`)).toEqual([at(1, 5)])
})

it('selects earlier segments of older timelines, but keeps those of a newer timeline', () => {
  const names = [at(1, 254), at(1, 255), at(1, 256), at(1, 257), at(2, 255), at(2, 256), at(3, 255)]
  expect(selectNames(names, at(2, 256))).toEqual([at(1, 254), at(1, 255), at(2, 255)])
})

it('rejects a cutoff that is not in the archive or is not a segment name', () => {
  const names = [at(1, 5), at(1, 6)]
  expect(() => selectNames(names, at(1, 9))).toThrow(expect.objectContaining({ code: 'NOT_FOUND' }))
  for (const name of ['00000001.history', 'notes', '5', at(1, 10).toLowerCase()])
    expect(() => selectNames(names, name)).toThrow(expect.objectContaining({ code: 'INPUT_INVALID' }))
})

it('never leaves a gap in a timeline or selects a segment at or after the cutoff, for any archive', () => {
  const position = fc.record({ timeline: fc.integer({ min: 1, max: 4 }), number: fc.integer({ min: 250, max: 262 }) })
  const archive = fc.uniqueArray(position, { minLength: 1, selector: ({ timeline, number }) => at(timeline, number) })
  fc.assert(
    fc.property(archive, fc.nat(), (all, which) => {
      const oldest = all[which % all.length] as (typeof all)[number]
      const gone = selectNames(
        all.map(({ timeline, number }) => at(timeline, number)),
        at(oldest.timeline, oldest.number),
      )
      const goes = all.map((each) => ({ ...each, gone: gone.includes(at(each.timeline, each.number)) }))
      for (const one of goes.filter((each) => each.gone)) {
        expect(one.number).toBeLessThan(oldest.number)
        expect(one.timeline).toBeLessThanOrEqual(oldest.timeline)
        expect(
          goes.filter(({ timeline, number, gone: also }) => timeline === one.timeline && number < one.number && !also),
        ).toEqual([])
      }
    }),
  )
})
