/**
 * Results of drills, and the measurement of a recovery against its objectives. The audit log stores these values, so
 * they must be small.
 */
import { capitalize } from '../core/format.ts'
import { formatSeconds, type RecoveryMeasurement } from '../core/measurement.ts'

export type { ObjectiveResult, RecoveryMeasurement } from '../core/measurement.ts'

/**
 * The kinds of drill.
 *
 * - `restore`: restores a source or a set to scratch instances, and checks them.
 * - `warm-standby`: promotes a copy of a source's warm standby, and checks it.
 * - `rehearsal`: fails a scratch copy of a failover group over and back.
 * - `failover`: fails the production group over and back.
 * - `tabletop`: asks people the questions of a scenario.
 */
export const DRILL_SCOPES = ['restore', 'warm-standby', 'rehearsal', 'failover', 'tabletop'] as const
export type DrillScope = (typeof DRILL_SCOPES)[number]

/** The value of a scenario's `lose` if no site is lost, as after the corruption of data. */
export const NO_SITE = 'nothing'

/** The site that a drill treats as lost. `host` restores the sources whose own host is lost with it. */
export interface SiteOutage {
  site: string
  host?: string
}

/** One comparison that a run made. */
export interface CheckOutcome {
  name: string
  ok: boolean
  expected: string
  found: string
}

/**
 * The answer of a participant in a tabletop exercise. `answer` and `by` are absent if the question was not answered in
 * time.
 */
export interface TabletopAnswer {
  question: string
  askedOf: string[]
  answer?: string
  by?: string
  /** The time of the answer (ISO 8601). */
  at?: string
  /** The time from the question to the answer. */
  seconds?: number
}

/** A recovery that a run has measured: a restore, or a switch to the other site. `name` is its title in a report. */
export interface MeasuredRecovery {
  kind: 'restore' | 'switch'
  name: string
  measurement: RecoveryMeasurement
}

/** The findings of one drill scope. */
export interface DrillFindings {
  /** A summary of the drill in one sentence. */
  summary: string
  /** The recoveries that the drill measured, such as a failover and its failback. */
  recoveries: MeasuredRecovery[]
  checks: CheckOutcome[]
  /** The parts of the real procedure that the drill did not run, each with the reason. */
  skipped: string[]
  /** The host on which the scratch instances ran. */
  host?: string
  answers?: TabletopAnswer[]
  /** The result of removing the scratch instances or, after a real failover, of returning to the original site. */
  cleanup?: { ok: boolean; detail: string }
  /** The real failover or restore that preempted the drill, if any. */
  interruptedBy?: string
  /** The person who cancelled the drill, and the reason. */
  cancelledBy?: string
}

/**
 * The result of a drill. Only `passed` counts as a test of the plan.
 *
 * - `failed`: a step or a check failed, or an objective was missed.
 * - `interrupted`: a real failover or restore preempted the drill.
 * - `cancelled`: a person cancelled the drill.
 */
export type DrillVerdict = 'passed' | 'failed' | 'interrupted' | 'cancelled'

/** The fields that the audit record of every drill has in its report, even if the run failed. */
export interface DrillIdentity {
  /** The name in the configuration's `drills`. A drill that was started without an entry has none. */
  drill?: string
  scope: DrillScope
  /** The tested source, set, failover group or, for a tabletop exercise, scenario. */
  subject: string
  scenario?: string
  /** The site that the drill was not allowed to use. */
  lose?: string
  /** The hash of the configuration that the drill tested. The drill counts only while this hash is current. */
  planHash: string
  verdict: DrillVerdict
  /** The time at which a scheduled drill was due, before any postponement (ISO 8601). */
  dueAt?: string
}

/** The report of a drill that ran to its end. */
export type DrillReport = DrillIdentity & DrillFindings

/**
 * Returns one sentence for each failed check, missed objective and failed clean-up. A drill passes only if the list is
 * empty.
 */
export function listDrillProblems({ checks, recoveries, cleanup }: DrillFindings): string[] {
  const failed = checks
    .filter(({ ok }) => !ok)
    .map(({ name, expected, found }) => `${name}: expected ${expected}, found ${found}`)
  const missed = recoveries.flatMap(({ name, measurement }) =>
    (['rto', 'rpo'] as const).flatMap((kind) => {
      const { met, seconds = 0, objectiveSeconds = 0, isUpperBound } = measurement[kind]
      if (met !== false) return []
      const value = `${kind === 'rto' ? 'recovery time' : 'data loss'} of ${isUpperBound ? 'at most ' : ''}${formatSeconds(seconds)}`
      return `${name}: the ${value} ${isUpperBound ? 'may miss' : 'misses'} the ${kind.toUpperCase()} of ${formatSeconds(objectiveSeconds)}`
    }),
  )
  return [...failed, ...missed, ...(cleanup?.ok === false ? [cleanup.detail] : [])]
}

/** The phases of a drill in which the detail of the running step tells people what the drill waits for. */
export const DRILL_WAITING_PHASES: readonly string[] = ['notice', 'failover', 'stay', 'failback', 'questions']

/**
 * Returns the workflow ID of a run that takes over a scheduled drill, so that it can be postponed or cancelled before
 * its notice.
 */
export const getTakeoverRunId = (drill: string, dueAt: string): string => `drill/${drill}/due-${dueAt}`

/** Returns true for a run that a drill has started, such as its restore or failover. */
export const isPartOfDrill = (type: string, workflowId = ''): boolean =>
  type !== 'drill' && workflowId.startsWith('drill/')

/** Returns the name of a drill for people, such as `Failover drill "half-yearly" of shop`. */
export const formatDrillName = ({
  drill,
  scope,
  subject,
}: Pick<DrillIdentity, 'drill' | 'scope' | 'subject'>): string =>
  `${capitalize(scope.replace('-', ' '))} drill ${drill === undefined ? '' : `"${drill}" `}of ${subject}`
