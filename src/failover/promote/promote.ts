/**
 * Promotes a standby to primary.
 *
 * Each failover run has an increasing number, its epoch, and each site stores the highest epoch it has seen. The epoch
 * check and the promotion request happen under one lock, so an older run cannot promote the site after a newer run has
 * taken over.
 */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { PendingFence } from '../../contract/group-watch.ts'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { secondsSince } from '../../core/format.ts'
import { parseHistory, parseLsn } from '../../core/wal/lsns.ts'
import { until } from '../../util/concurrency/wait.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import { writeCanary } from '../checks/canary.ts'
import { assertEpoch, raiseEpoch, readEpochFolderFile, runUnderEpoch, writeEpochFolderFile } from '../epoch.ts'
import { removePromotionIntents, writePendingFence } from '../promotion-records.ts'
import { findLeader, listSitePids, querySite, readPosition, type Site, sitePsqlEnvironment, withSite } from '../site.ts'
import { historyFileName } from '../../postgres/replication/wal-files.ts'
import { bypassStalledRestoreCommand, resumeRestoreCommand } from './stalled-restore-command.ts'
import { isPatroni, promoteCluster } from '../patroni/cluster.ts'

interface PromoteOptions {
  epoch: number
  /**
   * Called just before the promotion, to record that the failover can no longer be rolled back. The promotion waits for
   * this call.
   */
  recordNoReturn(): Promise<void>
  /**
   * In a planned switchover, the WAL position of the old primary's shutdown checkpoint. The promotion waits until it is
   * replayed.
   */
  mustReach?: { lsn: string; timeline: number }
  /** Set if the old primary was not fenced on its host. The worker there then completes the fence when it returns. */
  pendingFence?: PendingFence['method']
  timeoutMs?: number
  canary?: boolean
}

interface PromoteReport {
  timeline: number
  previousTimeline: number
  /**
   * Position at which the new timeline branches off. Later writes on the old primary are lost unless they are exported
   * and reapplied.
   */
  forkLsn: string
  alreadyPromoted: boolean
  /** True if `restore_command` stalled, so that the standby was restarted and promoted without it. */
  isArchiveSkipped: boolean
  replayedLsn?: string
  canary?: { at: string; lsn: string }
  seconds: number
}

/** The polling interval of the waits during which clients cannot write. */
const POLL_MS = 10

/**
 * Returns the name of the intent file, which records that a promotion is about to be requested. A retry uses this file
 * to recognize its own promotion.
 */
const intentFileName = (epoch: number) => `promote-${epoch}.json`

interface PromotionIntent {
  fromTimeline: number
  replayedLsn: string
}

/**
 * Promotes the standby to primary, and writes a test row unless `canary` is false. A retry with the same `epoch` (the
 * sequence number of the failover) is safe.
 *
 * @throws EPOCH_STALE if the site has already seen a higher epoch.
 * @throws LAG_TOO_LARGE if the standby does not replay past `mustReach` within `timeoutMs` (default: 60 s).
 * @throws STANDBY_UNHEALTHY if the site is on the wrong timeline or was promoted outside this run.
 */
