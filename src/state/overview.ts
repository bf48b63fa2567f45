/** Whether each source can be recovered, to which moment, and what is wrong. Pure. */
import { seconds } from '../core/duration.ts'
import type { PointSummary } from '../core/records.ts'
import { span } from '../core/readable.ts'
import { shellWord } from '../core/shell.ts'
import { acceptShrinkCommand, describeShrink } from '../core/shrink.ts'
import type { RepositoryFill } from '../core/repository-fill.ts'
import type { CertificateSeen } from './certificates.ts'
import type { GroupOverview, Waiting } from './groups.ts'
import { gapsOf, type LogSeen, missedText, missesRpo, standingOf } from './objectives.ts'
import type { ScheduleSeen } from './schedules.ts'
import { type SourceStatus, statusOf } from './source-status.ts'

/** Worst first; `missed` is recoverable, but not within the objectives. */
export const HEALTHS = ['failing', 'never', 'unverified', 'stale', 'missed', 'recoverable'] as const
export type Health = (typeof HEALTHS)[number]

/** What happened on a day, the worst of it counts. */
export type DayState = 'none' | 'backup' | 'verified' | 'failed'

/** What a button starts. */
export type Remedy =
  | { type: 'backup'; input: { source: string; prove?: 'full' } }
  | { type: 'verifyRestore'; input: { source: string; recoveryPoint: string } }

export interface SourceOverview extends SourceStatus {
  driver: string
  health: Health
  /** Its repositories do not answer, so that nothing else here says anything. */
  isUnknown?: true
  /** What is wrong, and a command that mends it or says more; `remedy` is a run that may mend it. */
  problem?: { text: string; command: string; remedy?: Remedy }
  /** The newest recovery point whose restore was verified; `at` is the moment that it leads back to. */
  verified?: { id: string; at: string }
  /** Of the newest recovery point, verified or not. */
  newestAt?: string
  sizeBytes?: number
  /** How long it took to take it. */
  backupSeconds?: number
  /** Holes in its archived log; absent where it has none, or nobody could look. */
  logGaps?: number
  /** Of the newest recovery points, oldest first. */
  sizes: number[]
  /** The last 91 days, today last. */
  days: DayState[]
  /** When the next backup is due. */
  next?: string
}

/** What Temporal knows of a run. */
export interface RunSeen {
  workflowId: string
  type: string
  /** How far it is, or came. */
  phase?: string
  /** Source or failover group. */
  about?: string
  startedAt: string
  endedAt?: string
  outcome: 'running' | 'waiting' | 'success' | 'degraded' | 'failed' | 'cancelled'
}

export interface Overview {
  at: string
  sources: SourceOverview[]
  repositories: RepositoryFill[]
  /** By name, those that do not answer, and why. */
  silent: Record<string, string>
  groups: GroupOverview[]
  /** Runs that wait for a person. */
  waiting: Waiting[]
  /** Newest first. */
  runs: RunSeen[]
  /** Of the last week, as far as Temporal knows them: those that failed, or lack something. */
  failures: RunSeen[]
  schedules: ScheduleSeen[]
  certificates: CertificateSeen[]
  /** Records that cannot be trusted, repositories that do not answer. */
  problems: { key: string; message: string }[]
  /** Why nothing is known of runs and schedules. */
  temporal?: string
}

export const DAYS = 91
const SIZES = 20
const DAY_MS = 86_400_000

export interface Known {
  driver: string
  freshness?: string | undefined
  objectives?: { rpo?: string | undefined; rto?: string | undefined } | undefined
  /** Of this source, newest first. */
  points: readonly PointSummary[]
  runs: readonly RunSeen[]
  restoreSeconds?: number | undefined
  next?: string | undefined
  log?: LogSeen | undefined
  now: number
}

export function overviewOf(source: string, known: Known): SourceOverview {
  const { driver, freshness, points, runs, next, log, now } = known
  const verified = points.find(({ good }) => good)
  const status = { ...statusOf(source, points, freshness, now), ...standingOf({ ...known, verified }) }
  const own = runs.filter(({ about }) => about === source)
  const problem = problemOf(status, {
    ...{ verified, freshness, now, hasLog: log !== undefined },
    lastBackup: own.find(({ type, endedAt }) => type === 'backup' && endedAt),
  })
  return {
    ...status,
    driver,
    health: problem?.health ?? 'recoverable',
    ...(problem && { problem: problem.shown }),
    ...(verified && { verified: { id: verified.id, at: verified.createdAt } }),
    ...(points[0] && { newestAt: points[0].createdAt, sizeBytes: points[0].sizeBytes, backupSeconds: durationOf(points[0]) }),
    ...(log && { logGaps: gapsOf(log) }),
    sizes: points
      .slice(0, SIZES)
      .map(({ sizeBytes }) => sizeBytes)
      .reverse(),
    days: daysOf(points, own, now),
    ...(next !== undefined && { next }),
  }
}

