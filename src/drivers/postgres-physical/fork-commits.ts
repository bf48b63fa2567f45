/**
 * Reads the commits around a fork, to choose the timeline for a target and to find the commits that were discarded. The
 * listing of an archive shows where two timelines diverge, but only their WAL shows when.
 */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { hasErrorCode } from '../../core/errors.ts'
import type { DiscardedWal } from '../../core/wal/discarded-wal.ts'
import {
  findDivergenceLsn,
  listContiguousRanges,
  segmentEnd,
  segmentNameInHistory,
  segmentNumberBefore,
} from '../../core/wal/lsns.ts'
import type {
  RecoveryTargetSpec,
  RecoveryWindow,
  RecoveryWindows,
  TimelineAmbiguity,
} from '../../core/wal/pitr-plan.ts'
import { giveToPostgres } from '../../postgres/instance/isolated-instance.ts'
import { CommitScanner, type ScannedCommit } from '../../postgres/replication/commit-scanner.ts'
import { toWalXid } from '../../postgres/replication/wal-files.ts'
import { createProcessTempDir } from '../../util/filesystem/process-temp-dir.ts'
import type { WalArchive } from './engine.ts'

/** The most WAL that is read of one timeline. */
const MAX_SCANNED_BYTES = 256 * 1024 ** 2
/** The same for the count of discarded commits, for which the status waits. */
const MAX_COUNTED_BYTES = 64 * 1024 ** 2

/** The archive of the cluster `systemId`, and the user who runs the backup engine. */
interface ForkReader {
  openArchive(systemId: string): WalArchive
  osUser?: string
}

/** A timeline of a cluster, and the timeline with which it is compared. */
interface Branch {
  systemId: string
  timeline: number
  newest: number
}

/**
 * Calls `plan`. If it finds several timelines for a time or a transaction ID, calls it again with the newest, unless the
 * target may be among the discarded commits of another.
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
  reader: ForkReader,
  target: RecoveryTargetSpec,
  { systemId, timelines, successor }: TimelineAmbiguity,
): Promise<number | undefined> {
  const newest = successor ?? Math.max(...timelines)
  for (const timeline of timelines.filter((other) => other !== newest)) {
    const branch = { systemId, timeline, newest }
    const position = await locateTarget(readCommits(reader, branch, MAX_SCANNED_BYTES), target)
    if (position === 'discarded' && successor === undefined && (await isAfterSwitch(reader, branch, target))) continue

    // Without the WAL of the successor, its first commits could be missing.
    if (position === 'discarded' || (successor !== undefined && position !== 'shared')) return undefined
  }
  return Math.max(...timelines)
}

/** Returns true if the old timeline had no further commit at the target time, and the newest one already had its own. */
async function isAfterSwitch(reader: ForkReader, branch: Branch, { time = '' }: RecoveryTargetSpec): Promise<boolean> {
  const { isPartial, last } = await countCommits(reader, branch)
  return !isPartial && Math.max(last + 1, await findResumption(reader, branch)) <= Date.parse(time)
}

/** Returns the time (epoch milliseconds) of the first commit that only the newest timeline has, or NaN. */
async function findResumption(reader: ForkReader, { systemId, timeline, newest }: Branch): Promise<number> {
  for await (const commit of readCommits(reader, { systemId, timeline: newest, newest: timeline }, MAX_COUNTED_BYTES))
    if (commit !== 'unread' && !commit.isShared) return commit.at
  return Number.NaN
}

/**
 * Compares a target with the commits around a fork.
 *
 * @returns `shared` if replay stops before the fork. `discarded` if it may include a commit that the newest timeline
 *   lacks. `neither` if it includes no such commit.
 */
async function locateTarget(
  commits: ReturnType<typeof readCommits>,
  target: RecoveryTargetSpec,
): Promise<'shared' | 'discarded' | 'neither'> {
  for await (const commit of commits) {
    if (commit === 'unread') return 'discarded'
    const { at, xid, isShared } = commit

    // A commit's time is rounded up to milliseconds, and the target's is rounded down.
    if (target.xid !== undefined) {
      if (xid === toWalXid(target.xid) && isShared) return 'shared'
      if ((xid === toWalXid(target.xid) || xid === 0) && !isShared) return 'discarded'
    } else if (at > Date.parse(target.time ?? '') + 1) return isShared ? 'shared' : 'neither'
    else if (!isShared) return 'discarded'
  }
  return 'neither'
}

