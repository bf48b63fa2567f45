/**
 * Reads the cluster's WAL archive, plans and checks point-in-time replays, and prevents a restored cluster from writing
 * to its old archive.
 */
import { mkdir, readdir, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode, type HoldfastError, messageOf } from '../../core/errors.ts'
import {
  compareEntryRanges,
  ENTRY_RANGE_PATTERN,
  type EntryGap,
  type EntrySegment,
  parseEntryRange,
} from '../../core/wal/entry-ranges.ts'
import type { RecoveryWindows } from '../../core/wal/pitr-plan.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { toWarnings } from '../../core/warnings.ts'
import { parseJsonObject } from '../../util/network/http.ts'
import { copyLargeFile } from '../../util/concurrency/watchdog.ts'
import { readWalWithFallback } from '../../repository/try-repositories.ts'
import { fetchWal } from '../../repository/wal/fetch.ts'
import { findWalRecord, parseWalName } from '../../repository/wal/layout.ts'
import { listWalFiles } from '../../repository/wal/list.ts'
import type { ReplayStopTarget, RestoreOutput, SourceContext } from '../../driver-kit/job.ts'
import { getInventoryValue, type RaftRestoreJob } from './artifacts.ts'
import {
  buildOfflineCommand,
  type Cluster,
  listNodes,
  listReachableNodes,
  type RaftNode,
  readNodeFile,
  runOnNode,
  sh,
  writeNodeFile,
} from './client.ts'
import type { RaftClusterConfig } from './config.ts'

type RaftSource = SourceContext<RaftClusterConfig>

interface SegmentTimes {
  /** The time at which the archiver recorded the segment. The storage backend's timestamp for the file may be later. */
  archivedAt: Date
  /**
   * Every write that the cluster made up to this time is in this WAL segment or an earlier segment. If archiving was
   * delayed, this time is well before `archivedAt`.
   */
  completeUntil: Date
}

interface RaftWalArchive {
  name: string
  /** The WAL segments in the archive, sorted by entry number. */
  segments: EntrySegment[]
  /**
   * Name of the replica repository, if the archive is read from a replica instead of the primary repository. A replica
   * has WAL only up to its last replication run.
   */
  replicaRepository?: string
  /** Warnings about segments that were unreadable and were read from another repository. */
  warnings: string[]
  times(segment: EntrySegment): Promise<SegmentTimes>
  fetch(segment: EntrySegment, into: string, signal: AbortSignal): Promise<void>
}

/**
 * Returns the identifier of the configured WAL archive, as stored in manifests: the archive's name, or the path of its
 * directory.
 */
export const getArchiveName = (wal: NonNullable<RaftClusterConfig['wal']>): string =>
  'archive' in wal ? wal.archive : wal.dir

/**
 * Returns the name of the archive that the cluster currently writes to.
 * @throws TARGET_OUT_OF_RANGE if the source has no archive.
 */
function requireCurrentArchive({ wal }: RaftClusterConfig): string {
  if (wal) return getArchiveName(wal)
  throw errors.targetOutOfRange('Cannot recover to a point in time: the source has no WAL archive', {
    object: 'wal',
    next: 'restore a recovery point by its ID; to enable point-in-time recovery for future backups, set "wal" in the source',
  })
}

/**
 * Opens a WAL archive by the name recorded in a recovery point, even if the cluster now uses another archive. A name
 * that starts with `/` is a local directory.
 */
