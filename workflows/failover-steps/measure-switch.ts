/** Measures the phases, the recovery time and the data loss of a failover or failback. */
import {
  FAILOVER_PHASES,
  type FailoverPlan,
  type OutageStart,
  type PhaseDurations,
  type SwitchReport,
} from '../../src/contract/failover.ts'
import { type DataLoss, formatSeconds, type RecoveryTime } from '../../src/core/measurement.ts'
import type { Run } from '../lib/run-state.ts'

export type PhaseTimer = ReturnType<typeof createPhaseTimer>

/** Describes the start of the recovery time for each kind of evidence. */
const OUTAGE_CAUSES: Record<OutageStart['evidence'], string> = {
  probe: 'the last successful probe of the old primary',
  message: "the standby's last message from the old primary",
  commit: "the standby's last commit from the old primary (the outage may have begun later)",
  serving: 'the start of the switch',
}

/**
 * Creates a timer for the phases of a failover, in seconds. Each call to `mark` ends one phase and starts the next.
 *
 * @param failedAt - The ISO time at which the outage began. It takes precedence over all other evidence.
 */
export function createPhaseTimer(run: Run, failedAt?: string) {
  const phases = Object.fromEntries(FAILOVER_PHASES.map((name) => [name, 0])) as PhaseDurations
  let lastMark = failedAt ? Date.parse(failedAt) : Date.now()
  const createdAt = lastMark
  // `cause` is absent while the start of the outage is unknown.
  let outage = { start: lastMark, waitedBefore: run.waitingSeconds, cause: failedAt && 'the given time of the failure' }
  let fencedAt = lastMark
  return {
    phases,
    mark(phase: keyof PhaseDurations): void {
      phases[phase] += (Date.now() - lastMark) / 1000
      lastMark = Date.now()
      if (phase === 'fence') fencedAt = lastMark
    },

    /**
     * Excludes the earlier phases of a planned switch from its recovery time, because the old primary served clients
     * until now.
     */
    startPlannedOutage(): void {
      if (!failedAt)
        outage = { start: lastMark, waitedBefore: run.waitingSeconds, cause: 'the start of the planned switch' }
    },

    /**
     * Dates the outage of an unplanned failover by the latest evidence in its plans. Call it when the approval has
     * ended.
     */
    startUnplannedOutage(plans: FailoverPlan[]): void {
      const [latest] = plans.flatMap((plan) => plan.outage ?? []).sort((a, b) => Date.parse(b.at) - Date.parse(a.at))
      if (failedAt || !latest) return
      const cause = OUTAGE_CAUSES[latest.evidence]
      const isServing = plans.at(-1)?.outage?.evidence === 'serving'
      outage = isServing
        ? { start: lastMark, waitedBefore: run.waitingSeconds, cause }
        : { ...outage, start: Date.parse(latest.at), cause }
      phases.detect += Math.max(0, createdAt - outage.start) / 1000
    },

    /**
     * Returns the recovery time up to the last mark. It is not measured unless a write on the new primary has
     * succeeded.
     */
    measure(hasWritten: boolean): RecoveryTime {
      const seconds = (lastMark - outage.start) / 1000
      // The primary may have failed while the run waited for its approval.
      const waitingSeconds = Math.min(seconds, run.waitingSeconds - outage.waitedBefore)
      if (!hasWritten) return { waitingSeconds, basis: 'no write on the new primary was tested' }
      if (!outage.cause)
        return {
          waitingSeconds,
          basis: `the start of the outage is unknown; the failover itself took ${formatSeconds(seconds)}`,
        }
      const since = `${outage.cause}, at ${new Date(outage.start).toISOString()}`
      return {
        seconds,
        waitingSeconds,
        since,
        basis: `from ${since}, to the first successful write on the new primary`,
      }
    },

    /** Returns the time at which the fence was complete, in epoch milliseconds. */
    getFenceTime: (): number => fencedAt,
  }
}

/**
 * Returns the data loss of a switch. Lost rows cannot be counted until a rebuild reads the old primary.
 *
 * @param fencedAt - The time at which the fence was verified, in epoch milliseconds. The old primary may have accepted
 *   writes until then.
 */
export function measureSwitchLoss(
  { loss, drain, promote }: Pick<SwitchReport, 'loss' | 'drain' | 'promote'>,
  fencedAt: number,
): DataLoss {
  if (loss.isUnknown)
    return {
      basis:
        'the loss is unknown, because the fence was not verified and the old primary may have accepted further writes',
    }
  if (loss.isZero) return { seconds: 0, rows: 0, basis: loss.text }
  if (drain.reachable)
    return {
      seconds: 0,
      basis: 'all WAL of the old primary was replayed; only commits with synchronous_commit = off can be missing',
    }
  const lastCommit = promote.lastCommitAt ?? promote.lastCanary
  if (lastCommit === undefined) return { basis: 'the time of the last commit that reached the new primary is unknown' }
  return {
    seconds: Math.max(0, (fencedAt - Date.parse(lastCommit)) / 1000),
    isUpperBound: true,
    basis: `from the last commit that reached the new primary (${lastCommit}) to the verified fence; a rebuild of the standby counts the lost rows`,
  }
}
