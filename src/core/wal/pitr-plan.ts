/**
 * Plans PostgreSQL point-in-time recovery: computes the recovery windows, and selects the base backup and timeline for
 * a target.
 */
import { errors, type HoldfastError } from '../errors.ts'
import type { TimelineSighting } from '../records/schemas.ts'
import { type DiscardedWal, findDiscardedWal } from './discarded-wal.ts'
import {
  type WalArchiveListing,
  listBranchTimelines,
  findDivergenceLsn,
  formatLsn,
  parseLsn,
  parseSegmentName,
  parseSegmentTimeline,
  type TimelineFork,
  type SegmentRange,
  listContiguousRanges,
  type WalSegmentId,
  segmentName,
  segmentNumberAt,
  listTimelineSpans,
} from './lsns.ts'

/** A recovery target. Exactly one field must be set, apart from the optional `timeline`. */
export interface RecoveryTargetSpec {
  time?: string
  lsn?: string
  xid?: string
  name?: string
  endOfLog?: boolean
  timeline?: number
}

/** The properties of a base backup that are needed to plan a point-in-time recovery. */
export interface PitrBase {
  label: string
  timeline: number
  systemId: string
  walStart: string
  walStop: string
  lsnStop: string
  /**
   * The time at which the backup ended. Backup tools record whole seconds, so the real end may be up to one second
   * later.
   */
  stoppedAt: string
  /** The first transaction ID that was still unassigned when the backup ended. */
  nextXid?: string
  /** The restore point that was created after the backup, if any. */
  restorePoint?: { name: string; lsn: string }
}

/** A range on one timeline in which every moment is recoverable. */
export interface RecoveryWindow {
  /** The system identifier of the PostgreSQL cluster. Timelines and LSNs are comparable only within one cluster. */
  systemId?: string
  timeline: number
  from: { lsn: string; time: string; label: string }
  to: { lsn: string; time: string; wal: string }
  /** True if the window consists of a single backup, because the WAL after that backup was pruned. */
  isBackupOnly?: true
  /** True if every commit up to `to.time` is stored. Otherwise that is the time of an upload, which may be much later. */
  endsAtCommit?: true
  /**
   * The time (ISO 8601) after which the timeline may hold only discarded writes, because another one has replaced it.
   */
  replacedAt?: string
  /** Set if the window ends with WAL that is outside the history of the newest timeline. */
  discarded?: DiscardedWal
}

/** Returns the time up to which a window recovers the current history of its source, in epoch milliseconds. */
export const getWindowEnd = ({ to, replacedAt = to.time }: RecoveryWindow): number =>
  Math.min(Date.parse(to.time), Date.parse(replacedAt))

interface RecoveryGap {
  timeline: number
  afterWal: string
  beforeWal: string
  missing: number
  /** `entries` if `missing` is a number of log entries. Absent if `missing` is a number of WAL segments. */
  counts?: 'entries'
  /** True if retention pruned the missing WAL on purpose. Such a gap is not a data loss. */
  expired?: true
}
/** The recoverable ranges of an archive, and the gaps between them. */
export interface RecoveryWindows {
  windows: RecoveryWindow[]
  gaps: RecoveryGap[]
  /** The system identifier of the cluster that archives now, if all recovery points belong to earlier clusters. */
  clusterWithoutBackup?: string
  /** The highest timeline of the newest cluster that has archived WAL, unless that is its first timeline. */
  newestTimeline?: TimelineSighting
  /** Set if the WAL was read from this replica repository, which may lack the end of the archive. */
  replica?: string
}

/** The base backup and timeline that were selected for a target. */
export interface PitrChoice {
  label: string
  timeline: number
  base: PitrBase
  window: RecoveryWindow
}

type TimelineCandidate = Omit<PitrChoice, 'label'>

/**
 * The maximum error of a recorded time. Backup tools and stores record whole seconds, so the real time may be up to one
 * second later.
 */
