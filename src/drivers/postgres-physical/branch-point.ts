/**
 * Checks where a recovered server's new timeline branched off. A server that accepts writes may have ignored its
 * recovery target; the history file that it wrote at its promotion shows where replay really ended.
 *
 * @see https://www.postgresql.org/docs/current/continuous-archiving.html#BACKUP-TIMELINES
 */
import { join } from 'node:path'
import { parseHistory, parseLsn, segmentName, segmentNumberBefore, timelineAt } from '../../core/wal/lsns.ts'
import { readHistoryFile } from '../../postgres/replication/wal-files.ts'
import { readControlData } from './recovery-settings.ts'

/** A position in the WAL: the end of the last replayed record, and its timeline. */
export interface BranchPoint {
  timeline: number
  lsn: string
}

/**
 * Returns the position at which the current timeline of a recovered cluster began, or undefined if that timeline has no
 * history file.
 */
export async function readBranchPoint(
  dataDir: string,
  binDir: string,
  osUser?: string,
): Promise<BranchPoint | undefined> {
  const control = await readControlData(dataDir, binDir, osUser)
  // Until the first checkpoint after a promotion, only the minimum recovery point has the new timeline.
  const current = Math.max(
    Number(control["Latest checkpoint's TimeLineID"]),
    Number(control["Min recovery ending loc's timeline"]),
  )
  const forks = parseHistory(await readHistoryFile(join(dataDir, 'pg_wal'), current))
  const lsn = forks.at(-1)?.lsn
  // The last entry names the timeline that recovery followed, even if replay stopped on one of its ancestors.
  return lsn === undefined ? undefined : { lsn, timeline: timelineAt(lsn, current, { [current]: forks }) }
}

/** Returns true if a timeline began exactly at `target`. */
export const isBranchAt = (branch: BranchPoint | undefined, target: BranchPoint): boolean =>
  branch?.timeline === target.timeline && parseLsn(branch.lsn) === parseLsn(target.lsn)

/** Returns the name of the last WAL segment that was replayed before a timeline began. */
export const getLastReplayedSegment = ({ timeline, lsn }: BranchPoint, segmentBytes: number): string =>
  segmentName({ timeline, number: segmentNumberBefore(parseLsn(lsn), segmentBytes) }, segmentBytes)

/** Describes the result of `readBranchPoint` as a clause about the server. */
export const describeBranch = (branch: BranchPoint | undefined): string =>
  branch ? `its timeline branched off at ${branch.lsn} of timeline ${branch.timeline}` : 'it began no new timeline'
