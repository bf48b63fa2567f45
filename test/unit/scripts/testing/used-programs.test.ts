import { join } from 'node:path'
import { expect, it } from 'vitest'
import { listUsedPrograms } from '../../../../scripts/testing/used-programs.ts'

const listPrograms = (name: string) => [
  ...listUsedPrograms(join(import.meta.dirname, '../../../..'), [`test/${name}.test.ts`]),
]

it('needs no program for a unit test', () => {
  expect(listPrograms('unit/core/format')).toEqual([])
})

it.each([
  ['integration/repository/wal/push', 'age', 'temporal'],
  ['workflows/schedules', 'temporal', 'redis-server'],
  ['drivers/nats/nats.slow', 'nats-server', 'initdb'],
  ['drivers/postgres-logical/postgres-logical-tables.slow', 'initdb', 'postgres-17'],
  ['drivers/postgres-logical/postgres-logical-versions.slow', 'postgres-15-security', 'chromium'],
  ['deploy/image.slow', 'runc', 'chromium'],
])('finds that %s needs %s, but not %s', (name, used, unused) => {
  expect(listPrograms(name)).toContain(used)
  expect(listPrograms(name)).not.toContain(unused)
})
