/**
 * Computes the health verdict. `holdfast status`, the web UI, the API, MCP, the metrics and the notifications all show the result of {@link
 * assessHealth}. Performs no I/O.
 *
 * To add a reason, add its code to {@link REASONS} and yield it from one of the functions that `findReasons` calls.
 */
import type { IncidentKind } from '../contract/notify.ts'
import type { Observations, Overview, Remedy, SourceOverview } from './overview.ts'
import { findReasons } from './reasons.ts'

/**
 * Worst first. `missed` is recoverable, but not within the objectives. `degraded` is recoverable now, but future backups or
 * redundancy are at risk. Only `recoverable` is healthy.
 */
export const HEALTHS = ['failing', 'never', 'unverified', 'stale', 'missed', 'unknown', 'degraded', 'recoverable'] as const
/** The verdict on a source or on the installation. See {@link HEALTHS}. */
export type Health = (typeof HEALTHS)[number]

interface ReasonRule {
  health: Exclude<Health, 'recoverable'>
  /** Decides the severity of the message. */
  kind: IncidentKind
  /** Reasons with the same topic and subject are reported as one incident. */
  topic: string
}

/** The effect of each reason on the verdict and on messages. */
export const REASONS = {
  sourceShrank: { health: 'failing', kind: 'failing', topic: 'source' },
  backupFailed: { health: 'failing', kind: 'failing', topic: 'source' },
  verificationFailed: { health: 'failing', kind: 'failing', topic: 'source' },
  neverBackedUp: { health: 'never', kind: 'never', topic: 'source' },
  neverVerified: { health: 'unverified', kind: 'unverified', topic: 'source' },
  backupStale: { health: 'stale', kind: 'stale', topic: 'source' },
  verificationStale: { health: 'stale', kind: 'stale', topic: 'source' },
  objectiveMissed: { health: 'missed', kind: 'missed', topic: 'source' },
  backupIncomplete: { health: 'degraded', kind: 'run', topic: 'omissions' },
  clockWrong: { health: 'unknown', kind: 'records', topic: 'clock' },
  logUnreadable: { health: 'unknown', kind: 'log', topic: 'log' },
  logGap: { health: 'degraded', kind: 'log', topic: 'log' },
  primaryMissing: { health: 'degraded', kind: 'failing', topic: 'replica' },
  replicaMissing: { health: 'degraded', kind: 'run', topic: 'replica' },
  replicaStale: { health: 'degraded', kind: 'stale', topic: 'replica' },
  replicaFailed: { health: 'degraded', kind: 'failing', topic: 'replica' },
  repositoryUnreachable: { health: 'unknown', kind: 'repository', topic: 'repository' },
  repositoryMismatch: { health: 'failing', kind: 'repository', topic: 'repository' },
  repositoryFull: { health: 'failing', kind: 'repository', topic: 'repository' },
  repositoryFilling: { health: 'degraded', kind: 'repository', topic: 'repository' },
  recordsUntrusted: { health: 'degraded', kind: 'records', topic: 'records' },
  keyCheckFailed: { health: 'failing', kind: 'failing', topic: 'keys' },
  temporalUnreachable: { health: 'unknown', kind: 'schedule', topic: 'temporal' },
  temporalNotChecked: { health: 'unknown', kind: 'schedule', topic: 'temporal' },
  workerMissing: { health: 'degraded', kind: 'schedule', topic: 'worker' },
  scheduleMissing: { health: 'degraded', kind: 'schedule', topic: 'schedules' },
  schedulePaused: { health: 'degraded', kind: 'schedule', topic: 'schedule' },
  scheduleBlocked: { health: 'degraded', kind: 'schedule', topic: 'schedule' },
  scheduleMissed: { health: 'degraded', kind: 'schedule', topic: 'schedule' },
  runFailed: { health: 'degraded', kind: 'run', topic: 'run' },
  groupNotReady: { health: 'degraded', kind: 'notReady', topic: 'ready' },
  groupNotChecked: { health: 'unknown', kind: 'unverified', topic: 'checked' },
  noSources: { health: 'unknown', kind: 'never', topic: 'config' },
  dataOutdated: { health: 'unknown', kind: 'run', topic: 'data' },
} as const satisfies Record<string, ReasonRule>

/** One cause of a verdict other than `recoverable`. */
export interface HealthReason {
  code: keyof typeof REASONS
  health: ReasonRule['health']
  /** The source, repository, schedule, task queue or failover group. Absent if the reason is about the whole installation. */
  subject?: string
  /** True if `subject` is a source. `text` then does not repeat the name. */
  isAboutSource?: true
  /** One sentence without a final period. */
  text: string
  /** An error message or a list of the objects involved. */
  detail?: string
  /** The command that fixes the cause or shows more. */
  command: string
  /** A run that may fix the cause. The page offers it as a button. */
  remedy?: Remedy
  /** Workflow ID of the failed run, if a run is the cause. */
  run?: string
}

export interface HealthVerdict {
  health: Health
  /** Worst first. Empty if and only if `health` is `recoverable`. */
  reasons: HealthReason[]
}

/**
 * Decides the health of each source and of the installation. The installation is as healthy as its worst reason.
 *
 * @param now - Epoch milliseconds. Pass it for cached observations: if they are too old, nothing is `recoverable`.
 */
export function assessHealth(observed: Observations, now = Date.parse(observed.at)): Overview {
  const found = [...findReasons(observed, now)]
    .map(({ affects, ...reason }) => ({ affects: new Set(affects), reason: { ...reason, health: REASONS[reason.code].health } }))
    .sort((a, b) => compareHealth(a.reason, b.reason))
  const verdictOf = (some: typeof found): HealthVerdict => ({
    health: some[0]?.reason.health ?? 'recoverable',
    reasons: some.map(({ reason }) => reason),
  })
  const sources = observed.sources.map((one) => ({ ...one, ...verdictOf(found.filter(({ affects }) => affects.has(one.source))) }))
  return { ...observed, ...verdictOf(found), sources }
}

const compareHealth = (a: { health: Health }, b: { health: Health }): number => HEALTHS.indexOf(a.health) - HEALTHS.indexOf(b.health)

/** The reason as a phrase that names its subject, such as `orders: the last backup failed`. */
export const formatReasonTitle = ({ isAboutSource, subject, text }: HealthReason): string =>
  isAboutSource ? `${subject}: ${text.charAt(0).toLowerCase()}${text.slice(1)}` : text

/** The verdict in one sentence, for the command line and the page. */
export function formatHealthHeadline({ health, sources }: Pick<Overview, 'health' | 'sources'>): string {
  const all = sources.length
  if (all === 0) return 'No source is configured yet.'
  if (health === 'recoverable') return `${all === 1 ? 'The source' : all === 2 ? 'Both sources' : `All ${all} sources`} can be recovered.`
  const unhealthy = sources.filter((one) => one.health !== 'recoverable')
  if (unhealthy.length === 0) return 'The installation needs attention.'
  const share = `${unhealthy.length} of ${all} ${all === 1 ? 'source' : 'sources'}`
  if (unhealthy.every((one) => one.health === 'unknown')) return `The state of ${share} is unknown.`
  return `${share} ${unhealthy.length === 1 ? 'needs' : 'need'} attention.`
}

/** Sorts sources by health, the worst first, and then by name. */
export const sortByHealth = (sources: readonly SourceOverview[]): SourceOverview[] =>
  sources.toSorted((a, b) => compareHealth(a, b) || (a.source < b.source ? -1 : 1))
