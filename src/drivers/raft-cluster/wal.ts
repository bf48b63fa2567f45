/** Reads the cluster's WAL archive, plans and checks point-in-time replays, and keeps the histories before and after a restore apart. */
import { mkdir, readdir, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { compareEntryRanges, type EntryGap, type LogSegment, parseEntryRange } from '../../core/log-segments.ts'
import type { RecoveryWindows } from '../../core/pitr-plan.ts'
import type { Manifest } from '../../core/records.ts'
import { copyLargeFile } from '../../process/watchdog.ts'
import { type ArchivedWalFile, listWalFiles } from '../../repository/wal/list.ts'
import { fetchWal, readWalWithFallback } from '../../repository/wal/fetch.ts'
import { findWalRecord, parseWalName } from '../../repository/wal/layout.ts'
import type { DriverDependencies } from '../legacy.ts'
import type { ReplayStopTarget, RestoreOutput } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  getShellError,
  listNodes,
  type RaftContext,
  type RaftNode,
  readNodeFile,
  runOnNode,
  shellLine,
  siblingPath,
  writeNodeFile,
} from './client.ts'
import { DEFAULT_SEGMENT_PATTERN, type RaftClusterConfig } from './config.ts'
import { getInventoryValue } from './artifacts.ts'

export interface SegmentTimes {
  /** When the archiver recorded the segment. The store's own timestamp may be later. */
  archivedAt: Date
  /** All entries up to this time are in this segment or earlier ones. It is well before `archivedAt` if archiving was delayed. */
  wholeUntil: Date
}

export interface RaftWalArchive {
  name: string
  /** Sorted by entry number. */
  segments: LogSegment[]
  /** Name of the replica repository, if it is read instead of the primary. Its WAL ends at the last replication run. */
  copyIn?: string
  /** Warnings about segments that were unreadable and were read from another repository. */
  damaged: string[]
  times(segment: LogSegment): Promise<SegmentTimes>
  fetch(segment: LogSegment, into: string, signal: AbortSignal): Promise<void>
}

type WalConfig = NonNullable<RaftClusterConfig['wal']>

/** Returns the archive name that recovery points record. Each history needs its own archive, because segment names do not identify it. */
export const getArchiveName = (wal: WalConfig): string => ('archive' in wal ? wal.archive : wal.dir)

export const getSegmentPattern = (wal: RaftClusterConfig['wal']): string => wal?.names ?? DEFAULT_SEGMENT_PATTERN

type ArchiveContext = Pick<RaftContext, 'config' | 'archive'>

/** Opens an archive by its recorded name, which may predate a restore. A name that starts with `/` is a local directory. */
export async function openArchive(
  { config, archive }: ArchiveContext,
  name: string,
  options?: { together?: boolean },
): Promise<RaftWalArchive> {
  const names = getSegmentPattern(config.wal)
  return name.startsWith('/') ? openDirectoryArchive(name, names) : openRepositoryArchive(name, names, archive, options)
}

/**
 * Returns the name of the archive that the cluster currently writes to.
 * @throws TARGET_OUT_OF_RANGE if the source has no archive.
 */
export function requireCurrentArchive({ wal }: Pick<RaftClusterConfig, 'wal'>): string {
  if (wal) return getArchiveName(wal)
  throw errors.targetOutOfRange('Cannot recover to a point in time: the source has no archive of its log', {
    object: 'wal',
    next: 'restore a recovery point by its id; to recover to any moment in the future, set wal of the source',
  })
}

async function openRepositoryArchive(
  name: string,
  names: string,
  open: DriverDependencies['archive'],
  options?: { together?: boolean },
): Promise<RaftWalArchive> {
  if (!open) throw errors.unexpected('the driver has no access to its log archive', { object: name })
  const archive = await open(name, options)
  const { held } = await listWalFiles(archive)
  const damaged: string[] = []
  return {
    name,
    damaged,
    segments: parseSegments(names, held),
    ...(archive.copyIn !== undefined && { copyIn: archive.copyIn }),
    async times(segment) {
      const { found: record } = await readWalWithFallback(archive, (place) => findWalRecord(place, parseWalName(segment.name)))
      const archivedAt = record ? new Date(record.archivedAt) : segment.archivedAt
      const writtenAt = record?.writtenAt === undefined ? archivedAt : new Date(record.writtenAt)
      return { archivedAt, wholeUntil: new Date(Math.min(writtenAt.getTime(), archivedAt.getTime())) }
    },
    async fetch(segment, into, signal) {
      const path = join(into, segment.name)
      const { found, instead } = await readWalWithFallback(archive, (place) => fetchWal(place, segment.name, path, signal))
      if (instead) damaged.push(`${instead.why}; it was read from ${instead.replica.copyIn ?? 'its own repository'}`)
      if (found) return
      throw errors.targetOutOfRange(`${segment.name} was removed from ${name} meanwhile`, { object: segment.name })
    },
  }
}