async function openArchive(
  source: RaftSource,
  name: string,
  options?: { includeReplicas?: boolean },
): Promise<RaftWalArchive> {
  if (name.startsWith('/')) return openDirectoryArchive(name)
  if (!source.archive) throw errors.unexpected('the driver has no access to its WAL archive', { object: name })
  const archive = await source.archive(name, options)
  const { files } = await listWalFiles(archive)
  const warnings: string[] = []
  return {
    name,
    warnings,
    segments: parseSegments(files),
    replicaRepository: archive.replicaRepository,
    async times(segment) {
      const { found: record } = await readWalWithFallback(archive, (replica) =>
        findWalRecord(replica, parseWalName(segment.name)),
      )
      const archivedAt = record ? new Date(record.archivedAt) : segment.archivedAt
      const writtenAt = record ? new Date(record.writtenAt) : archivedAt
      return { archivedAt, completeUntil: new Date(Math.min(writtenAt.getTime(), archivedAt.getTime())) }
    },
    async fetch(segment, into, signal) {
      const path = join(into, segment.name)
      const { found, fallback } = await readWalWithFallback(archive, (replica) =>
        fetchWal(replica, segment.name, path, signal),
      )
      if (fallback)
        warnings.push(
          `${fallback.reason}; it was read from ${fallback.replica.replicaRepository ?? 'the primary repository'}`,
        )
      if (found) return
      throw errors.targetOutOfRange(`${segment.name} was deleted from ${name} during the restore`, {
        object: segment.name,
      })
    },
  }
}

async function openDirectoryArchive(dir: string): Promise<RaftWalArchive> {
  const fileNames = await readdir(dir).catch((error: unknown) => {
    throw errors.sourceUnreachable(`Cannot read the archive ${dir}: ${messageOf(error)}`, {
      object: dir,
      next: 'mount it on the worker, or correct wal.dir',
    })
  })
  const files = await Promise.all(
    fileNames.map(async (name) => ({ name, archivedAt: (await stat(join(dir, name))).mtime })),
  )
  return {
    name: dir,
    segments: parseSegments(files),
    warnings: [],
    times: async ({ archivedAt }) => ({ archivedAt, completeUntil: archivedAt }),
    fetch: (segment, into) => copyLargeFile(join(dir, segment.name), join(into, segment.name)),
  }
}

/** Returns the segments sorted by entry number. Ignores files whose names are not a range of entries. */
export function parseSegments(files: readonly { name: string; archivedAt: Date }[]): EntrySegment[] {
  const pattern = new RegExp(ENTRY_RANGE_PATTERN)
  const segments = files.flatMap(({ name, archivedAt }) => {
    const entries = parseEntryRange(pattern, name)
    return entries ? [{ name, ...entries, archivedAt }] : []
  })
  return segments.sort(compareEntryRanges)
}

interface SegmentChain {
  /** The contiguous WAL segments to replay after the starting entry. The list ends at the first gap. */
  segments: EntrySegment[]
  /** Index of the last log entry that a replay of these segments can reach. */
  through: number
  gap?: EntryGap
}

/** Collects the contiguous segments after entry `index`. Segments from different leaders may overlap. */
export function buildSegmentChain(index: number, segments: readonly EntrySegment[]): SegmentChain {
  const chain: SegmentChain = { segments: [], through: index }
  for (const segment of segments) {
    if (segment.last <= chain.through) continue
    if (segment.first > chain.through + 1) return { ...chain, gap: { from: chain.through + 1, to: segment.first - 1 } }
    chain.segments.push(segment)
    chain.through = segment.last
  }
  return chain
}

interface WalReplayPlan extends SegmentChain {
  archive: RaftWalArchive
  completeUntil: Date
}

/**
 * Selects the archived WAL segments to replay on top of a recovery point, in order to reach the target `to` (a time or
 * `endOfLog`).
 * @throws TARGET_OUT_OF_RANGE if the recovery point is newer than the target, or if the archive has a gap that may
 *   precede the target.
 */
export async function planReplay(source: RaftSource, to: ReplayStopTarget, manifest: Manifest): Promise<WalReplayPlan> {
  requireTimeOrLatest(to)
  if (to.time !== undefined && Date.parse(to.time) < Date.parse(manifest.consistency.time))
    throw errors.targetOutOfRange(
      `Cannot recover to ${to.time} from ${manifest.id}: it was taken later, at ${manifest.consistency.time}`,
      {
        object: manifest.id,
        next: 'choose an older recovery point',
      },
    )
  const { archive, ...chain } = await findSegmentChain(source, manifest)
  const last = chain.segments.pop()
  const times = last && (await archive.times(last))
  if (times) chain.segments.push({ ...last, archivedAt: times.archivedAt })
  const completeUntil = times?.completeUntil ?? new Date(manifest.consistency.time)
  // A gap after the target may be harmless. `replayWal` decides after the replay.
  if (chain.gap && (to.time === undefined || Date.parse(to.time) >= completeUntil.getTime()))
    throw walGapError(archive.name, chain.gap)
  return { ...chain, archive, completeUntil }
}