const WHOLE_SECOND_MS = 1000

/**
 * Returns the point-in-time recovery windows of a WAL archive, and the WAL gaps after the oldest backup. Each window
 * extends from the first backup in a contiguous range of WAL to the end of that range.
 *
 * @param archive - The WAL of one cluster.
 * @param bases - The backups of that cluster.
 * @param stored - The subset of `bases` that has recovery points. Only these backups start a window.
 */
export function computePitrWindows(
  archive: WalArchiveListing,
  bases: readonly PitrBase[],
  stored = bases,
): RecoveryWindows {
  const timelines = new Set(
    archive.segments.flatMap(({ wal }) => parseSegmentName(wal, archive.segmentBytes)?.timeline ?? []),
  )
  const windows: RecoveryWindow[] = []
  const gaps: RecoveryGap[] = []
  for (const timeline of [...timelines].sort((a, b) => a - b)) {
    const ranges = listContiguousRanges(timeline, archive)
    const forkSegment = listTimelineSpans(timeline, archive).at(-1)?.from ?? 0
    const oldest = Math.min(
      ...bases
        .filter((base) => isInTimelineHistory(base, timeline, archive))
        .map((base) => segmentNumber(base.walStart, archive)),
    )
    for (const [index, range] of ranges.entries()) {
      const first = listBasesInRange(range, timeline, archive, stored)[0]
      const after = ranges[index + 1]
      const expired = after && isPrunedGap(range, after, archive, bases) ? true : undefined
      if (first && range.last.number >= forkSegment)
        windows.push({
          ...buildWindow(timeline, range, first, archive),
          isBackupOnly: expired,
          discarded: after ? undefined : findDiscardedWal(timeline, range, archive),
        })
      if (!after || after.first.number < forkSegment || after.first.number < oldest || isAbandoned(after, archive))
        continue
      gaps.push({
        timeline,
        missing: after.first.number - segmentNumberAt(range.endLsn, archive.segmentBytes),
        afterWal: segmentName(range.last, archive.segmentBytes),
        beforeWal: segmentName(after.first, archive.segmentBytes),
        expired,
      })
    }
  }
  return { windows, gaps: [...gaps, ...findGapAtEnd(archive)] }
}

/** Returns the gap that damage has left at the end of the newest timeline. No later segment reveals such a gap. */
function findGapAtEnd(archive: WalArchiveListing): RecoveryGap[] {
  const { unreadable, segments, segmentBytes } = archive
  const beforeWal = unreadable?.at(-1)
  if (beforeWal === undefined || segments.some(({ wal }) => wal > beforeWal)) return []
  const timeline = parseSegmentTimeline(beforeWal)
  const range = listContiguousRanges(timeline, archive).at(-1)
  if (!range) return []
  const missing = segmentNumber(beforeWal, archive) - segmentNumberAt(range.endLsn, segmentBytes) + 1
  return [{ timeline, missing, afterWal: segmentName(range.last, segmentBytes), beforeWal }]
}

/**
 * Selects the base backup and timeline for a target: the newest backup that ended before the target and has contiguous
 * WAL up to it.
 *
 * @param options - With `systemId`, only the backups of that database system are considered.
 * @throws INPUT_INVALID if the target is malformed.
 * @throws NOT_FOUND if no backup exists.
 * @throws TARGET_OUT_OF_RANGE if the target is not recoverable. The message names the recoverable range.
 * @throws TARGET_AMBIGUOUS if several timelines differ at the target, if only a replaced timeline reaches it, or if all
 *   backups belong to another database system.
 */
