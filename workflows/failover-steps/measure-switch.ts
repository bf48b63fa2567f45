/** Measures the phases, the recovery time and the data loss of a failover or failback. */
import { FAILOVER_PHASES, type PhaseDurations, type SwitchReport } from '../../src/contract/failover.ts'
import type { DataLoss, RecoveryTime } from '../../src/core/measurement.ts'
import type { Run } from '../lib/run-state.ts'

export type PhaseTimer = ReturnType<typeof createPhaseTimer>

/**
 * Creates a timer for the phases of a failover, in seconds. Each call to `mark` ends one phase and starts the next.
 *
 * @param failedAt - The ISO time at which the outage began. By default, the outage begins now.
 */
export function createPhaseTimer(run: Run, failedAt?: string) {
  const phases = Object.fromEntries(FAILOVER_PHASES.map((name) => [name, 0])) as PhaseDurations
  let lastMark = failedAt ? Date.parse(failedAt) : Date.now()
  let outage = { start: lastMark, waitedBefore: run.waitingSeconds, cause: failedAt ? `the failure at ${failedAt}` : 'the request' }
  let fencedAt = lastMark
  return {
    phases,
    mark(phase: keyof PhaseDurations): void {
      phases[phase] += (Date.now() - lastMark) / 1000
      lastMark = Date.now()
      if (phase === 'fence') fencedAt = lastMark
    },

    /** Excludes the earlier phases of a planned switch from its recovery time, because the old primary served clients until now. */
    startPlannedOutage(): void {
      if (!failedAt) outage = { start: lastMark, waitedBefore: run.waitingSeconds, cause: 'the start of the planned switch' }
    },

    /** Returns the recovery time up to the last mark. It is not measured unless a write on the new primary has succeeded. */
    measure(hasWritten: boolean): RecoveryTime {
      const waitingSeconds = run.waitingSeconds - outage.waitedBefore
      if (!hasWritten) return { waitingSeconds, basis: 'no write on the new primary was tested' }
      const basis = `from ${outage.cause} to the first successful write on the new primary`
      return { seconds: (lastMark - outage.start) / 1000, waitingSeconds, basis }
    },

    /** Returns the time at which the fence was complete, in epoch milliseconds. */
    getFenceTime: (): number => fencedAt,
  }
}

/**
 * Returns the data loss of a switch. Lost rows cannot be counted until a failback reads the old primary.
 *
 * @param fencedAt - The time at which the fence was verified, in epoch milliseconds. The old primary may have accepted writes until then.
 */
export function measureSwitchLoss({ loss, drain, promote }: Pick<SwitchReport, 'loss' | 'drain' | 'promote'>, fencedAt: number): DataLoss {
  if (loss.isUnknown)
    return { basis: 'the loss is unknown, because the fence was not verified and the old primary may have accepted further writes' }
  if (loss.isZero) return { seconds: 0, rows: 0, basis: loss.text }
  if (drain.reachable)
    return { seconds: 0, basis: 'all WAL of the old primary was replayed; only commits with synchronous_commit = off can be missing' }
  const lastCommit = promote.lastCommitAt ?? promote.lastCanary
  if (lastCommit === undefined) return { basis: 'the time of the last commit that reached the new primary is unknown' }
  return {
    seconds: Math.max(0, (fencedAt - Date.parse(lastCommit)) / 1000),
    basis: `an upper bound, from the last commit that reached the new primary (${lastCommit}) to the verified fence; a failback counts the lost rows`,
  }
}