/**
 * Finds the WAL segments that follow a recovery point. If the primary repository has a gap, also searches the replica
 * repositories, which may still have the pruned segments.
 */
async function findSegmentChain(
  source: RaftSource,
  manifest: Manifest,
): Promise<SegmentChain & { archive: RaftWalArchive }> {
  const name = getRecordedArchive(manifest)
  if (name === undefined)
    throw errors.targetOutOfRange(`Cannot replay the WAL after ${manifest.id}: it was taken without a WAL archive`, {
      object: manifest.id,
      next: 'choose a time after a backup that was taken with "wal" configured',
    })
  const index = Number(getInventoryValue(manifest, 'snapshot', 'index'))
  const primary = await openArchive(source, name)
  const archive = buildSegmentChain(index, primary.segments).gap
    ? await openArchive(source, name, { includeReplicas: true })
    : primary
  return { ...buildSegmentChain(index, archive.segments), archive }
}

const getRecordedArchive = (manifest: Manifest): string | undefined =>
  getInventoryValue(manifest, 'wal', 'archive')?.toString()

function walGapError(name: string, { from, to }: EntryGap): HoldfastError {
  return errors.targetOutOfRange(`the archive ${name} has a gap: entries ${from} to ${to} are missing`, {
    object: name,
    next: 'choose a time before the gap, or after the next recovery point; take a backup now, so that later times can be recovered',
  })
}

/**
 * Selects the newest recovery point at or before the target.
 * @throws TARGET_OUT_OF_RANGE if there is none, or if its WAL has a gap before the target.
 */
export async function selectBaseBackup(source: RaftSource, to: ReplayStopTarget, manifests: readonly Manifest[]) {
  requireTimeOrLatest(to)
  const until = to.time === undefined ? Number.POSITIVE_INFINITY : Date.parse(to.time)
  const current = requireCurrentArchive(source.config)
  // `latest` refers to the current history, so the recovery point must use the current archive.
  const [newest] = manifests
    .filter((manifest) =>
      to.endOfLog ? getRecordedArchive(manifest) === current : getRecordedArchive(manifest) !== undefined,
    )
    .filter(({ consistency }) => Date.parse(consistency.time) <= until)
    .sort((a, b) => Date.parse(b.consistency.time) - Date.parse(a.consistency.time))
  if (newest) {
    await planReplay(source, to, newest)
    return { label: newest.id, timeline: 1, pointId: newest.id }
  }
  const oldest = manifests.map(({ consistency }) => consistency.time).sort()[0] ?? 'never'
  throw errors.targetOutOfRange(
    `no recovery point with a WAL archive precedes ${to.time ?? `the end of the WAL in ${current}`}; the oldest recovery point is from ${oldest}`,
    {
      object: to.time ?? current,
      next: 'choose a later time; take a backup now, so that later times can be recovered',
    },
  )
}

function requireTimeOrLatest(to: ReplayStopTarget): void {
  if (to.time !== undefined || to.endOfLog) return
  throw errors.inputInvalid('Cannot recover to this target: Raft WAL can be replayed only to a time or to its end', {
    object: Object.keys(to)[0] ?? 'target',
    next: 'use --time, like --time 2026-01-15T12:00:00Z, or --target end-of-log',
  })
}

/**
 * Lists the contiguous ranges of entries in the WAL archive, and the gaps between them. Recovering to a time within a
 * range requires a recovery point from the same range.
 */