export function choosePitrBase(
  all: readonly PitrBase[],
  target: RecoveryTargetSpec,
  archive: WalArchiveListing,
  options: { systemId?: string } = {},
): PitrChoice {
  const goal = parseRecoveryTarget(target)
  const bases = filterBySystemId(all, options.systemId)
  const timelines = target.timeline === undefined ? listBranchTimelines(archive) : [target.timeline]
  const found = timelines.flatMap((timeline) => findCandidates(goal, timeline, archive, bases))
  // If a child's copy of the segment with the fork is lost, its parent has the only copy, but is not a second history.
  const isAncestorOf = ({ timeline: own, window }: TimelineCandidate, timeline: number) =>
    (goal.kind === 'time' || goal.kind === 'endOfLog') &&
    archive.histories[timeline]?.some((fork) => fork.timeline === own && parseLsn(window.to.lsn) <= parseLsn(fork.lsn))
  const candidates = found.filter((parent) => !found.some(({ timeline }) => isAncestorOf(parent, timeline)))

  // Timelines that have not diverged at the target yield the same state. For a time, the newest is kept, because a copy
  // of the archive has later upload times, which make a time after a fork look like one before it.
  const listPreferred = (index: number) =>
    goal.kind === 'time' ? candidates.slice(index + 1) : candidates.slice(0, index)
  const [only, ...others] = candidates.filter(
    (branch, index) =>
      !listPreferred(index).some(({ timeline }) => isBeforeFork(goal, branch.timeline, timeline, archive)),
  )
  if (!only) throw outOfRangeError(target, bases, archive, timelines)
  if (others.length > 0) throw ambiguousTargetError(target, [only, ...others])
  // The timeline that replaced it has a gap, but has received WAL more recently.
  const successor = timelines.findLast(
    (timeline) =>
      timeline > only.timeline &&
      !candidates.some((candidate) => candidate.timeline === timeline) &&
      !isBeforeFork(goal, only.timeline, timeline, archive) &&
      !(goal.kind === 'time' && isAncestorOf(only, timeline)) &&
      archive.segments.some(
        ({ wal, storedAt }) => parseSegmentTimeline(wal) === timeline && storedAt > only.window.to.time,
      ),
  )
  if (successor) throw replacedTimelineError(target, only, successor)
  return { ...only, label: only.base.label }
}

/** A parsed point-in-time recovery target. `at` is in epoch milliseconds. */
type ParsedTarget =
  | { kind: 'time'; at: number }
  | { kind: 'lsn'; lsn: bigint }
  | { kind: 'xid'; xid: bigint }
  | { kind: 'name'; name: string }
  | { kind: 'endOfLog' }

/**
 * Validates and parses a recovery target.
 *
 * @throws INPUT_INVALID unless exactly one well-formed target is set. A time must include its UTC offset.
 */
export function parseRecoveryTarget(target: RecoveryTargetSpec): ParsedTarget {
  const named = (['time', 'lsn', 'xid', 'name'] as const).filter((key) => target[key] !== undefined)
  if (named.length + (target.endOfLog ? 1 : 0) !== 1)
    throw invalidTargetError('a target needs exactly one of time, lsn, xid, name, endOfLog')
  if (target.time !== undefined) {
    const at = Date.parse(target.time)
    if (!/T.*(Z|[+-]\d\d:?\d\d)$/.test(target.time) || Number.isNaN(at))
      throw invalidTargetError(`"${target.time}" is not a time with its offset`)
    return { kind: 'time', at }
  }
  if (target.lsn !== undefined) return { kind: 'lsn', lsn: parseLsn(target.lsn) }
  if (target.xid !== undefined) {
    if (!/^\d{1,20}$/.test(target.xid)) throw invalidTargetError(`"${target.xid}" is not a transaction ID`)
    return { kind: 'xid', xid: BigInt(target.xid) }
  }
  if (target.name !== undefined) return { kind: 'name', name: target.name }
  return { kind: 'endOfLog' }
}

/**
 * Finds a base backup from which WAL replay along `timeline` can reach the recovery target, preferring the newest.
 * Returns a list with that one candidate, or an empty list if there is none.
 */
