/**
 * Tests the `pitrWindow` guarantee over random histories of backups, verifications, timeline switches and lost WAL,
 * with pruning every minute.
 */
import fc from 'fast-check'
import { expect, it } from 'vitest'
import { formatPointId } from '../../../../src/core/points/ids.ts'
import { choosePitrBase } from '../../../../src/core/wal/pitr-plan.ts'
import {
  describeVerificationFailure,
  findUnclearedFailures,
} from '../../../../src/core/points/verification-failures.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { planRetention } from '../../../../src/core/retention/retention-policy.ts'
import { type WalArchiveListing, listBranchTimelines, formatLsn, segmentName } from '../../../../src/core/wal/lsns.ts'
import { type ArchivedBackup, listWindowBaseLabels, planWalExpiry } from '../../../../src/core/wal/wal-retention.ts'
import { NONE, point } from '../../../support/retention.ts'

const SEGMENT = 16 * 1024 * 1024
const WINDOW_MINUTES = 12
const BEGIN = Date.UTC(2026, 0, 1)
const at = (minute: number) => new Date(BEGIN + minute * 60_000)
const wal = (timeline: number, number: number) => segmentName({ timeline, number })
const lsn = (number: number) => formatLsn(BigInt(number) * BigInt(SEGMENT) + 0x100n)

interface Taken {
  backup: ArchivedBackup
  summary: PointSummary
}

/** Stand-in for a PostgreSQL cluster that completes one WAL segment per minute, with its archive and backups. */
class Cluster {
  minute = 0
  timeline = 1
  segment = 1
  /** First segment of the current timeline. */
  since = 1
  archive: WalArchiveListing = { segmentBytes: SEGMENT, segments: [], histories: {} }
  taken: Taken[] = []

  write(lost: boolean): void {
    this.minute += 1
    if (!lost)
      this.archive.segments.push({ wal: wal(this.timeline, this.segment), storedAt: at(this.minute).toISOString() })
    this.segment += 1
  }

  take(type: 'full' | 'incremental'): void {
    const full = this.taken.findLast(({ backup }) => backup.type === 'full')
    const needs = type === 'incremental' && full ? [full.backup.label] : []
    const name = wal(this.timeline, this.segment)
    const time = at(this.minute + 0.5)
    const id = formatPointId(time, type)
    this.taken.push({
      backup: {
        label: id,
        type: needs.length > 0 ? type : 'full',
        needs,
        base: true,
        timeline: this.timeline,
        systemId: 's',
        walStart: name,
        walStop: name,
        lsnStop: lsn(this.segment),
        stoppedAt: time.toISOString(),
      },
      summary: point(0, {
        id,
        kind: type,
        createdAt: time.toISOString(),
        completedAt: time.toISOString(),
        label: id,
        parents: needs,
      }),
    })
    this.write(false)
  }

  verify(pick: number, ok: boolean): void {
    const one = this.taken[pick % Math.max(1, this.taken.length)]
    if (one)
      one.summary = {
        ...one.summary,
        verified: ok,
        verification: { depth: 'full', at: at(this.minute).toISOString(), ok },
      }
  }

  /** Simulates a restore in place to `back` minutes ago. */
  recover(back: number): void {
    const { histories } = this.archive
    const fork = Math.max(this.since + 1, this.segment - 1 - back)
    if (fork >= this.segment) return
    const next = Math.max(1, ...Object.keys(histories).map(Number)) + 1
    histories[next] = [...(histories[this.timeline] ?? []), { timeline: this.timeline, lsn: lsn(fork) }]
    Object.assign(this, { timeline: next, segment: fork, since: fork })
  }

  summaries = () => this.taken.map(({ summary }) => summary)
  backups = () =>
    this.taken.map(({ backup, summary }) => ({
      ...backup,
      base: describeVerificationFailure(summary, this.summaries()) === undefined,
    }))