export async function promoteStandby(site: Site, options: PromoteOptions): Promise<PromoteReport> {
  const { epoch } = options
  const startedAt = performance.now()
  const timeoutMs = options.timeoutMs ?? 60_000
  await raiseEpoch(site, epoch)
  const before = await withSite(site, readPosition)
  let intent = await readIntent(site, epoch)
  const alreadyPromoted = !before.standby
  if (alreadyPromoted && !intent)
    throw standbyUnhealthyError(
      site,
      `is already a primary on timeline ${before.timeline}, and this run did not promote it`,
      'find out who promoted it before you do anything else',
    )
  if (!alreadyPromoted) {
    const replayedLsn = options.mustReach
      ? await awaitReplayPast(site, options.mustReach, timeoutMs)
      : (before.lsn ?? '0/0')
    await options.recordNoReturn()
    intent = { fromTimeline: before.timeline, replayedLsn }
    await writeEpochFolderFile(site, intentFileName(epoch), JSON.stringify(intent))
    if (options.pendingFence) await writePendingFence(site, { epoch, method: options.pendingFence })
    await requestPromotion(site, epoch, timeoutMs)
  }
  const after = await awaitEndOfRecovery(site, timeoutMs)
  const isArchiveSkipped = await resumeRestoreCommand(site)
  const { fromTimeline, replayedLsn } = intent as PromotionIntent
  if (after.timeline <= fromTimeline)
    throw standbyUnhealthyError(
      site,
      `was promoted, but is on timeline ${after.timeline}, which is not newer than ${fromTimeline}`,
      'read its server log',
    )
  await removePromotionIntents(site, epoch)
  const fork = await readTimelineBranchPoint(site, after.timeline)
  const canary = options.canary === false ? undefined : await writeCanary(site, { epoch, note: 'promoted' })
  return {
    timeline: after.timeline,
    previousTimeline: fork.timeline,
    forkLsn: fork.lsn,
    alreadyPromoted,
    isArchiveSkipped,
    replayedLsn,
    canary: canary && { at: canary.at, lsn: canary.lsn },
    seconds: secondsSince(startedAt),
  }
}

/**
 * Returns true if the site has left recovery.
 * @throws STANDBY_UNHEALTHY if the server runs but does not answer, because it may have been promoted.
 */
export async function isPromoted(site: Site): Promise<boolean> {
  const position = await withSite(site, readPosition).catch(() => undefined)
  if (position) return !position.standby
  if ((await listSitePids(site)).length > 0) {
    throw errors.standbyUnhealthy(`Cannot tell whether site ${site.name} was promoted: it runs, but does not answer`, {
      object: site.name,
      retryable: true,
    })
  }
  // A promotion removes standby.signal before the server accepts writes.
  return !(await pathExists(join(site.dataDir, 'standby.signal')))
}

/** PostgreSQL first replays all WAL that it can get, so the wait continues while the replay advances. */
function awaitEndOfRecovery(site: Site, timeoutMs: number) {
  let replayedLsn: string | undefined
  const readIfPromoted = async () => {
    const position = await withSite(site, readPosition)
    replayedLsn = position.lsn ?? undefined
    return !position.standby && position
  }
  const label = `site ${site.name} to leave recovery`
  return until(readIfPromoted, { timeoutMs, label, signal: site.signal, getProgress: () => replayedLsn })
}

async function requestPromotion(site: Site, epoch: number, timeoutMs: number): Promise<void> {
  if (!isPatroni(site))
    return bypassStalledRestoreCommand(site, epoch, async (watched) => {
      await sendPromotion(watched, epoch, timeoutMs)
      await awaitEndOfRecovery(watched, timeoutMs)
    })

  // Only this node was seen to replay the old primary's WAL.
  const { host } = await findLeader(site)
  if (host !== site.host)
    throw standbyUnhealthyError(
      site,
      `is led by ${host} now`,
      `make ${site.host} its leader again (patronictl switchover), and retry the step`,
    )
  await assertEpoch(site, epoch)
  await promoteCluster(site)
}

/**
 * Records a promotion on another node of the promoted cluster, so that the old primary still learns of it after a
 * switchover.
 */
export async function recordPromotion(node: Site, epoch: number): Promise<void> {
  await raiseEpoch(node, epoch)
  await writeEpochFolderFile(node, intentFileName(epoch), '')
}

/** Requests the promotion, and holds the epoch lock until recovery has ended or `timeoutMs` has passed. */
async function sendPromotion(site: Site, epoch: number, timeoutMs: number): Promise<void> {
  // `pg_promote(true)` would also wait, but it checks only every 100 ms.
  const sql = `select pg_promote(false) where pg_is_in_recovery();
    select pg_sleep(${POLL_MS / 1000}) from generate_series(1, ${Math.ceil(timeoutMs / POLL_MS)}) where pg_is_in_recovery()`
  const psql = {
    program: join(site.binDir, 'psql'),
    args: ['-X', '-A', '-t', '-q', '-v', 'ON_ERROR_STOP=1', '-c', sql],
    env: sitePsqlEnvironment(site),
  }
  await runUnderEpoch(site, epoch, psql, { timeoutMs: timeoutMs + 15_000 })
}