function findCandidates(
  goal: ParsedTarget,
  timeline: number,
  archive: WalArchiveListing,
  bases: readonly PitrBase[],
): TimelineCandidate[] {
  const ranges = listContiguousRanges(timeline, archive)
  let oldestBase: TimelineCandidate | undefined
  for (const range of ranges.toReversed()) {
    const usable = listBasesInRange(range, timeline, archive, bases)
    const [first] = usable
    if (!first) continue
    const window = buildWindow(timeline, range, first, archive)
    const base = selectBaseInRange(goal, usable, range, range === ranges.at(-1))
    if (base) return [{ timeline, base, window }]
    oldestBase ??= { timeline, base: first, window }
  }
  // The position of a transaction ID or of a restore point that Holdfast did not create is unknown. The oldest backup
  // of the newest WAL range is the most likely to precede such a target.
  return oldestBase && (goal.kind === 'xid' || goal.kind === 'name') ? [oldestBase] : []
}

function selectBaseInRange(
  goal: ParsedTarget,
  usable: PitrBase[],
  range: SegmentRange,
  isLastRange: boolean,
): PitrBase | undefined {
  switch (goal.kind) {
    case 'time':
      if (goal.at >= Date.parse(range.lastStoredAt) + WHOLE_SECOND_MS) return undefined
      return usable.findLast((base) => Date.parse(base.stoppedAt) + WHOLE_SECOND_MS <= goal.at)
    case 'lsn':
      if (goal.lsn > range.endLsn) return undefined
      return usable.findLast((base) => parseLsn(base.lsnStop) <= goal.lsn)
    // The end of the log is only reachable in the last range. Otherwise replay would stop at a gap and treat it as the
    // end of the WAL.
    case 'endOfLog':
      return isLastRange ? usable.at(-1) : undefined
    // A backup certainly precedes the commit only if it ended before the transaction ID was assigned.
    case 'xid':
      return usable.findLast((base) => base.nextXid !== undefined && BigInt(base.nextXid) <= goal.xid)
    case 'name':
      return usable.findLast((base) => base.restorePoint?.name === goal.name)
  }
}

function isBeforeFork(goal: ParsedTarget, first: number, other: number, archive: WalArchiveListing): boolean {
  const divergence = findDivergenceLsn(first, other, archive.histories)
  if (divergence === undefined) return false
  if (goal.kind === 'lsn') return goal.lsn <= divergence
  if (goal.kind !== 'time') return false
  // The listing lacks the time of the fork, but it is later than the time at which the preceding segment was archived.
  const before = archive.segments.filter(
    ({ wal }) =>
      parseSegmentName(wal, archive.segmentBytes)?.number === segmentNumberAt(divergence, archive.segmentBytes) - 1,
  )
  return before.some(({ storedAt }) => goal.at <= Date.parse(storedAt))
}

/**
 * Returns the base backups that can be recovered on `timeline` with the WAL segments in `range`, sorted by end LSN. A
 * backup qualifies if it was taken on that timeline or an ancestor before the fork, and the range includes all WAL
 * written during the backup.
 */
export function listBasesInRange<Base extends PitrBase>(
  range: SegmentRange,
  timeline: number,
  archive: WalArchiveListing,
  bases: readonly Base[],
): Base[] {
  return bases
    .filter(
      (base) =>
        isInTimelineHistory(base, timeline, archive) &&
        segmentNumber(base.walStart, archive) >= range.first.number &&
        segmentNumber(base.walStop, archive) <= range.last.number,
    )
    .sort((a, b) => (parseLsn(a.lsnStop) < parseLsn(b.lsnStop) ? -1 : 1))
}

/** True if the backup is on the timeline, or ended on an ancestor timeline before the fork. */
export function isInTimelineHistory(base: PitrBase, timeline: number, { histories }: WalArchiveListing): boolean {
  if (base.timeline === timeline) return true
  const fork = histories[timeline]?.find((ancestor) => ancestor.timeline === base.timeline)
  return fork !== undefined && parseLsn(base.lsnStop) <= parseLsn(fork.lsn)
}