  /**
   * Prunes in the same order as retention: recovery points, WAL before the oldest backup, then WAL before the window. A
   * dry run does not ask the archive which base backups it needs.
   */
  prune(keepLast: number, asksArchive: boolean): number {
    const now = at(this.minute)
    const begins = now.getTime() - WINDOW_MINUTES * 60_000
    const healthy = findUnclearedFailures(this.summaries()).length === 0
    const rules = { ...NONE, keepLast, pitrWindow: `${WINDOW_MINUTES}m` }
    const bases = asksArchive ? listWindowBaseLabels(this.archive, this.backups(), begins) : []
    const gone = planRetention(this.summaries(), rules, now, { healthy }).delete.filter(({ id }) => !bases.includes(id))
    this.taken = this.taken.filter(({ summary }) => !gone.some(({ id }) => id === summary.id))
    const oldest = this.taken[0]?.backup.walStart ?? ''
    if (gone.length > 0) this.keepWal((name) => name >= oldest)
    const plan = healthy ? planWalExpiry(this.archive, this.backups(), begins) : { skipReason: 'unhealthy' }
    // Pruning WAL between backups creates gaps, which a plan without the archive cannot see.
    if (asksArchive && 'segments' in plan) this.keepWal((name) => !plan.segments.includes(name))
    return gone.length
  }

  private keepWal(stays: (name: string) => boolean): void {
    this.archive = { ...this.archive, segments: this.archive.segments.filter((segment) => stays(segment.wal)) }
  }

  /** Lists sample times in the window, per timeline, that are reachable from a backup without a failed verification. */
  reachable(): string[] {
    const bases = this.backups().filter(({ base }) => base)
    const moments = Array.from({ length: WINDOW_MINUTES / 3 }, (_, index) =>
      at(this.minute - index * 3 - 0.2).toISOString(),
    )
    const leads = (time: string, timeline: number) => {
      try {
        return choosePitrBase(bases, { time, timeline }, this.archive) !== undefined
      } catch {
        return false
      }
    }
    return listBranchTimelines(this.archive).flatMap((timeline) =>
      moments.filter((time) => leads(time, timeline)).map((time) => `${time} on timeline ${timeline}`),
    )
  }
}

const EVENTFUL = [
  'write',
  'write',
  'full',
  'full',
  'incremental',
  'passed',
  'passed',
  'failed',
  'recover',
  'lose',
] as const
const QUIET = EVENTFUL.filter((act) => act !== 'recover' && act !== 'lose')

/**
 * The window's base backup fails verification after older WAL was pruned, so an older backup no longer reaches the
 * window.
 */
const BASE_FAILS_AFTER_PRUNING =
  `full write full ${'write '.repeat(7)}full passed:1 passed incremental write failed:5 full passed full write`
    .split(' ')
    .map((step) => ({ act: step.split(':')[0] as (typeof EVENTFUL)[number], pick: Number(step.split(':')[1] ?? 0) }))

it.each([
  ['also with gaps in the WAL and timeline switches', EVENTFUL, true],
  ['without consulting the archive if the WAL has no gaps', QUIET, false],
] as const)('pruning keeps every recoverable time within pitrWindow recoverable, %s', (_, acts, asksArchive) => {
  const history = fc.array(fc.record({ act: fc.constantFrom(...acts), pick: fc.nat(9) }), {
    minLength: 10,
    maxLength: 40,
  })
  let deleted = 0
  fc.assert(
    fc.property(history, fc.integer({ min: 1, max: 3 }), (steps, keepLast) => {
      const cluster = new Cluster()
      for (const { act, pick } of steps) {
        if (act === 'full' || act === 'incremental') cluster.take(act)
        else if (act === 'recover') cluster.recover(pick)
        else cluster.write(act === 'lose')
        if (act === 'passed' || act === 'failed') cluster.verify(pick, act === 'passed')
        const before = cluster.reachable()
        deleted += cluster.prune(keepLast, asksArchive)
        expect(cluster.reachable()).toEqual(expect.arrayContaining(before))
        const labels = cluster.taken.map(({ backup }) => backup.label)
        for (const { backup } of cluster.taken) expect(labels).toEqual(expect.arrayContaining(backup.needs))
      }
    }),
    { numRuns: 70, examples: [[BASE_FAILS_AFTER_PRUNING, 2]] },
  )
  expect(deleted).toBeGreaterThan(50)
})