/**
 * Waits until the standby has replayed past the record at `lsn`, and returns its replay position.
 *
 * @throws STANDBY_UNHEALTHY if the standby is on another timeline.
 * @throws LAG_TOO_LARGE after `timeoutMs`.
 */
export async function awaitReplayPast(
  site: Site,
  { lsn, timeline }: { lsn: string; timeline: number },
  timeoutMs: number,
): Promise<string> {
  let latest = await withSite(site, readPosition)
  if (latest.timeline !== timeline) {
    // A standby records a timeline switch only at its next restartpoint, which may be hours away. Force one.
    await withSite(site, (client) => client.query('checkpoint'))
    latest = await withSite(site, readPosition)
  }
  if (latest.timeline !== timeline)
    throw standbyUnhealthyError(
      site,
      `is on timeline ${latest.timeline}, but the old primary stopped on ${timeline}`,
      'rebuild it: holdfast standby rebuild <group>',
    )
  const isPast = () => parseLsn(latest.lsn ?? '0/0') > parseLsn(lsn)
  if (isPast()) return latest.lsn as string
  const hasPassed = async () => {
    latest = await withSite(site, readPosition)
    if (!isPast()) await endRecoveryConflicts(site)
    return isPast()
  }
  await until(hasPassed, { timeoutMs, label: `site ${site.name} to replay past ${lsn}`, signal: site.signal }).catch(
    (error: unknown) => {
      if (site.signal?.aborted) throw error
      throw errors.lagTooLarge(
        `site ${site.name} has replayed the WAL up to ${latest.lsn}, but the old primary stopped at ${lsn}`,
        {
          object: site.name,
          cause: error,
          details: { replayed: latest.lsn, mustReach: lsn },
          next: 'wait for the standby, then run: holdfast run retry-step <run> <step> --reason <text>',
        },
      )
    },
  )
  return latest.lsn as string
}

/**
 * Selects the transactions that have been open for a second while the replay waits for a lock, a snapshot or a buffer.
 */
const CONFLICTING_SESSIONS_SQL = `from pg_stat_activity
  where backend_type = 'client backend' and xact_start < now() - interval '1 second' and exists (
    select from pg_stat_activity where backend_type = 'startup' and (wait_event_type = 'Lock' or wait_event ~ '^(RecoveryConflict|Buffer(Pin|Cleanup))'))`

/**
 * Terminates the sessions of a standby that may block its replay, such as a dump. Call it only while clients wait for
 * the promotion. PostgreSQL would wait for `max_standby_streaming_delay` and then `max_standby_archive_delay`, which
 * may be unlimited. It still does if the role may not terminate the sessions.
 */
export async function endRecoveryConflicts(standby: Site): Promise<void> {
  await querySite(standby, `select pg_terminate_backend(pid) ${CONFLICTING_SESSIONS_SQL}`).catch(() =>
    standby.signal?.throwIfAborted(),
  )
}

async function readIntent(site: Site, epoch: number): Promise<PromotionIntent | undefined> {
  const text = await readEpochFolderFile(site, intentFileName(epoch))
  return text ? (JSON.parse(text) as PromotionIntent) : undefined
}

/**
 * Returns the parent of `timeline` and the WAL position at which `timeline` branched off. Reads both from the
 * timeline's history file.
 */
export async function readTimelineBranchPoint(
  site: Site,
  timeline: number,
): Promise<{ timeline: number; lsn: string }> {
  // The server is not queried, because the timeline that a standby reports can lag behind its replay.
  const path = join(site.dataDir, 'pg_wal', historyFileName(timeline))
  const fork = parseHistory(await readFile(path, 'utf8')).at(-1)
  if (!fork) throw standbyUnhealthyError(site, `has no history of timeline ${timeline}`, `check ${path}`)
  return fork
}

function standbyUnhealthyError(site: Site, reason: string, next: string): HoldfastError {
  return errors.standbyUnhealthy(`site ${site.name} ${reason}`, { object: site.name, next })
}
