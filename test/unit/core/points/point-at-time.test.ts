import { expect, test } from 'vitest'
import { formatLocalTime } from '../../../../src/core/format.ts'
import { choosePointAt } from '../../../../src/core/points/selection-rules.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { parseTime } from '../../../../src/core/time/parse-time.ts'

const createPoint = (id: string, createdAt: string): PointSummary => ({
  ...{ source: 'shop', id, kind: 'scheduled', driver: 'postgres-logical', createdAt, completedAt: createdAt },
  ...{ sizeBytes: 1, storedBytes: 1, fileCount: 1, tags: [], parents: [], held: false, verified: true },
})
const NEWER = createPoint('20260116_033000_scheduled', '2026-01-16T03:30:00.856Z')
const OLDER = createPoint('20260115_033000_scheduled', '2026-01-15T03:30:00.120Z')
const POINTS = [NEWER, OLDER]

test('the printed time of a backup selects that backup, also when the run asks again with its ID', () => {
  const { time = '' } = parseTime(formatLocalTime(NEWER.createdAt, 'seconds'), Date.parse(NEWER.createdAt))
  expect(choosePointAt(POINTS, time)).toMatchObject({ id: NEWER.id, note: expect.stringContaining(NEWER.createdAt) })
  expect(choosePointAt(POINTS, time, NEWER.id).id).toBe(NEWER.id)
})

test('a time with a fraction is exact, and so is one with the ID of an earlier backup', () => {
  expect(choosePointAt(POINTS, '2026-01-16T03:30:00.000Z').id).toBe(OLDER.id)
  expect(choosePointAt(POINTS, '2026-01-16T03:30:00Z', OLDER.id).id).toBe(OLDER.id)
})
