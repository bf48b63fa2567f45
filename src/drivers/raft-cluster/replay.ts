/** wal-replay on a folder that no node runs on: what it was asked for, and where it stopped. */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { RestoreOutput, ReplayStopTarget } from '../driver.ts'
import { walGapError, type WalReplayPlan } from './wal.ts'

/** A replay target later than every entry. */
const END_OF_TIME = '9999-12-31T23:59:59Z'
export const getReplayUntil = (to: ReplayStopTarget): string => to.time ?? END_OF_TIME

export type ReplayStop = NonNullable<RestoreOutput['stoppedAt']>

/** Converts a failed replay to INTEGRITY, because a retry cannot fix truncated or damaged WAL. */
export function toReplayError(error: unknown, { archive }: WalReplayPlan, signal: AbortSignal): unknown {
  if (signal.aborted || !(error instanceof HoldfastError) || error.code !== 'PROCESS_FAILED') return error
  return new HoldfastError('INTEGRITY', `Cannot replay the log in ${archive.name}: ${error.message}`, {
    object: archive.name,
    cause: error,
    next: 'choose a moment before the damage, or one after the next recovery point',
  })
}

/**
 * Returns where the replay stopped, based on the output of `commands.walReplay`.
 * @throws TARGET_OUT_OF_RANGE if a gap may precede the target, and TARGET_NOT_REACHED if the archive ends before it.
 */
export function requireTargetReached(output: string, to: ReplayStopTarget, manifest: Manifest, route: WalReplayPlan): ReplayStop {
  const { archive } = route
  const { time, stopped_before: next } = parseReplayReport(output)
  if (next === undefined && to.time !== undefined) {
    // The replay saw no entry after the target, so entries before the target may be missing.
    if (route.gap) throw walGapError(archive.name, route.gap)
    const end = route.segments.at(-1)?.archivedAt
    if (!end || route.wholeUntil.getTime() < Date.parse(to.time))
      throw new HoldfastError(
        'TARGET_NOT_REACHED',
        `the archive ${archive.name} ends with entry ${route.through}${end ? `, written to until ${route.wholeUntil.toISOString()}` : ''}; later writes up to ${to.time} may be missing`,
        {
          object: manifest.id,
          next: 'wait until the log is archived, choose an earlier moment, or use latest for everything that is archived',
        },
      )
  }
  return { paused: false, ...(typeof time === 'string' && { time }) }
}

/** Returns true if the replay saw an entry after the target, which shows that the WAL reaches the target. */
export const hasPassedTarget = (output: string): boolean => parseReplayReport(output).stopped_before !== undefined

function parseReplayReport(output: string): { time?: unknown; stopped_before?: unknown } {
  try {
    return JSON.parse(output) as { time?: unknown; stopped_before?: unknown }
  } catch {
    return {}
  }
}
