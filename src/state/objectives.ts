/** What would be lost now and how long a restore takes, beside what the configuration promises of both. Pure. */
import { seconds } from '../core/duration.ts'
import type { Windows } from '../core/planning.ts'
import { span } from '../core/readable.ts'
import type { PointSummary } from '../core/records.ts'

/** The recovery windows of a source's archived WAL. `lookedAt` is the time of the inspection in epoch milliseconds. */
export interface LogSeen extends Windows {
  lookedAt: number
}

/** The potential data loss and restore time of a source, with its objectives. */
export interface Standing {
  /** The most data that a failure would lose now. Absent if no recovery point is verified. */
  lossSeconds?: number
  /** The duration of the restore and checks of the newest verified recovery point. */
  restoreSeconds?: number
  /** The configured recovery point objective. `rtoSeconds` is the recovery time objective. */
  rpoSeconds?: number
  rtoSeconds?: number
}

interface Known {
  objectives?: { rpo?: string | undefined; rto?: string | undefined } | undefined
  verified: PointSummary | undefined
  restoreSeconds?: number | undefined
  log?: LogSeen | undefined
  now: number
}

export function standingOf({ objectives: { rpo, rto } = {}, verified, restoreSeconds, log, now }: Known): Standing {
  return {
    ...(verified && { lossSeconds: lossOf(verified, log, now) }),
    ...(restoreSeconds !== undefined && { restoreSeconds }),
    ...(rpo !== undefined && { rpoSeconds: seconds(rpo) }),
    ...(rto !== undefined && { rtoSeconds: seconds(rto) }),
  }
}

/** The WAL lag is measured at the time of the last inspection, because listing the archive on every call is too expensive. */
function lossOf(verified: PointSummary, log: LogSeen | undefined, now: number): number {
  const sincePoint = (now - Date.parse(verified.createdAt)) / 1000
  const ends = (log?.windows ?? []).filter(({ alone }) => !alone).toSorted((a, b) => Date.parse(b.to.time) - Date.parse(a.to.time))
  const [last] = ends
  if (!log || !last) return sincePoint
  const isUnbroken = gapsOf(log) === 0 || Date.parse(verified.completedAt) >= Date.parse(last.from.time)
  return isUnbroken ? Math.min(sincePoint, Math.max(0, (log.lookedAt - Date.parse(last.to.time)) / 1000)) : sincePoint
}

/** Counts the gaps in the WAL that retention did not cause. */
export const gapsOf = ({ gaps }: Pick<Windows, 'gaps'>): number => gaps.filter(({ expired }) => !expired).length

/** Returns true if the potential data loss exceeds the recovery point objective. */
export const missesRpo = ({ lossSeconds = 0, rpoSeconds = Number.POSITIVE_INFINITY }: Standing): boolean => lossSeconds > rpoSeconds
/** Returns true if the last verified restore took longer than the recovery time objective. */
export const missesRto = ({ restoreSeconds = 0, rtoSeconds = Number.POSITIVE_INFINITY }: Standing): boolean => restoreSeconds > rtoSeconds

/**
 * Describes the missed objective, if any. The text omits the growing measured value, because every change of the text triggers a
 * notification.
 */
export function missedText(standing: Standing): string | undefined {
  if (missesRpo(standing)) return `More would be lost now than the objective of ${span(standing.rpoSeconds ?? 0)} allows`
  if (missesRto(standing)) return `A restore takes longer than the objective of ${span(standing.rtoSeconds ?? 0)} allows`
  return undefined
}