const durationOf = ({ createdAt, completedAt }: PointSummary): number => (Date.parse(completedAt) - Date.parse(createdAt)) / 1000

interface Looked {
  verified: PointSummary | undefined
  freshness: string | undefined
  now: number
  lastBackup: RunSeen | undefined
  hasLog: boolean
}

function problemOf(status: SourceStatus, { verified, freshness, now, lastBackup, hasLog }: Looked) {
  const { source, points, failed = [], newest = 'latest', fresh, ageHours } = status
  const found = (health: Exclude<Health, 'recoverable'>, text: string, command: string, remedy?: Remedy) => ({
    health,
    shown: { text, command, ...(remedy && { remedy }) },
  })
  const backUp = { type: 'backup', input: { source } } as const
  const verify = { type: 'verifyRestore', input: { source, recoveryPoint: newest } } as const
  if (status.shrink) return found('failing', describeShrink(status.shrink), acceptShrinkCommand(source, status.shrink))
  if (lastBackup?.outcome === 'failed')
    return found('failing', 'The last backup failed', `holdfast status --run ${shellWord(lastBackup.workflowId)}`, backUp)
  if (failed[0] !== undefined)
    return found('failing', `The verification of ${failed[0]} failed`, `holdfast show ${source} ${failed[0]}`, backUp)
  if (points === 0) {
    const first = { type: 'backup', input: { source, verify: 'full' } } as const
    return found('never', 'It was never backed up', `holdfast backup ${source} --verify full`, first)
  }
  if (!verified) return found('unverified', 'No recovery point was ever verified', `holdfast verify ${source} ${newest}`, verify)
  if (fresh === false)
    return found('stale', `The newest recovery point is ${span((ageHours ?? 0) * 3600)} old`, `holdfast backup ${source}`, backUp)
  const lateBy = freshness === undefined ? 0 : now - Date.parse(verified.createdAt) - 7 * 1000 * seconds(freshness)
  if (lateBy > 0) return found('stale', 'The newest recovery points are not verified', `holdfast verify ${source} ${newest}`, verify)
  const missed = missedText(status)
  if (missed === undefined) return undefined
  if (!missesRpo(status)) return found('missed', missed, `holdfast show ${source} ${verified.id}`)
  if (hasLog) return found('missed', missed, 'holdfast doctor --only sources')
  if (verified.id !== newest) return found('missed', missed, `holdfast verify ${source} ${newest}`, verify)
  return found('missed', missed, `holdfast backup ${source} --verify full`, { type: 'backup', input: { source, prove: 'full' } })
}

/** In the time zone of the server that shows them. */
function daysOf(points: readonly PointSummary[], runs: readonly RunSeen[], now: number): DayState[] {
  const days = Array.from({ length: DAYS }, (): DayState => 'none')
  const mark = (at: string, state: DayState) => {
    const index = DAYS - 1 - Math.floor((startOfDay(now) - startOfDay(Date.parse(at))) / DAY_MS + 0.5)
    const before = days[index]
    if (before !== undefined && RANK.indexOf(state) > RANK.indexOf(before)) days[index] = state
  }
  for (const { createdAt, good, proof } of points) mark(createdAt, proof?.ok === false ? 'failed' : good ? 'verified' : 'backup')
  for (const { type, outcome, startedAt } of runs) if (type === 'backup' && outcome === 'failed') mark(startedAt, 'failed')
  return days
}

const RANK: readonly DayState[] = ['none', 'backup', 'verified', 'failed']
export const lastBackupOf = (runs: readonly RunSeen[], source: string): RunSeen | undefined =>
  runs.find(({ type, about, endedAt }) => type === 'backup' && about === source && endedAt !== undefined)

const startOfDay = (at: number): number => new Date(at).setHours(0, 0, 0, 0)

/** Those that need somebody first. */
export const worstFirst = (sources: readonly SourceOverview[]): SourceOverview[] =>
  sources.toSorted((a, b) => HEALTHS.indexOf(a.health) - HEALTHS.indexOf(b.health) || (a.source < b.source ? -1 : 1))