export async function listRecoveryWindows(source: RaftSource): Promise<RecoveryWindows> {
  const { segments, replicaRepository, times } = await openArchive(source, requireCurrentArchive(source.config))
  const windows: RecoveryWindows['windows'] = []
  const gaps: RecoveryWindows['gaps'] = []
  let through = 0
  for (const { name, first, last, archivedAt } of segments) {
    const time = archivedAt.toISOString()
    const before = windows.at(-1)
    if (!before || first > through + 1) {
      if (before)
        gaps.push({
          timeline: 1,
          missing: first - through - 1,
          counts: 'entries',
          afterWal: before.to.wal,
          beforeWal: name,
        })
      windows.push({
        timeline: 1,
        from: { lsn: `entry ${first}`, time, label: name },
        to: { lsn: '', time, wal: name },
      })
    }
    through = Math.max(through, last)
    Object.assign(windows.at(-1)?.to ?? {}, { lsn: `entry ${through}`, time, wal: name })
  }
  // In a replica repository, the listing has the time of the replication, which would overstate the window.
  for (const segment of replicaRepository === undefined ? [] : segments)
    for (const end of windows.flatMap(({ from, to }) => [from, to]))
      if (segment.name === ('wal' in end ? end.wal : end.label))
        end.time = (await times(segment)).archivedAt.toISOString()
  return { windows, gaps }
}

/**
 * Returns the path of a node's restore marker. This file contains the name of the WAL archive that the node used before
 * the restore.
 */
const restoreMarkerPath = ({ dataDir }: RaftNode): string => `${dataDir}.restored-from-archive`

/**
 * Returns the name of the cluster's WAL archive, for the manifest of a new backup. Returns a warning instead if the
 * cluster was restored and still uses the archive from before the restore. That archive mixes WAL from two histories,
 * so it must not be replayed.
 */
export async function getArchiveForBackup(node: RaftNode): Promise<{ archive?: string; warning?: string }> {
  if (!node.config.wal) return {}
  const archive = getArchiveName(node.config.wal)
  if ((await readNodeFile(node, restoreMarkerPath(node)))?.trim() !== archive) return { archive }
  return {
    warning: `Cannot recover to a point in time from this backup: the cluster was restored, and ${archive} still holds its old WAL. Configure a new archive`,
  }
}

/**
 * Checks that a restored cluster will not write to the WAL archive of the original cluster. The restored cluster reuses
 * log entry numbers, so its segment names would collide with the archived segments.
 * @throws SOURCE_UNFIT if the source's `wal` setting or a node's configuration still names the old archive.
 */
export async function requireNewArchive(cluster: Cluster, manifest: Manifest): Promise<void> {
  const old = getRecordedArchive(manifest)
  if (old === undefined || !cluster.config.wal) return
  const next = `set the source's "wal" and every node's archive_command to a new archive, and add ${old} to wal.previousArchives: older recovery points still need it`
  if (getArchiveName(cluster.config.wal) === old)
    throw errors.sourceUnfit(
      `Cannot restore ${manifest.id}: the restored cluster would mix its WAL with the old WAL in ${old}`,
      {
        object: old,
        next,
      },
    )
  const pattern = `(^|[^[:alnum:]_/-])${old.replaceAll(/[^\w/-]/g, '\\$&')}([^[:alnum:]_-]|$)`
  for (const node of await listReachableNodes(cluster)) {
    const output = await runOnNode(
      node,
      sh`if [ -d ${node.configDir} ]; then grep -rlE -e ${pattern} -- ${node.configDir} || true; fi`,
    )
    const files = output.trim().replaceAll('\n', ', ')
    if (files)
      throw errors.sourceUnfit(
        `Cannot restore: ${node.name} would write its WAL to the old archive ${old}; see ${files}`,
        {
          object: node.name,
          next,
        },
      )
  }
}

/**
 * Writes a marker file on every restored node, with the name of the WAL archive that the cluster used before the
 * restore. The marker lets later backups detect a cluster that still writes to that archive. Call this function before
 * the first node restarts.
 */
export async function markRestored(job: RaftRestoreJob): Promise<void> {
  const old = getRecordedArchive(job.manifest)
  if (old !== undefined)
    for (const node of listNodes(job)) await writeNodeFile(node, restoreMarkerPath(node), `${old}\n`)
}

