/** The recovery windows that the worker of a database host reports. */
import { getWindowEnd, type RecoveryWindow, type RecoveryWindows } from '../core/wal/pitr-plan.ts'
import type { ServerProblem } from './server-problems.ts'
import type { StreamedPosition } from './wal-stream.ts'

/**
 * The time ranges that archived WAL can recover to. `inspectedAt` is the time when the archive was read, in epoch
 * milliseconds.
 */
export interface ObservedWindows extends RecoveryWindows {
  inspectedAt: number
  /** The receiver's position, if the WAL is streamed into this repository. It may be newer than the windows. */
  streamed?: StreamedPosition
}

/** Returns the position of the receiver if it continues a window without a gap. */
export function findStreamedEnd({ streamed, gaps }: ObservedWindows, window: RecoveryWindow) {
  const { systemId, timeline, firstWal = '' } = streamed ?? {}
  const isContinued =
    systemId === window.systemId &&
    timeline === window.timeline &&
    firstWal <= window.to.wal &&
    !gaps.some(({ afterWal }) => afterWal === window.to.wal)
  return isContinued ? streamed : undefined
}

/**
 * Returns the time (epoch milliseconds) up to which a window is known to have every commit. That is later than its last
 * commit only if the receiver has stored all of the server's WAL since then.
 */
export function findCompleteTime(wal: ObservedWindows, window: RecoveryWindow): number {
  const completeAt = findStreamedEnd(wal, window)?.completeAt
  return completeAt ? Date.parse(completeAt) : getWindowEnd(window)
}

/**
 * The recovery windows in one repository, or the error that prevented reading them. Empty if the source archives no
 * WAL.
 */
export interface WalInspection {
  wal?: ObservedWindows
  problem?: string
  /** The reason why the live server does not archive its WAL. Absent if it does, or if it was not asked. */
  archiverFailure?: string
  /** Other problems of the live server. Absent if it has none, or if it was not asked. */
  serverProblems?: ServerProblem[]
}

/** The inspections of one source, by the name of the repository. */
export type WalInspections = Record<string, WalInspection>

/** The repositories of a source to inspect. */
export interface WindowQuery {
  source: string
  repositories: string[]
  /** If true, only the live server is checked, and the repositories are not read. */
  isArchiverOnly?: boolean
}