async function openDirectoryArchive(dir: string, names: string): Promise<RaftWalArchive> {
  const fileNames = await readdir(dir).catch((error: unknown) => {
    throw errors.sourceUnreachable(`Cannot read the archive ${dir}: ${messageOf(error)}`, {
      object: dir,
      next: 'mount it on the worker, or correct wal.dir',
    })
  })
  const segments = await Promise.all(fileNames.map(async (name) => parseSegment(names, name, (await stat(join(dir, name))).mtime)))
  return {
    name: dir,
    segments: sortSegments(segments),
    damaged: [],
    times: async ({ archivedAt }) => ({ archivedAt, wholeUntil: archivedAt }),
    fetch: (segment, into) => copyLargeFile(join(dir, segment.name), join(into, segment.name)),
  }
}

function parseSegment(names: string, name: string, archivedAt: Date): LogSegment | undefined {
  const entries = parseEntryRange(new RegExp(names), name)
  return entries && { name, ...entries, archivedAt }
}

/** Returns the segments sorted by entry number. Ignores files whose names do not match the pattern. */
export const parseSegments = (names: string, held: readonly ArchivedWalFile[]): LogSegment[] =>
  sortSegments(held.map(({ name, archivedAt }) => parseSegment(names, name, archivedAt)))

const sortSegments = (segments: readonly (LogSegment | undefined)[]): LogSegment[] =>
  segments.filter((segment) => segment !== undefined).sort(compareEntryRanges)

export interface SegmentChain {
  /** Segments with entries after the start entry, up to the first gap. */
  segments: LogSegment[]
  /** The last reachable entry. */
  through: number
  gap?: EntryGap
}

/** Collects the contiguous segments after entry `index`. Segments from different leaders may overlap. */
export function buildSegmentChain(index: number, segments: readonly LogSegment[]): SegmentChain {
  const chain: SegmentChain = { segments: [], through: index }
  for (const segment of segments) {
    if (segment.last <= chain.through) continue
    if (segment.first > chain.through + 1) return { ...chain, gap: { from: chain.through + 1, to: segment.first - 1 } }
    chain.segments.push(segment)
    chain.through = segment.last
  }
  return chain
}

export interface WalReplayPlan extends SegmentChain {
  archive: RaftWalArchive
  wholeUntil: Date
}

/**
 * Plans the replay from a recovery point to a target.
 * @throws TARGET_OUT_OF_RANGE if the recovery point is newer than the target, or if entries before the target may be missing.
 */
export async function planReplay(from: ArchiveContext, to: ReplayStopTarget, manifest: Manifest): Promise<WalReplayPlan> {
  requireTimeOrLatest(to)
  if (to.time !== undefined && Date.parse(to.time) < Date.parse(manifest.consistency.time))
    throw errors.targetOutOfRange(`Cannot recover to ${to.time} from ${manifest.id}: it is newer, from ${manifest.consistency.time}`, {
      object: manifest.id,
      next: 'choose an older recovery point',
    })
  const { archive, ...chain } = await findSegmentChain(from, manifest)
  const last = chain.segments.pop()
  const times = last && (await archive.times(last))
  if (times) chain.segments.push({ ...last, archivedAt: times.archivedAt })
  const wholeUntil = times?.wholeUntil ?? new Date(manifest.consistency.time)
  // A gap after the target may be harmless. `requireTargetReached` decides after the replay.
  if (chain.gap && (to.time === undefined || Date.parse(to.time) >= wholeUntil.getTime())) throw walGapError(archive.name, chain.gap)
  return { ...chain, archive, wholeUntil }
}

