/**
 * Simulates a month with the configuration of `init --frequent`, through the real delta, retention and health rules.
 */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { beforeAll, describe, expect, it } from 'vitest'
import { emptyObservations } from '../../../../scripts/sample-page.ts'
import { formatSourceTable } from '../../../../src/cli/format-status.ts'
import { loadConfig } from '../../../../src/config/load.ts'
import { getConfigEntry } from '../../../../src/config/lookup.ts'
import { resolveRetentionRules } from '../../../../src/config/merge-retention-settings.ts'
import type { SourceConfig } from '../../../../src/config/schema.ts'
import { planDelta, willBeBase } from '../../../../src/core/points/delta-policy.ts'
import { formatPointId } from '../../../../src/core/points/ids.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { planRetention } from '../../../../src/core/retention/retention-policy.ts'
import { describeUnverifiedChoice, selectDefaultPoint } from '../../../../src/core/points/selection-rules.ts'
import { listSourceFigures } from '../../../../src/web/pages/health.ts'
import { assessHealth } from '../../../../src/monitoring/status/health.ts'
import { buildSourceFacts } from '../../../../src/monitoring/status/overview.ts'
import { point } from '../../../support/retention.ts'
import { holdfast } from '../../../support/cli-streams.ts'

const MINUTE = 60_000
const HOUR = 60 * MINUTE
const DAY = 24 * HOUR
const START = Date.parse('2026-03-01T03:30:00Z')
const END = Date.parse('2026-04-01T12:00:00Z')
const iso = (at: number) => new Date(at).toISOString()

let settings: SourceConfig
/** The recovery points at the end of the month, newest first. */
let points: PointSummary[] = []
const fullBackupTimes: number[] = []
/** The recovery points just before each daily verification ends, when the newest verified one is oldest. */
const beforeVerifications: { at: number; points: PointSummary[] }[] = []

function addBackup(earlier: PointSummary[], at: number): PointSummary[] {
  const { chain, number = 0 } = planDelta(earlier, settings.deltas, 'key', at)
  const delta = {
    parents: chain?.map(({ id }) => id),
    deltaNumber: number,
    indexKeyId: willBeBase(number) ? 'key' : undefined,
  }
  const content = chain ? delta : { indexKeyId: 'key', storedBytes: 100 }
  const id = formatPointId(new Date(at), 'scheduled')
  return [point(0, { id, createdAt: iso(at), completedAt: iso(at), isScheduled: true, ...content }), ...earlier]
}

function verifyNewest([newest, ...older]: PointSummary[], at: number, ok = true): PointSummary[] {
  return newest ? [{ ...newest, verified: ok, verification: { depth: 'full', at: iso(at), ok } }, ...older] : []
}

function prune(all: PointSummary[], at: number): PointSummary[] {
  const { keep } = planRetention(all, resolveRetentionRules(settings, 'hot'), new Date(at), { healthy: true })
  const kept = new Set(keep.map(({ id }) => id))
  return all.filter(({ id }) => kept.has(id))
}

function assess(all: PointSummary[], now: number) {
  const { driver, freshness } = settings
  const facts = buildSourceFacts('orders', {
    driver,
    freshness,
    settings,
    points: all,
    runs: [],
    restoreSeconds: 600,
    now,
  })
  return assessHealth({ ...emptyObservations(), at: iso(now), sources: [facts] })
}
const listProblems = (all: PointSummary[], now: number) => assess(all, now).reasons.map(({ code }) => code)

beforeAll(async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-frequent-'))
  const config = join(dir, 'holdfast.yaml')
  try {
    await holdfast('init', '--no-connection', '--frequent', '--config', config)
    settings = getConfigEntry('source', (await loadConfig(config)).sources, 'orders')
  } finally {
    await rm(dir, { recursive: true })
  }
  for (let at = START; at <= END; at += 15 * MINUTE) {
    points = addBackup(points, at)
    if (points[0]?.parents.length === 0) fullBackupTimes.push(at)
    if ((at - START) % DAY === 0) {
      if (at > START) beforeVerifications.push({ at: at + 20 * MINUTE, points })
      points = verifyNewest(points, at)
    }
    // To keep the test fast, retention runs after every backup only in the last hours.
    if (at % DAY === 0 || at > END - 3 * HOUR) points = prune(points, at)
  }
})

describe('after a month of backups every 15 minutes', () => {
  it('a full backup was taken every week, and every delta still has its base', () => {
    expect(fullBackupTimes).toEqual([0, 7, 14, 21, 28].map((days) => START + days * DAY))
    expect(points.map(({ id }) => id)).toEqual(expect.arrayContaining(points.flatMap(({ parents }) => parents)))
  })

  it('the gaps between recovery points grow with their age', () => {
    const findLongestGap = (age: number) => {
      const times = points.map(({ createdAt }) => Date.parse(createdAt))
      return Math.max(...times.map((time, index) => (time > END - age ? time - (times[index + 1] ?? 0) : 0)))
    }
    // The chains of the hourly recovery points fill some of the gaps between them.
    expect([6 * HOUR, DAY, 21 * DAY].map(findLongestGap)).toEqual([15 * MINUTE, 45 * MINUTE, DAY])
    expect(points.at(-1)?.id).toBe('20260308_033000_scheduled')
    expect(points.length).toBeLessThan(160)
  })

  it('the source was healthy even just before each verification ended', () => {
    expect(beforeVerifications.map(({ at, points }) => listProblems(points, at))).toEqual(Array(31).fill([]))
  })

  it('the status shows the newest backup and the newest verified one', () => {
    const { sources } = assess(points, END)
    expect(formatSourceTable(sources, END)[1]).toMatch(
      /recoverable .* 20260401_120000_scheduled +0 s +20260401_033000_scheduled \(8 h\)/,
    )
    expect(sources.flatMap((source) => listSourceFigures(source, END).slice(0, 2))).toEqual([
      ['Newest backup', expect.stringContaining('2026-04-01T12:00')],
      ['Verified up to', expect.stringContaining('2026-04-01T03:30')],
    ])
  })

  it('a restore uses the newest backup, and names the newest verified one', () => {
    expect(selectDefaultPoint(points, END)?.id).toBe('20260401_120000_scheduled')
    expect(describeUnverifiedChoice('20260401_120000_scheduled', points)).toContain('20260401_033000_scheduled')
  })

  it('the source is stale an hour after backups stop', () => {
    expect([59, 61].map((minutes) => listProblems(points, END + minutes * MINUTE))).toEqual([[], ['backupStale']])
  })

  it('the source is stale three hours after a missed verification, and retention keeps the last verified backup', () => {
    const late = Date.parse('2026-04-02T06:30:00Z')
    expect(listProblems(addBackup(points, late), late)).toEqual(['verificationStale'])
    let later = points
    for (let at = END + DAY; at < END + 40 * DAY; at += DAY) later = prune(addBackup(later, at), at)
    expect(later.map(({ id }) => id)).toEqual(
      expect.arrayContaining(['20260401_033000_scheduled', '20260329_033000_scheduled']),
    )
  })

  it('a failed verification counts until another one passes, despite newer backups', () => {
    const at = END + 15 * MINUTE
    const later = addBackup(verifyNewest(points, END, false), at)
    expect(assess(later, at).reasons).toMatchObject([
      { code: 'verificationFailed', remedy: { input: { verify: 'full' } } },
    ])
    expect(listProblems(verifyNewest(later, at), at)).toEqual([])
  })
})