/**
 * Yields the commits of `timeline`, from the segment in which it diverges from `newest`. Ends with `unread` if WAL is
 * missing, or if more than `maxBytes` are stored.
 */
async function* readCommits(
  { openArchive, osUser }: ForkReader,
  { systemId, timeline, newest }: Branch,
  maxBytes: number,
): AsyncGenerator<(ScannedCommit & { isShared: boolean }) | 'unread'> {
  const archive = openArchive(systemId)
  const listing = await archive.archive(systemId)
  const { segmentBytes } = listing
  const fork = findDivergenceLsn(timeline, newest, listing.histories)
  const range = listContiguousRanges(timeline, listing).at(-1)
  if (fork === undefined || !range) return yield 'unread'

  const first = segmentNumberBefore(fork, segmentBytes)
  const scanner = new CommitScanner()
  const dir = await createProcessTempDir('fork')
  const file = join(dir, 'segment')
  try {
    await giveToPostgres(dir, osUser)
    for (let number = first; number <= range.last.number; number++) {
      if (number > first && (number - first) * segmentBytes >= maxBytes) return yield 'unread'
      if (!(await archive.archiveGet(segmentNameInHistory(number, timeline, listing), file))) return yield 'unread'
      const start = segmentEnd(number - 1, segmentBytes)
      const commits: ScannedCommit[] = []
      scanner.startSegment()
      scanner.scan((await readFile(file)).subarray(0, Number(range.endLsn - start)), (commit) => commits.push(commit))
      await rm(file)
      for (const commit of commits) yield { ...commit, isShared: start + BigInt(commit.endOffset) <= fork }
    }
  } finally {
    await rm(dir, { recursive: true, force: true })
  }
}

/** Stored WAL never changes, so this process reads the same discarded WAL only once. */
const counted = new Map<string, DiscardedWal>()

/** Adds the number and the times of its commits to the discarded WAL of each window, if it can be read. Never throws. */
export async function addDiscardedCommits(reader: ForkReader, found: RecoveryWindows): Promise<RecoveryWindows> {
  for (const window of found.windows) {
    const { systemId, timeline, to, discarded } = window
    if (!discarded) continue
    const key = [systemId, timeline, discarded.successor, discarded.forkLsn, to.lsn].join()
    const known = counted.get(key) ?? discarded
    window.discarded = await describeCommits(reader, window, known).catch(() => known)
    counted.set(key, window.discarded)
  }
  return found
}

/** Reads the facts that `known` lacks. The newest timeline may get its first commit at any time. */
async function describeCommits(
  reader: ForkReader,
  { systemId = '', timeline, to }: RecoveryWindow,
  known: DiscardedWal,
): Promise<DiscardedWal> {
  const branch = { systemId, timeline, newest: known.successor }
  const described = { ...known }
  if (known.commits === undefined) {
    const { commits, first, last, isPartial } = await countCommits(reader, branch)
    if (commits === 0) return isPartial ? known : { ...known, commits }
    const end = isPartial ? Math.max(last, Date.parse(to.time)) : last
    Object.assign(described, { commits, isPartial, from: toIso(first), to: toIso(end) })
  }
  if (!described.commits || described.resumedAt) return described
  const resumedAt = await findResumption(reader, branch).catch(() => Number.NaN)
  return Number.isNaN(resumedAt) ? described : { ...described, resumedAt: toIso(resumedAt) }
}

const toIso = (time: number): string => new Date(time).toISOString()

/** Counts the discarded commits of a timeline. `first` and `last` are their times, in epoch milliseconds. */
async function countCommits(reader: ForkReader, branch: Branch) {
  let [commits, first, last] = [0, Number.POSITIVE_INFINITY, 0]
  let isPartial = false
  for await (const commit of readCommits(reader, branch, MAX_COUNTED_BYTES))
    if (commit === 'unread') isPartial = true
    else if (!commit.isShared) {
      commits++
      first = Math.min(first, commit.at)
      last = Math.max(last, commit.at)
    }
  return { commits, first, last, isPartial }
}