/** A timestamp later than every WAL entry. It is used as the target to replay all of the WAL. */
const END_OF_TIME = '9999-12-31T23:59:59Z'

/** Returns the local directory into which WAL segments are downloaded for a replay. */
export const localWalDir = (dir: string): string => join(dir, 'wal')

/**
 * Downloads the WAL segments that follow the recovery point, and replays them offline on a restored data directory.
 *
 * @param to - The time at which the replay stops, or the end of the WAL.
 * @param target - The directories on the machine that performs the replay. `run` runs a command there and returns its
 *   standard output.
 * @throws TARGET_OUT_OF_RANGE if the archive has a gap that may precede the stop time.
 * @throws TARGET_NOT_REACHED if the archive ends before the stop time.
 * @throws INTEGRITY if the replay command fails, which indicates truncated or damaged WAL.
 */
export async function replayWal(
  job: RaftRestoreJob,
  to: ReplayStopTarget,
  target: { dataDir: string; walDir: string; prepare?(): Promise<void>; run(command: string[]): Promise<string> },
): Promise<Pick<RestoreOutput, 'stoppedAt' | 'notes' | 'warnings'>> {
  const plan = await planReplay(job, to, job.manifest)
  const { archive, segments } = plan
  await mkdir(localWalDir(job.dir), { recursive: true, mode: 0o700 })
  for (const [parts, segment] of segments.entries()) {
    job.onProgress({ phase: `fetch ${segment.name}`, parts })
    await archive.fetch(segment, localWalDir(job.dir), job.signal)
  }
  job.onProgress({ phase: 'replay' })
  await target.prepare?.()
  const command = buildOfflineCommand(
    job.config,
    target.dataDir,
    'wal-replay',
    '--wal-dir',
    target.walDir,
    '--until',
    to.time ?? END_OF_TIME,
  )
  const output = await target.run(command).catch((cause: unknown) => {
    if (!hasErrorCode(cause, 'PROCESS_FAILED')) throw cause
    const next = 'choose a time before the damaged segment, or after the next recovery point'
    throw errors.integrity(`Cannot replay the WAL in ${archive.name}: ${cause.message}`, {
      object: archive.name,
      cause,
      next,
    })
  })
  const { time, stopped_before } = parseJsonObject(output)
  // An entry after the target shows that the WAL reaches the target.
  const hasPassedTarget = stopped_before !== undefined
  if (!hasPassedTarget && to.time !== undefined) requireCompleteUntil(plan, to.time, job.manifest)
  const replicaNotes = describeReplicaWal(plan)
  const warnings = toWarnings('replica-used', ...(hasPassedTarget ? [] : replicaNotes), ...archive.warnings)
  return {
    stoppedAt: { paused: false, time: typeof time === 'string' ? time : undefined },
    notes: hasPassedTarget && replicaNotes.length > 0 ? replicaNotes : undefined,
    warnings: warnings.length > 0 ? warnings : undefined,
  }
}

function requireCompleteUntil(
  { archive, gap, segments, through, completeUntil }: WalReplayPlan,
  time: string,
  { id }: Manifest,
): void {
  if (gap) throw walGapError(archive.name, gap)
  if (segments.length > 0 && completeUntil.getTime() >= Date.parse(time)) return
  const end = segments.length > 0 ? `, last written at ${completeUntil.toISOString()}` : ''
  throw errors.targetNotReached(
    `the archive ${archive.name} ends with entry ${through}${end}; later writes up to ${time} may be missing`,
    {
      object: id,
      next: 'wait until the WAL is archived, choose an earlier time, or use --target end-of-log to replay all archived WAL',
    },
  )
}

/**
 * Returns a note for the operator that names the last available WAL entry, if the WAL was read from a replica
 * repository.
 */
function describeReplicaWal({ archive, segments, through }: WalReplayPlan): string[] {
  if (archive.replicaRepository === undefined) return []
  const end = segments.at(-1)
  const until = end ? `, archived at ${end.archivedAt.toISOString()}` : ''
  return [`the WAL was read from its replica in ${archive.replicaRepository}, which ends with entry ${through}${until}`]
}
