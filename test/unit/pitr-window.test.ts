/** What `pitrWindow` promises, over whole histories: backups, proofs, recoveries that leave a timeline, lost WAL, and a prune each minute. */
import fc from 'fast-check'
import { expect, it } from 'vitest'
import { formatPointId } from '../../src/core/ids.ts'
import { choosePitrBase } from '../../src/core/pitr-plan.ts'
import { describeVerificationFailure, findUnclearedFailures } from '../../src/core/select-point.ts'
import type { PointSummary } from '../../src/core/records.ts'
import { planRetention } from '../../src/core/retention.ts'
import { type WalArchiveListing, listBranchTimelines, formatLsn, segmentName } from '../../src/core/wal.ts'
import { type ArchivedBackup, listWindowBaseLabels, planWalExpiry } from '../../src/core/wal-retention.ts'
import { NONE, point } from '../support/retention.ts'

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

/** A cluster that ends a segment each minute, and what is there of its past. */
class Cluster {
  minute = 0
  timeline = 1
  segment = 1
  /** Where its timeline begins. */
  since = 1
  archive: WalArchiveListing = { segmentBytes: SEGMENT, segments: [], histories: {} }
  taken: Taken[] = []

  write(lost: boolean): void {
    this.minute += 1
    if (!lost) this.archive.segments.push({ wal: wal(this.timeline, this.segment), storedAt: at(this.minute).toISOString() })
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
      summary: point(0, { id, kind: type, createdAt: time.toISOString(), completedAt: time.toISOString(), label: id, parents: needs }),
    })
    this.write(false)
  }

  prove(pick: number, ok: boolean): void {
    const one = this.taken[pick % Math.max(1, this.taken.length)]
    if (one) one.summary = { ...one.summary, good: ok, proof: { depth: 'full', at: at(this.minute).toISOString(), ok } }
  }

  /** A restore in place to some minutes ago. */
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
    this.taken.map(({ backup, summary }) => ({ ...backup, base: describeVerificationFailure(summary, this.summaries()) === undefined }))

  /**
   * As the retention of a source does it: its points, the WAL from before the oldest backup, the WAL from before the window. A dry
   * run does not ask the archive which points it needs.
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
    const plan = healthy ? planWalExpiry(this.archive, this.backups(), begins) : { left: 'unhealthy' }
    if ('segments' in plan) this.keepWal((name) => !plan.segments.includes(name))
    return gone.length
  }

  private keepWal(stays: (name: string) => boolean): void {
    this.archive = { ...this.archive, segments: this.archive.segments.filter((segment) => stays(segment.wal)) }
  }

  /** The moments of the window that a sound point leads to, on each timeline. */
  reachable(): string[] {
    const bases = this.backups().filter(({ base }) => base)
    const moments = Array.from({ length: WINDOW_MINUTES / 3 }, (_, index) => at(this.minute - index * 3 - 0.2).toISOString())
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

const EVENTFUL = ['write', 'write', 'full', 'full', 'incremental', 'passed', 'passed', 'failed', 'recover', 'lose'] as const
const QUIET = EVENTFUL.filter((act) => act !== 'recover' && act !== 'lose')

it.each([
  ['also with holes in the log and recoveries that leave a timeline', EVENTFUL, true],
  ['by the points alone, where the log is whole', QUIET, false],
] as const)('after every prune each moment of the last pitrWindow that could be recovered to still can be, %s', (_, acts, asksArchive) => {
  const history = fc.array(fc.record({ act: fc.constantFrom(...acts), pick: fc.nat(9) }), { minLength: 10, maxLength: 40 })
  let deleted = 0
  fc.assert(
    fc.property(history, fc.integer({ min: 1, max: 3 }), (steps, keepLast) => {
      const cluster = new Cluster()
      for (const { act, pick } of steps) {
        if (act === 'full' || act === 'incremental') cluster.take(act)
        else if (act === 'recover') cluster.recover(pick)
        else cluster.write(act === 'lose')
        if (act === 'passed' || act === 'failed') cluster.prove(pick, act === 'passed')
        const before = cluster.reachable()
        deleted += cluster.prune(keepLast, asksArchive)
        expect(cluster.reachable()).toEqual(expect.arrayContaining(before))
        const labels = cluster.taken.map(({ backup }) => backup.label)
        for (const { backup } of cluster.taken) expect(labels).toEqual(expect.arrayContaining(backup.needs))
      }
    }),
    { numRuns: 70 },
  )
  expect(deleted).toBeGreaterThan(50)
})