/**
 * Returns true if the range starts after a child timeline forked, and archiving continued on that child. An old primary
 * leaves such a range in a repository that it could not reach for a while. The gap before the range does not affect the
 * current history.
 */
function isAbandoned(
  { first, lastStoredAt }: SegmentRange,
  { segments, histories, segmentBytes }: WalArchiveListing,
): boolean {
  const hasForked = ({ timeline, lsn }: TimelineFork) =>
    timeline === first.timeline && segmentNumberAt(parseLsn(lsn), segmentBytes) <= first.number
  return segments.some(
    ({ wal, storedAt }) => storedAt > lastStoredAt && histories[parseSegmentTimeline(wal)]?.some(hasForked),
  )
}

/**
 * Returns true if a gap in the archived WAL was caused by retention, and not by an archiving failure.
 *
 * Retention deletes the WAL between backups, so such a gap extends exactly from the end of one backup to the start of
 * another. An archiving failure cannot leave that pattern, because a backup succeeds only after some later WAL has been
 * archived.
 */
function isPrunedGap(
  range: SegmentRange,
  after: SegmentRange,
  archive: WalArchiveListing,
  bases: readonly PitrBase[],
): boolean {
  const at = (name: 'walStart' | 'walStop', segment: WalSegmentId) =>
    bases.some((base) => base[name] === segmentName(segment, archive.segmentBytes))
  return at('walStop', range.last) && at('walStart', after.first)
}

function buildWindow(
  timeline: number,
  range: SegmentRange,
  first: PitrBase,
  archive: WalArchiveListing,
): RecoveryWindow {
  return {
    timeline,
    from: { lsn: first.lsnStop, time: first.stoppedAt, label: first.label },
    to: {
      lsn: formatLsn(range.endLsn),
      time: range.lastStoredAt,
      wal: segmentName(range.last, archive.segmentBytes),
    },
  }
}

function segmentNumber(wal: string, archive: WalArchiveListing): number {
  const segment = parseSegmentName(wal, archive.segmentBytes)
  if (!segment) throw errors.integrity(`"${wal}" is not the name of a WAL segment`, { object: wal })
  return segment.number
}

function filterBySystemId(all: readonly PitrBase[], systemId: string | undefined): PitrBase[] {
  const bases = all.filter((base) => systemId === undefined || base.systemId === systemId)
  if (bases.length > 0) return bases
  const other = all[0]
  if (!other)
    throw errors.notFound('Cannot recover to a point in time: there is no backup to start from', {
      next: 'holdfast backup <source>',
    })
  throw errors.targetAmbiguous(`the backups belong to the database system ${other.systemId}, not to ${systemId}`, {
    object: other.label,
    next: 'choose the recovery point to start from',
    details: { expected: systemId, found: other.systemId },
  })
}

/** Returns the earliest time target that certainly follows a backup with the recorded end time `stoppedAt`. */
export const firstTimeAfter = (stoppedAt: string): string =>
  new Date(Date.parse(stoppedAt) + WHOLE_SECOND_MS).toISOString()

/**
 * Returns the first whole second of a window that a restore accepts as its target (ISO 8601). Returns the end of the
 * backup if the window is too short to have one.
 */
export function getWindowStart({ from, to }: Pick<RecoveryWindow, 'from' | 'to'>): string {
  const start = Math.ceil(Date.parse(firstTimeAfter(from.time)) / WHOLE_SECOND_MS) * WHOLE_SECOND_MS
  return start > Date.parse(to.time) ? from.time : new Date(start).toISOString().replace('.000Z', 'Z')
}

