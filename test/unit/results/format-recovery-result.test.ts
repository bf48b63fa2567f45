import { expect, it } from 'vitest'
import { formatWorkflowResult } from '../../../src/results/format-result.ts'

it('a recovery report prints runnable commands, and only a warning for a table that did not exist', () => {
  const copyBack = 'holdfast instance copy-back shop pitr-1 --table public.kept'
  const lines = formatWorkflowResult('pointInTimeRecovery', {
    source: 'shop',
    target: { endOfLog: true },
    database: 'shop',
    walSwitched: true,
    instance: 'pitr-1',
    base: '20260115',
    connection: 'host=/tmp',
    seconds: 1,
    stoppedAt: { lsn: '0/1', paused: true },
    tables: [{ name: 'public.kept', rows: 5, copyBack, changes: ['It is gone'] }],
    warnings: [{ id: 'not-restored', message: 'the restored database has no table nope' }],
  })
  expect(lines.slice(1)).toEqual([
    'warning: the restored database has no table nope',
    'connect: psql "host=/tmp"',
    'to remove the restored instance: holdfast instance discard shop pitr-1',
    '',
    'Table        In the backup  Lost  Come back  Stay lost  Edited since',
    'public.kept  5              -     -          -          -',
    'public.kept: It is gone',
    '',
    'the live database was not changed',
    `to copy back: ${copyBack}`,
  ])
})

it.each([
  ['20260115_033000_full', '0/1', /^recovered a new instance to 1\d Jan 2026, [\d:]+ \S+ \(0\/1\), from /],
  ['20260115_033000_recovered', undefined, /^recovered a new instance to 1\d Jan 2026, /],
  ['20260115_033000_manual', undefined, /^restored 20260115_033000_manual to a new instance$/],
])('a recovery from %s names its moment only if WAL was replayed', (base, lsn, heading) => {
  const stoppedAt = { time: '2026-01-15T12:00:00Z', lsn, paused: false }
  const report = { source: 'shop', instance: 'pitr-1', base, stoppedAt, tables: [], warnings: [] }
  expect(formatWorkflowResult('pointInTimeRecovery', report)[0]).toMatch(heading)
})