/**
 * Finds the segments after a recovery point. On a gap, also searches the replicas, which may retain segments that the primary has pruned.
 */
async function findSegmentChain(from: ArchiveContext, manifest: Manifest): Promise<SegmentChain & Pick<WalReplayPlan, 'archive'>> {
  const [name, index] = [requireRecordedArchive(manifest), Number(getInventoryValue(manifest, 'snapshot', 'index'))]
  const archive = await openArchive(from, name)
  const chain = buildSegmentChain(index, archive.segments)
  if (!chain.gap) return { ...chain, archive }
  const whole = await openArchive(from, name, { together: true })
  return { ...buildSegmentChain(index, whole.segments), archive: whole }
}

/** Returns a note on where the WAL ends if it was read from a replica. */
export function describeReplicaWal({ archive, segments, through }: WalReplayPlan): string[] {
  if (archive.copyIn === undefined) return []
  const end = segments.at(-1)
  const until = end ? `, archived at ${end.archivedAt.toISOString()}` : ''
  return [`the log was read from its copy in ${archive.copyIn}, which ends with entry ${through}${until}`]
}

function requireRecordedArchive(manifest: Manifest): string {
  const own = getInventoryValue(manifest, 'wal', 'archive')
  if (typeof own === 'string') return own
  throw errors.targetOutOfRange(`Cannot replay the log after ${manifest.id}: it was taken without a log archive`, {
    object: manifest.id,
    next: 'choose a moment after a backup that was taken with wal set',
  })
}

function walGapError(name: string, { from, to }: EntryGap): HoldfastError {
  return errors.targetOutOfRange(`the archive ${name} has a gap: entries ${from} to ${to} are missing`, {
    object: name,
    next: 'choose a moment before the gap, or after the next recovery point; back up now, so that later moments can be recovered',
  })
}

/**
 * Selects the newest recovery point at or before the target.
 * @throws TARGET_OUT_OF_RANGE if there is none, or if its WAL has a gap before the target.
 */
export async function selectBaseBackup(from: ArchiveContext, to: ReplayStopTarget, manifests: readonly Manifest[]): Promise<Manifest> {
  requireTimeOrLatest(to)
  const until = to.time === undefined ? Number.POSITIVE_INFINITY : Date.parse(to.time)
  const now = requireCurrentArchive(from.config)
  const [newest] = manifests
    .filter((manifest) => {
      const own = getInventoryValue(manifest, 'wal', 'archive')
      // `latest` refers to the current history, so the recovery point must use the current archive.
      return Date.parse(manifest.consistency.time) <= until && (to.latest ? own === now : own !== undefined)
    })
    .sort((a, b) => Date.parse(b.consistency.time) - Date.parse(a.consistency.time))
  if (newest) {
    await planReplay(from, to, newest)
    return newest
  }
  const oldest = manifests.map(({ consistency }) => consistency.time).sort()[0] ?? 'never'
  throw errors.targetOutOfRange(
    `no recovery point with an archive of its log is as old as ${to.time ?? `the log in ${now}`}; the oldest of any is of ${oldest}`,
    { object: to.time ?? now, next: 'choose a later moment; back up now, so that later moments can be recovered' },
  )
}

export function requireTimeOrLatest(to: ReplayStopTarget): void {
  if (to.time !== undefined || to.latest) return
  throw errors.inputInvalid('Cannot recover to this target: a Raft log is replayed to a time, or to its end', {
    object: Object.keys(to)[0] ?? 'target',
    next: 'use --time, like --time 2026-01-15T12:00:00Z, or --end-of-log',
  })
}

/** Downloads all segments of a replay into a directory. */
export async function fetchSegments(
  { archive, segments }: WalReplayPlan,
  into: string,
  { signal, onProgress }: DriverContext,
): Promise<void> {
  await mkdir(into, { recursive: true, mode: 0o700 })
  for (const [parts, segment] of segments.entries()) {
    onProgress({ phase: `fetch ${segment.name}`, parts })
    await archive.fetch(segment, into, signal)
  }
}