function outOfRangeError(
  target: RecoveryTargetSpec,
  bases: PitrBase[],
  archive: WalArchiveListing,
  timelines: number[],
): HoldfastError {
  const { windows, gaps } = computePitrWindows(archive, bases)
  const shown = windows.filter((window) => timelines.includes(window.timeline) && !window.isBackupOnly)
  const first = shown[0]?.from
  const last = shown.at(-1)?.to
  const range =
    first && last
      ? `the first recoverable moment is ${firstTimeAfter(first.time)} (${first.lsn}), the last ${last.time} (${last.lsn})`
      : 'there is no backup with its WAL'
  const ancestors = new Set(
    timelines.flatMap((timeline) => listTimelineSpans(timeline, archive).map((span) => span.timeline)),
  )
  const missing = gaps
    .filter((gap) => ancestors.has(gap.timeline) && !gap.expired)
    .map((gap) => `${gap.missing} WAL segments between ${gap.afterWal} and ${gap.beforeWal} are missing`)
  const prunedNote = windows.some((window) => window.isBackupOnly)
    ? ['before that, only individual recovery points can be restored']
    : []
  return errors.targetOutOfRange(
    [`Cannot recover to ${describeTarget(target)}: ${range}`, ...missing, ...prunedNote].join('; '),
    {
      object: describeTarget(target),
      details: { windows, gaps },
    },
  )
}

/** The details of a TARGET_AMBIGUOUS error that is about timelines. */
export interface TimelineAmbiguity {
  systemId: string
  /** The timelines that may reach the target, in ascending order. */
  timelines: number[]
  /** The timeline that has replaced them, if it cannot reach the target. */
  successor?: number
}

function ambiguousTargetError(target: RecoveryTargetSpec, branches: TimelineCandidate[]): HoldfastError {
  const timelines = branches.map((branch) => branch.timeline)
  return errors.targetAmbiguous(
    `${describeTarget(target)} is on the timelines ${timelines.join(' and ')}, which differ at that moment`,
    {
      object: describeTarget(target),
      next: `add --target timeline=${timelines.at(-1)} for the newest history, or --target timeline=${timelines.slice(0, -1).join(' or ')} for the writes that a restore or failover discarded`,
      details: { timelines, systemId: branches[0]?.base.systemId, windows: branches.map((branch) => branch.window) },
    },
  )
}

const replacedTimelineError = (
  target: RecoveryTargetSpec,
  { timeline, base }: TimelineCandidate,
  successor: number,
): HoldfastError =>
  errors.targetAmbiguous(
    `${describeTarget(target)} can be reached only on timeline ${timeline}, which timeline ${successor} has replaced`,
    {
      object: describeTarget(target),
      next: `use a repository that has all WAL of timeline ${successor}, or add --target timeline=${timeline} for the writes that a restore or failover discarded`,
      details: { timelines: [timeline], systemId: base.systemId, successor },
    },
  )

/** Formats a target for a message, such as `lsn 0/3000148 on timeline 2`. */
export function describeTarget(target: RecoveryTargetSpec): string {
  const { timeline, endOfLog, ...rest } = target
  const moment = endOfLog
    ? 'the latest state'
    : Object.entries(rest)
        .filter(([, value]) => value !== undefined)
        .map(([key, value]) => `${key} ${value}`)
        .join(', ')
  return timeline === undefined ? moment : `${moment} on timeline ${timeline}`
}

function invalidTargetError(message: string): HoldfastError {
  return errors.inputInvalid(message, {
    object: 'target',
    next: 'for example {"time": "2025-10-18T21:45:30+00:00"}, {"lsn": "0/3000148"} or {"endOfLog": true}',
  })
}

/**
 * Returns the target up to which a restore of a recovery point replays WAL, or undefined if its options ask for no
 * replay.
 */
export function toWalTarget({
  time,
  endOfLog,
}: Pick<RecoveryTargetSpec, 'time' | 'endOfLog'>): RecoveryTargetSpec | undefined {
  if (endOfLog) return { endOfLog }
  return time === undefined ? undefined : { time }
}
