/**
 * Chooses the timeline for a target that precedes a fork. The listing of an archive shows where two timelines diverge,
 * but only their WAL shows when.
 */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { hasErrorCode } from '../../core/errors.ts'
import {
  findDivergenceLsn,
  listContiguousRanges,
  segmentEnd,
  segmentNameInHistory,
  segmentNumberBefore,
  type WalArchiveListing,
} from '../../core/wal/lsns.ts'
import type { RecoveryTargetSpec, TimelineAmbiguity } from '../../core/wal/pitr-plan.ts'
import { giveToPostgres } from '../../postgres/instance/isolated-instance.ts'
import { CommitScanner, type ScannedCommit } from '../../postgres/replication/commit-scanner.ts'
import { toWalXid } from '../../postgres/replication/wal-files.ts'
import { createProcessTempDir } from '../../util/filesystem/process-temp-dir.ts'
import type { WalArchive } from './engine.ts'

/** The most WAL that is read of one timeline. */
const MAX_SCANNED_BYTES = 256 * 1024 ** 2

/** The archive of the cluster `systemId`, and the user who runs the backup engine. */
interface ForkReader {
  openArchive(systemId: string): WalArchive
  osUser?: string
}

/**
 * Calls `plan`. If it finds several timelines for a time or a transaction ID, and the older ones have discarded no
 * commit up to that target, calls it again with a timeline.
 *
 * @throws The error of `plan`, also if the WAL at the fork cannot be read.
 */
export async function planAcrossFork<Target extends RecoveryTargetSpec | undefined, Plan>(
  reader: ForkReader,
  target: Target,
  plan: (target: Target) => Plan | Promise<Plan>,
): Promise<Plan> {
  try {
    return await plan(target)
  } catch (error) {
    if (target?.time === undefined && target?.xid === undefined) throw error
    if (!hasErrorCode(error, 'TARGET_AMBIGUOUS') || !error.details['timelines']) throw error
    const ambiguity = error.details as unknown as TimelineAmbiguity
    const timeline = await selectTimeline(reader, target, ambiguity).catch(() => undefined)
    if (timeline === undefined) throw error
    return plan({ ...target, timeline })
  }
}

async function selectTimeline(
  { openArchive, osUser }: ForkReader,
  target: RecoveryTargetSpec,
  { systemId, timelines, successor }: TimelineAmbiguity,
): Promise<number | undefined> {
  const archive = openArchive(systemId)
  const listing = await archive.archive(systemId)
  const newest = successor ?? Math.max(...timelines)
  const dir = await createProcessTempDir('fork')
  try {
    await giveToPostgres(dir, osUser)
    for (const timeline of timelines.filter((other) => other !== newest)) {
      const position = await locateTarget({ archive, listing, dir }, target, timeline, newest)
      // Without the WAL of the successor, its first commits could be missing.
      if (position === 'discarded' || (successor !== undefined && position !== 'shared')) return undefined
    }
    return Math.max(...timelines)
  } finally {
    await rm(dir, { recursive: true, force: true })
  }
}

/**
 * Reads the commits of `timeline`, from the segment in which it diverges from `newest`.
 *
 * @returns `shared` if replay stops before the fork. `discarded` if it may include a commit that `newest` lacks.
 *   `neither` if it includes no such commit.
 */
async function locateTarget(
  { archive, listing, dir }: { archive: WalArchive; listing: WalArchiveListing; dir: string },
  target: RecoveryTargetSpec,
  timeline: number,
  newest: number,
): Promise<'shared' | 'discarded' | 'neither'> {
  const { segmentBytes } = listing
  const fork = findDivergenceLsn(timeline, newest, listing.histories)
  const range = listContiguousRanges(timeline, listing).at(-1)
  if (fork === undefined || !range) return 'discarded'
  const first = segmentNumberBefore(fork, segmentBytes)
  const scanner = new CommitScanner()
  const file = join(dir, 'segment')

  for (let number = first; number <= range.last.number; number++) {
    if (number > first && (number - first) * segmentBytes >= MAX_SCANNED_BYTES) return 'discarded'
    if (!(await archive.archiveGet(segmentNameInHistory(number, timeline, listing), file))) return 'discarded'
    const start = segmentEnd(number - 1, segmentBytes)
    const commits: ScannedCommit[] = []
    scanner.startSegment()
    scanner.scan((await readFile(file)).subarray(0, Number(range.endLsn - start)), (commit) => commits.push(commit))
    await rm(file)

    // A commit's time is rounded up to milliseconds, and the target's is rounded down.
    for (const { at, xid, endOffset } of commits) {
      const isShared = start + BigInt(endOffset) <= fork
      if (target.xid !== undefined) {
        if (xid === toWalXid(target.xid) && isShared) return 'shared'
        if ((xid === toWalXid(target.xid) || xid === 0) && !isShared) return 'discarded'
      } else if (at > Date.parse(target.time ?? '') + 1) return isShared ? 'shared' : 'neither'
      else if (!isShared) return 'discarded'
    }
  }
  return 'neither'
}
