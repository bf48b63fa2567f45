import { expect, it } from 'vitest'
import type { TableState } from '../../../../src/core/points/table-history.ts'
import { chooseIntervals } from '../../../../src/restore/tables/search-backups.ts'

it('searches twelve intervals of a long history, including an old one with many deletions', () => {
  const states = Array.from({ length: 1000 }, (_, index): TableState => {
    const activity = { inserted: 70, updated: 0, deleted: index === 100 ? 62 : 1 }
    return { id: String(index), kind: 'scheduled', createdAt: '', rows: 3000 + index, changes: [], activity }
  })
  const starts = chooseIntervals(states, 'deleted').map(({ from }) => from.id)
  expect([starts.length, starts[0], starts.at(-1)]).toEqual([12, '99', '999'])
  expect(chooseIntervals(states, 'updated')).toHaveLength(6)
})
