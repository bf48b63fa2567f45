/** wal-replay on a folder that no node runs on: what it was asked for, and where it stopped. */
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import type { Restored, RestoreTarget } from '../driver.ts'
import { gapped, type Route } from './wal.ts'

/** A replay target later than every entry. */
const NEVER = '9999-12-31T23:59:59Z'
export const untilOf = (to: RestoreTarget): string => to.time ?? NEVER

export type Stopped = NonNullable<Restored['stoppedAt']>

/** Converts a failed replay to INTEGRITY, because a retry cannot fix truncated or damaged WAL. */
export function unplayable(error: unknown, { archive }: Route, signal: AbortSignal): unknown {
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
export function stoppedAt(said: string, to: RestoreTarget, manifest: Manifest, way: Route): Stopped {
  const { archive } = way
  const { time, stopped_before: next } = readReport(said)
  if (next === undefined && to.time !== undefined) {
    // The replay saw no entry after the target, so entries before the target may be missing.
    if (way.gap) throw gapped(archive.name, way.gap)
    const end = way.segments.at(-1)?.archivedAt
    if (!end || way.wholeUntil.getTime() < Date.parse(to.time))
      throw new HoldfastError(
        'TARGET_NOT_REACHED',
        `the archive ${archive.name} ends with entry ${way.through}${end ? `, written to until ${way.wholeUntil.toISOString()}` : ''}; later writes up to ${to.time} may be missing`,
        {
          object: manifest.id,
          next: 'wait until the log is archived, choose an earlier moment, or use latest for everything that is archived',
        },
      )
  }
  return { paused: false, ...(typeof time === 'string' && { time }) }
}

/** Returns true if the replay saw an entry after the target, which shows that the WAL reaches the target. */
export const sawBeyond = (said: string): boolean => readReport(said).stopped_before !== undefined

function readReport(said: string): { time?: unknown; stopped_before?: unknown } {
  try {
    return JSON.parse(said) as { time?: unknown; stopped_before?: unknown }
  } catch {
    return {}
  }
}
