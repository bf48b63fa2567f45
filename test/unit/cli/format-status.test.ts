import { describe, expect, it } from 'vitest'
import { formatSourceTable, formatRecoveryWindows, formatVerdict } from '../../../src/cli/format-status.ts'
import { buildSourceFacts } from '../../../src/monitoring/status/overview.ts'
import { computeSourceStatus } from '../../../src/monitoring/status/recovery-objectives.ts'
import type { PointSummary } from '../../../src/core/records/schemas.ts'
import { minutesLater, overviewOf, runOf, well } from '../../support/notifications.ts'

const NOW = Date.parse('2026-01-15T12:00:00Z')
const point = (hoursAgo: number, good = false, source = 'orders'): PointSummary => {
  const createdAt = new Date(NOW - hoursAgo * 3_600_000).toISOString()
  return { source, id: `point-${hoursAgo}`, createdAt, verified: good } as PointSummary
}

describe('the status of a source', () => {
  it('has the newest recovery point, the newest verified one and the freshness', () => {
    const status = computeSourceStatus('orders', [point(30, true), point(2), point(1, true, 'others')], '25h', NOW)
    expect(status).toEqual({
      source: 'orders',
      points: 2,
      newest: 'point-2',
      ageHours: 2,
      newestVerified: 'point-30',
      fresh: true,
    })
  })

  it('is stale if the freshness limit is exceeded or there is no recovery point', () => {
    expect(computeSourceStatus('orders', [point(26)], '25h', NOW).fresh).toBe(false)
    expect(computeSourceStatus('orders', [], '25h', NOW).fresh).toBe(false)
    expect(computeSourceStatus('orders', [], undefined, NOW)).toEqual({ source: 'orders', points: 0 })
  })

  it('lists a failed verification until a newer one passes, even if an older recovery point is verified', () => {
    const verified = (hoursAgo: number, ok: boolean): PointSummary => {
      const at = new Date(NOW - (hoursAgo - 1) * 3_600_000).toISOString()
      return { ...point(hoursAgo, ok), verification: { depth: 'full', at, ok } }
    }
    const status = computeSourceStatus('orders', [verified(30, true), verified(4, false)], '25h', NOW)
    expect(status).toMatchObject({ newestVerified: 'point-30', fresh: true, failed: ['point-4'] })
    expect(
      computeSourceStatus('orders', [verified(30, true), verified(4, false), verified(2, true)], '25h', NOW).failed,
    ).toBeUndefined()
  })

  it('shows UNVERIFIED, NONE and STALE in the table', () => {
    const { sources } = overviewOf({
      sources: [{ ...well, verified: undefined, ...computeSourceStatus('orders', [point(26)], '25h', NOW) }],
    })
    expect(formatSourceTable(sources)[1]).toMatch(/^orders\s+UNVERIFIED\s+1\s+point-26\s+1 day 2 h\s+NONE\s+STALE$/)
  })
})

describe('the recoverable window', () => {
  const stretch = {
    timeline: 2,
    from: { lsn: '0/2000', time: '2026-01-14T02:00:00Z', label: '20260114-020000F' },
    to: { lsn: '0/9000', time: '2026-01-15T11:59:00Z', wal: '0' },
  }

  it('is shown with its start, end and gaps', () => {
    const gaps = [
      { timeline: 2, missing: 3, afterWal: '000000020000000000000004', beforeWal: '000000020000000000000008' },
    ]
    expect(formatRecoveryWindows({ source: 'orders', points: 1, window: { windows: [stretch], gaps } })).toEqual([
      'window of orders: 2026-01-14T02:00:01Z (0/2000) to 2026-01-15T11:59:00Z (0/9000), timeline 2, from 20260114-020000F',
      '  GAP on timeline 2: 3 WAL segments between 000000020000000000000004 and 000000020000000000000008 are missing: nothing in between can be recovered',
    ])
  })

  it('shows isolated recovery points separately, and does not show expired WAL as a gap', () => {
    const from = { lsn: '0/1000', time: '2025-01-14T02:00:00Z', label: '20250114-020000F' }
    const old = { timeline: 2, from, to: stretch.to, isBackupOnly: true as const }
    const gaps = [{ timeline: 2, missing: 900, afterWal: 'a', beforeWal: 'b', expired: true as const }]
    expect(formatRecoveryWindows({ source: 'orders', points: 2, window: { windows: [old, stretch], gaps } })).toEqual([
      'only the moment 2025-01-14T02:00:00Z (0/1000) of orders, from 20250114-020000F: the WAL after it has expired',
      expect.stringMatching(/^window of orders: 2026-01-14T02:00:01Z/),
    ])
  })

  it('is NONE if no backup has its WAL, and UNKNOWN if the engine cannot be queried', () => {
    expect(formatRecoveryWindows({ source: 'orders', points: 0, window: { windows: [], gaps: [] } })).toEqual([
      'window of orders: NONE: there is no backup with its WAL',
    ])
    expect(
      formatRecoveryWindows({ source: 'orders', points: 0, windowProblem: 'TOOL_MISSING: no pgbackrest' })[0],
    ).toContain('UNKNOWN: TOOL_MISSING')
    expect(formatRecoveryWindows({ source: 'orders', points: 0 })).toEqual([])
  })
})

it('does not count a safety backup as fresh or verified, because a restore would not choose it', () => {
  const [safety, old] = [{ ...point(1, true), kind: 'pre_restore' } as const, point(30, true)]
  const facts = buildSourceFacts('orders', {
    driver: 'files',
    freshness: '25h',
    points: [safety, old],
    runs: [],
    now: NOW,
  })
  expect(facts).toMatchObject({
    points: 2,
    fresh: false,
    newest: old.id,
    verified: { id: old.id },
    lossSeconds: 30 * 3600,
  })
})

it('the verdict shows one of many waiting runs, and every failure that is not tried again', () => {
  const failure = { code: 'SOURCE_UNREACHABLE', message: 'no answer', next: '', object: null, exitCode: 1 }
  const names = ['a', 'b', 'c', 'd', 'refused']
  const runs = names.map((subject, index) =>
    runOf('backup', {
      workflowId: subject,
      subject,
      ...(index < 4 && { failure, nextAttemptAt: minutesLater(9 - index) }),
    }),
  )
  const sources = names.map((source) => ({ ...well, source, failedBackup: source }))
  expect(formatVerdict(overviewOf({ runs, sources }))).toEqual([
    'FAILING d: the last backup failed: no answer',
    expect.stringContaining('The next attempt is at'),
    '  3 more runs have failed, and will try again: a, b, c',
    '  next: holdfast run show d',
    'FAILING refused: the last backup failed',
    '  next: holdfast run show refused',
    '5 of 5 sources need attention.',
  ])
})

it('the verdict says when the backups that wait for a repository try again', () => {
  const failure = { code: 'STORE_UNREACHABLE', message: 'refused', next: '', object: null, exitCode: 1 }
  const runs = [runOf('backup', { failure, nextAttemptAt: minutesLater(1) })]
  const sources = [{ ...well, isUnknown: true as const }]
  expect(formatVerdict(overviewOf({ runs, sources, unreachable: { hot: 'refused' } })).slice(0, 2)).toEqual([
    'UNKNOWN The repository hot does not answer: refused',
    expect.stringContaining('The next attempt is at'),
  ])
})
