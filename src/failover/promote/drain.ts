/**
 * Preserves the last WAL of the old primary: archives the remaining segments and waits for the standby to replay them.
 */
import { readdir, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import { formatLsn, parseLsn, parseSegmentTimeline, type TimelineFork } from '../../core/wal/lsns.ts'
import { queryValue } from '../../postgres/connection/client.ts'
import { CommitScanner } from '../../postgres/replication/commit-scanner.ts'
import { run } from '../../util/process/run.ts'
import { becomesTrue, until } from '../../util/concurrency/wait.ts'
import { ifMissing, pathExists } from '../../util/filesystem/missing-files.ts'
import { type ArchivePush, listUnarchivedWal, markArchived } from '../archive-status.ts'
import { adviseOnPausedReplay } from '../checks/standby-settings.ts'
import { readSiteControlData, type SiteControlData, withControlFileDir } from '../control-data.ts'
import { listSitePids, querySite, readPosition, type Site, withSite } from '../site.ts'
import {
  type ArchiveGet,
  collectSegments,
  holdsSegment,
  parseStopLsn,
  readSegmentBytes,
  SEGMENT_NAME,
  segmentNameAt,
  segmentStart,
  findLastSharedTimeline,
} from '../../postgres/replication/wal-files.ts'
import { endRecoveryConflicts, readTimelineBranchPoint } from './promote.ts'
import { createProcessTempDir } from '../../util/filesystem/process-temp-dir.ts'

interface DrainResult {
  /**
   * False if the old primary's pg_wal directory cannot be read. `reason` then has the error. Any WAL that was neither
   * archived nor streamed to the standby is unavailable in that case.
   */
  reachable: boolean
  reason?: string
  /** Files that this call archived, oldest first. */
  segments: string[]
  /**
   * The name of the old primary's last, partly filled WAL segment. Once this segment is archived, the old primary must
   * not restart as a primary: it would add records to the segment, and the archived copy would lack them.
   */
  partial?: string
  /** Start of the old primary's last WAL record. A standby that has replayed past it has lost no data. */
  lastRecord?: string
  timeline?: number
}

/** Options of `drainArchive`. */
export interface DrainOptions {
  /**
   * True if the promoted standby has received all WAL of the old primary. The old primary's last, partly filled segment
   * is then not archived, because the standby archives the same records on its new timeline. With both copies in the
   * archive, a recovery could not tell which timeline has the latest state.
   */
  arrived?: boolean
}

/**
 * Archives the remaining WAL of a stopped site: first the files that are marked ready, then the segments from the last
 * checkpoint to the end. Safe to retry. Errors of the archive command are rethrown.
 *
 * @throws FENCE_UNVERIFIED if the site is still running.
 */
export async function drainArchive(
  site: Site,
  push: ArchivePush,
  { arrived = false }: DrainOptions = {},
): Promise<DrainResult> {
  const pids = await listSitePids(site)
  if (pids.length > 0)
    throw errors.fenceUnverified(
      `site ${site.name} still runs (process ${pids.join(', ')}), so its WAL may still grow`,
      {
        object: site.dataDir,
      },
    )
  const walDir = join(site.dataDir, 'pg_wal')
  const workDir = await createProcessTempDir('drain')
  try {
    const found = await findRemainingWal(site, walDir, join(workDir, 'wal')).catch((error: unknown) => ({
      reason: messageOf(error),
    }))
    if ('reason' in found) return { reachable: false, reason: `Cannot read ${walDir}: ${found.reason}`, segments: [] }
    const { partial, lastRecord, timeline } = found
    const names = found.names.filter((name) => !arrived || name !== partial)
    await archiveFiles(site, names, push)
    return { reachable: true, segments: names, timeline, partial, lastRecord }
  } finally {
    await rm(workDir, { recursive: true, force: true })
  }
}

/**
 * Archives the finished files that a stopped site had not archived yet, and returns their names. Skips the partly
 * filled last segment.
 *
 * @param fork - Where the site diverged from the primary. Timelines that the site began from there on are skipped: the
 *   primary may use the same names, and a standby would follow such a timeline instead of the primary.
 */
export async function archiveReadyFiles(site: Site, push: ArchivePush, fork?: TimelineFork): Promise<string[]> {
  const walDir = join(site.dataDir, 'pg_wal')
  const lastShared = fork && (await findLastSharedTimeline(walDir, fork))
  const isShared = (name: string) =>
    !lastShared || (parseSegmentTimeline(name) <= lastShared && !name.endsWith('.partial'))
  const names = (await listUnarchivedWal(walDir).catch(ifMissing<string[]>([]))).filter(isShared)
  await archiveFiles(site, names, push)
  return names
}

/**
 * Archives the finished files that a former primary had not archived before it started as a standby, and returns their
 * names.
 *
 * @param oldest - The first of those files. A standby recycles WAL without archiving it, oldest first, after some
 *   minutes.
 * @throws ARCHIVE_UNHEALTHY if that has already happened.
 */
export async function archiveAfterRejoin(site: Site, push: ArchivePush, oldest: string | undefined): Promise<string[]> {
  if (oldest !== undefined && !(await pathExists(join(site.dataDir, 'pg_wal', oldest))))
    throw errors.archiveUnhealthy(`site ${site.name} has recycled the WAL file ${oldest}, which may not be archived`, {
      object: oldest,
      next: 'skip this step, then take a backup: holdfast run skip-step <run> <step> --reason <text>',
    })
  return archiveReadyFiles(site, push)
}

/**
 * Number of failed files after which archiving stops. So many failures indicate a fault of the archive rather than of
 * single files.
 */
const MAX_ARCHIVE_FAILURES = 3

/** Archives the files in order. Continues after a rejected file, and throws the first error at the end. */
async function archiveFiles(site: Site, names: string[], push: ArchivePush): Promise<void> {
  const failures: unknown[] = []
  await withControlFileDir(site, async (pgPath) => {
    for (const name of names) {
      try {
        await archiveFile(site, name, pgPath, push)
      } catch (error) {
        failures.push(error)
        if (!hasErrorCode(error, 'PROCESS_FAILED') || failures.length === MAX_ARCHIVE_FAILURES) break
      }
    }
  })
  if (failures.length > 0) throw failures[0]
}

async function archiveFile(site: Site, name: string, pgPath: string, push: ArchivePush): Promise<void> {
  const walDir = join(site.dataDir, 'pg_wal')
  await push({ name, path: join(walDir, name), pgPath })
  await markArchived(walDir, name)
}

async function findRemainingWal(site: Site, walDir: string, links: string) {
  const control = await readSiteControlData(site)
  const segmentBytes = await readSegmentBytes(walDir)
  if (segmentBytes === undefined) throw new Error('it has no WAL')
  const ready = await listUnarchivedWal(walDir)
  const done = new Set(await readdir(join(walDir, 'archive_status')))
  await collectSegments({ walDir, timeline: control.timeline }, parseLsn(control.redoLsn), segmentBytes, links)
  const written = (await readdir(links)).sort()
  const lastRecord = await findLastRecordLsn(site, links, written, { ...control, segmentBytes })
  const unarchived = written.filter((name) => !done.has(`${name}.done`) && !ready.includes(name))
  // Archive history files first. They would otherwise sort after the segments, and a standby requests them first.
  const names = [
    ...ready.filter((name) => !SEGMENT_NAME.test(name)),
    ...ready.filter((name) => SEGMENT_NAME.test(name)),
    ...unarchived,
  ]
  const last = written.at(-1)
  return {
    names,
    timeline: control.timeline,
    lastRecord,
    partial: last && unarchived.includes(last) ? last : undefined,
  }
}

/** Returns the LSN of the last WAL record in `folder`. */
async function findLastRecordLsn(
  site: Site,
  folder: string,
  written: string[],
  { timeline, redoLsn, segmentBytes }: SiteControlData & { segmentBytes: number },
): Promise<string> {
  // pg_waldump must print no records, because they can contain a user's text.
  const waldump = [join(site.binDir, 'pg_waldump'), '-q', '-p', folder, '-t', String(timeline)]
  const check = async (...range: string[]) => {
    const args = ['-c', '"$@" 2>&1 || true', 'sh', ...waldump, ...range]
    return (await run({ program: 'sh', args, env: { LC_ALL: 'C' } }, { signal: site.signal })).stdout.trim()
  }

  // pg_waldump normally names the last record in the error that it prints at the end of the WAL.
  const segment = written.at(-1) ?? ''
  const message = await check('-s', redoLsn)
  const stopped = parseStopLsn(message) ?? parseStopLsn(await check(segment))
  if (stopped) return stopped

  // It names none if the WAL ends with a full segment.
  const scanner = new CommitScanner()
  if (segment) scanner.scan(await readFile(join(folder, segment)))
  if (scanner.lastRecordOffset === undefined) throw new Error(`Cannot find the end of the WAL: ${message}`)
  const start = segmentStart(parseLsn(redoLsn), segmentBytes) + BigInt((written.length - 1) * segmentBytes)
  return formatLsn(start + BigInt(scanner.lastRecordOffset))
}

export interface ReplayEnd {
  replayedLsn: string
  receivedLsn?: string
  reached: boolean
  isReceiving?: boolean
}

/**
 * Waits until the standby has replayed past the LSN `mustPass`. Without `mustPass`, waits until no WAL has arrived or
 * been replayed for `quietMs`, which must exceed the standby's `wal_retrieve_retry_interval`.
 *
 * @returns The last position, with `reached: false` after `timeoutMs` (default: 2 minutes) in which the standby did not
 *   catch up. `isReceiving` is then true if WAL was still being streamed to it.
 * @throws STANDBY_UNHEALTHY if the site is not a standby or its replay is paused.
 */
export async function awaitReplayEnd(
  standby: Site,
  options: { quietMs: number; mustPass?: string; timeoutMs?: number },
): Promise<ReplayEnd> {
  const { quietMs, mustPass, timeoutMs = 120_000 } = options
  let last: ReplayEnd | undefined
  let since = Date.now()
  let receivedAt = Number.NEGATIVE_INFINITY
  const isReceiving = () => Date.now() - receivedAt < quietMs
  const poll = async (): Promise<ReplayEnd | false> => {
    const now = await readReplayPosition(standby)
    if (mustPass !== undefined && parseLsn(now.replayedLsn) > parseLsn(mustPass)) return { ...now, reached: true }
    if (last?.replayedLsn !== now.replayedLsn || last.receivedLsn !== now.receivedLsn) since = Date.now()
    else await endRecoveryConflicts(standby)
    if (last && last.receivedLsn !== now.receivedLsn) receivedAt = Date.now()
    last = now
    return mustPass === undefined && Date.now() - since >= quietMs && { ...now, reached: true }
  }
  try {
    return await until(poll, {
      timeoutMs,
      everyMs: 50,
      label: `site ${standby.name} to replay all WAL`,
      signal: standby.signal,
      // A backlog has an end. The WAL of a primary that still runs has none.
      getProgress: () => (isReceiving() ? undefined : last?.replayedLsn),
    })
  } catch (error) {
    // After the timeout, the operator decides whether the missing WAL may be lost.
    if (last && hasErrorCode(error, 'PROCESS_TIMEOUT')) return { ...last, isReceiving: isReceiving() }
    throw error
  }
}

const REPLAY_SQL = `select pg_is_in_recovery() as standby,
  case when pg_is_in_recovery() then pg_get_wal_replay_pause_state() else '' end as paused,
  pg_last_wal_receive_lsn()::text as received, pg_last_wal_replay_lsn()::text as replayed`

async function readReplayPosition(standby: Site): Promise<ReplayEnd> {
  const [row] = await querySite<{ standby: boolean; paused: string; received: string | null; replayed: string | null }>(
    standby,
    REPLAY_SQL,
  )
  const unhealthy = (reason: string, next: string) =>
    errors.standbyUnhealthy(`site ${standby.name}: ${reason}`, { object: standby.name, next })
  if (!row?.standby || !row.replayed)
    throw unhealthy(
      'it is not a standby',
      'read its server log; if it was promoted by hand, go on without this step: holdfast run skip-step <run> <step> --reason <text>',
    )
  if (row.paused !== 'not paused') throw unhealthy(`its replay is ${row.paused}`, await adviseOnPausedReplay(standby))
  return { replayedLsn: row.replayed, reached: false, receivedLsn: row.received ?? undefined }
}

/**
 * The number of already archived WAL segments at which the backward search for unarchived segments stops. Stopping at
 * the first archived segment could miss older gaps, because pgBackRest archives segments in parallel.
 */
const ARCHIVED_SEGMENTS_TO_FIND = 4

/**
 * Archives the WAL segments that the promoted site received from the failed primary, if they are missing from the
 * archive. Point-in-time recovery needs these segments to cross the failover. PostgreSQL never archives them, because a
 * standby marks all received segments as archived.
 *
 * @returns The names of the segments, oldest first.
 */
export async function archiveInheritedWal(
  site: Site,
  archive: { push: ArchivePush; get: ArchiveGet },
): Promise<string[]> {
  const walDir = join(site.dataDir, 'pg_wal')
  const fork = await readTimelineBranchPoint(site, (await withSite(site, readPosition)).timeline)
  const bytes = (await readSegmentBytes(walDir)) ?? 0
  const workDir = await createProcessTempDir('inherited')
  const missing: string[] = []
  try {
    let found = 0
    for (
      let at = segmentStart(parseLsn(fork.lsn), bytes) - BigInt(bytes);
      found < ARCHIVED_SEGMENTS_TO_FIND;
      at -= BigInt(bytes)
    ) {
      const name = segmentNameAt(fork.timeline, at, bytes)
      if (at <= 0n || !(await holdsSegment(join(walDir, name), at))) break
      if (await archive.get(name, join(workDir, name))) found++
      else missing.unshift(name)
    }
  } finally {
    await rm(workDir, { recursive: true, force: true })
  }
  for (const name of missing) await archiveFile(site, name, site.dataDir, archive.push)
  return missing
}

/**
 * Number of unarchived segments at which the archiver still counts as caught up. A busy server always has its latest
 * segment waiting.
 */
const ALLOWED_UNARCHIVED_SEGMENTS = 1

const LAGGING_STANDBY_SQL = `select from pg_stat_replication r join pg_replication_slots s on s.active_pid = r.pid
  where s.slot_name = $1 and r.replay_lsn < $2::pg_lsn`

/**
 * Shortens the downtime of a planned switchover while the primary still serves clients: waits for the archiver to catch
 * up, runs a checkpoint and waits for the standby to replay it. Each wait ends without an error after `timeoutMs`.
 *
 * @returns `waiting` counts the files that are still unarchived. They are archived after the switchover. `lsn` follows
 *   the checkpoint.
 */
export async function prepareSwitchover(site: Site, timeoutMs: number): Promise<{ waiting: number; lsn: string }> {
  const waiting = async () => (await listUnarchivedWal(join(site.dataDir, 'pg_wal'))).length
  const sent = async () => (await waiting()) <= ALLOWED_UNARCHIVED_SEGMENTS
  await becomesTrue(sent, { timeoutMs, everyMs: 250, label: 'the archive', signal: site.signal })
  const lsn = await withSite(site, async (client) => {
    await client.query('checkpoint')
    const lsn = String(await queryValue(client, 'select pg_current_wal_flush_lsn()::text'))
    const replayed = async () => (await client.query(LAGGING_STANDBY_SQL, [site.database.slot, lsn])).rows.length === 0
    await becomesTrue(replayed, { timeoutMs, everyMs: 250, label: 'the standby', signal: site.signal })
    return lsn
  })
  return { waiting: await waiting(), lsn }
}

const RECEIVE_TIMEOUT_MS = 5_000

/**
 * Returns true unless the standby reports for five seconds that it lacks the WAL up to `lsn`. A standby that cannot be
 * asked counts as true.
 */
export function mayHaveReceived(standby: Site, lsn: string): Promise<boolean> {
  const sql =
    'select from pg_last_wal_replay_lsn() as replayed where greatest(pg_last_wal_receive_lsn(), replayed) < $1::pg_lsn'
  const hasReceived = async () => (await querySite(standby, sql, lsn).catch(() => [])).length === 0
  return becomesTrue(hasReceived, {
    timeoutMs: RECEIVE_TIMEOUT_MS,
    everyMs: 250,
    label: 'the standby',
    signal: standby.signal,
  })
}