/** Returns the contiguous ranges of the archive and the gaps between them. A recovery needs a recovery point from within the range. */
export function computeRecoveryWindows({ segments }: RaftWalArchive): RecoveryWindows {
  const windows: RecoveryWindows['windows'] = []
  const gaps: RecoveryWindows['gaps'] = []
  let through = 0
  for (const { name, first, last, archivedAt } of segments) {
    const time = archivedAt.toISOString()
    const before = windows.at(-1)
    if (!before || first > through + 1) {
      if (before) gaps.push({ timeline: 1, missing: first - through - 1, counts: 'entries', afterWal: before.to.wal, beforeWal: name })
      windows.push({ timeline: 1, from: { lsn: `entry ${first}`, time, label: name }, to: { lsn: '', time, wal: name } })
    }
    through = Math.max(through, last)
    Object.assign(windows.at(-1)?.to ?? {}, { lsn: `entry ${through}`, time, wal: name })
  }
  return { windows, gaps }
}

/**
 * Path of the file that names the archive a node used before it was restored. A restored cluster reuses entry numbers, and segment names do
 * not reveal that, so it must not continue the old archive.
 */
const restoreMarkerPath = (node: RaftNode): string => siblingPath(node, 'restored-from-archive')

/** Returns the archive to record in a new recovery point. Returns a warning instead if the archive predates a restore of the cluster. */
export async function getArchiveForBackup(
  { config }: RaftContext,
  node: RaftNode,
  signal: AbortSignal,
): Promise<{ archive?: string; warning?: string }> {
  if (!config.wal) return {}
  const archive = getArchiveName(config.wal)
  const before = (await readNodeFile(node, restoreMarkerPath(node), signal))?.trim()
  if (before !== archive) return { archive }
  return {
    warning: `Cannot recover to a point in time from this backup: the cluster was restored, and ${archive} still has its old log. Set another archive`,
  }
}

/**
 * Checks that neither the source nor any node's configuration still names the recovery point's archive.
 * @throws SOURCE_UNFIT if the restored cluster would write to that archive.
 */
export async function requireNewArchive({ config }: RaftContext, manifest: Manifest): Promise<void> {
  const old = getInventoryValue(manifest, 'wal', 'archive')
  if (typeof old !== 'string' || !config.wal) return
  const next = `set wal of the source and archive_command of every node to a new archive, and add ${old} to wal.earlier: older recovery points still need it`
  if (getArchiveName(config.wal) === old)
    throw errors.sourceUnfit(`Cannot restore ${manifest.id}: the restored cluster would mix its log with the one in ${old}`, {
      object: old,
      next,
    })
  const word = `(^|[^[:alnum:]_/-])${old.replaceAll(/[^\w/-]/g, '\\$&')}([^[:alnum:]_-]|$)`
  for (const node of listNodes(config)) {
    if ((await getShellError(node)) !== undefined) continue
    const found = await runOnNode(
      node,
      `if [ -d ${shellLine(node.configDir)} ]; then grep -rlE ${shellLine('-e', word)} ${shellLine('--', node.configDir)} || true; fi`,
    )
    if (found.trim() !== '')
      throw errors.sourceUnfit(
        `Cannot restore: ${node.name} would archive its log into ${old} again: ${found.trim().split('\n').join(', ')}`,
        { object: node.name, next },
      )
  }
}

/** Records the old archive's name on every node. Call it before the first node restarts. */
export async function markRestored({ config }: RaftContext, manifest: Manifest, signal?: AbortSignal): Promise<void> {
  const old = getInventoryValue(manifest, 'wal', 'archive')
  if (typeof old !== 'string') return
  for (const node of listNodes(config)) await writeNodeFile(node, restoreMarkerPath(node), `${old}\n`, signal)
}

/** A replay target later than every entry. */
const END_OF_TIME = '9999-12-31T23:59:59Z'
export const getReplayUntil = (to: ReplayStopTarget): string => to.time ?? END_OF_TIME

export type ReplayStop = NonNullable<RestoreOutput['stoppedAt']>

/** Converts a failed replay to INTEGRITY, because a retry cannot fix truncated or damaged WAL. */
export function toReplayError(error: unknown, { archive }: WalReplayPlan, signal: AbortSignal): unknown {
  if (signal.aborted || !(error instanceof HoldfastError) || error.code !== 'PROCESS_FAILED') return error
  return errors.integrity(`Cannot replay the log in ${archive.name}: ${error.message}`, {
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
      throw errors.targetNotReached(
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
