/** Tests how the heartbeat of a WAL receiver is judged. */
import { expect, it } from 'vitest'
import type { WalStreamState } from '../../../src/contract/wal-stream.ts'
import { assessStream } from '../../../src/temporal/wal-streams.ts'

const NOW = Date.parse('2026-01-15T12:00:00Z')
const ago = (seconds: number) => new Date(NOW - seconds * 1000).toISOString()
const completeAgo = (seconds: number) => ({
  position: { systemId: '7', timeline: 1, lsn: '0/1', firstWal: '', completeAt: ago(seconds) },
})

it.each<[string, WalStreamState, string]>([
  ['a short backlog', { activeAt: ago(5), ...completeAgo(100) }, 'healthy'],
  ['a long backlog', { activeAt: ago(5), ...completeAgo(400) }, 'behind'],
  ['a slow upload', { activeAt: ago(60), slowAt: ago(1), ...completeAgo(60) }, 'behind'],
  ['the time between two slow uploads', { activeAt: ago(5), slowAt: ago(5), ...completeAgo(70) }, 'behind'],
  ['a slow upload that has caught up', { activeAt: ago(1), slowAt: ago(5), ...completeAgo(1) }, 'healthy'],
  ['an overdue upload', { activeAt: ago(400), slowAt: ago(60), ...completeAgo(400) }, 'stopped'],
  ['uploads that fail', { activeAt: ago(60), slowAt: ago(1), failure: 'denied', ...completeAgo(60) }, 'stopped'],
])('judges %s', (_, state, expected) => {
  const { isStopped, failure, serverProblems = [] } = assessStream(state, ago(1000), NOW)
  expect([isStopped, failure !== undefined, serverProblems.map(({ kind }) => kind)]).toEqual([
    expected === 'stopped',
    expected === 'stopped',
    expected === 'behind' ? ['lag'] : [],
  ])
})
