/**
 * Failover activities that run on a site's host: inspect, fence, drain and promote. All are idempotent. Activities that
 * change a site's role take the fencing epoch, which locks out stale runs.
 */
import { join } from 'node:path'
import { plural } from '../../src/core/format.ts'
import type { FenceSummary, PromoteSummary, SiteFacts } from '../../src/contract/failover.ts'
import type { PendingFence } from '../../src/contract/group-watch.ts'
import { errors } from '../../src/core/errors.ts'
import { readArchiveCommand } from '../../src/failover/archive-status.ts'
import { readCanary } from '../../src/failover/checks/canary.ts'
import { findClusterManager } from '../../src/failover/checks/cluster-managers.ts'
import { readSiteSettings } from '../../src/failover/checks/standby-settings.ts'
import {
  archiveAfterRejoin,
  archiveInheritedWal,
  awaitReplayEnd,
  drainArchive,
  type DrainOptions,
  mayHaveReceived,
  prepareSwitchover,
} from '../../src/failover/promote/drain.ts'
import { catchUpFromArchive, findWalBeyond } from '../../src/failover/promote/archived-wal.ts'
import { fenceSite } from '../../src/failover/fence/fence-site.ts'
import { probePrimary } from '../../src/failover/fence/connection-probes.ts'
import { readLastPrimaryProbe } from '../../src/failover/outage-start.ts'
import { awaitReplayPast, promoteStandby, recordPromotion } from '../../src/failover/promote/promote.ts'
import {
  awaitReplicas,
  checkPromotedReplicas,
  listReplicas,
  type PromotedReplicas,
} from '../../src/failover/promote/replicas.ts'
import { finishInterruptedRestart } from '../../src/failover/promote/stalled-restore-command.ts'
import { removePendingFences } from '../../src/failover/promotion-records.ts'
import { holdWalForReceivers, readSlotFiles } from '../../src/failover/lag-and-slots.ts'
import { revokePromotion, unfenceSite } from '../../src/failover/promote/abort.ts'
import { openToClients } from '../../src/failover/rebuild/close-to-clients.ts'
import { inspectSynchronous, liftStandbyNames, recordEvidence } from '../../src/failover/synchronous/state.ts'
import {
  inspectSite,
  listNodes,
  querySite,
  readNodeRole,
  type Site,
  siteConnectionString,
  withSite,
} from '../../src/failover/site.ts'
import { isAccessiblePath } from '../../src/util/filesystem/missing-files.ts'
import { archiveMissedWal } from './archive-missed-wal.ts'
import { isAcceptingWrites, requireSiteDown, signsOfLife } from './dns-and-probes.ts'
import { createPlanStepActivities } from './plan-steps.ts'
import { createRebuildActivities } from './rebuild-standby.ts'
import type { Services } from '../runtime/services.ts'
import {
  createLocalSiteActivities,
  createSiteActivities,
  createWalCommands,
  getOtherSiteName,
  getStopTimeoutMs,
  openGroupArchive,
  type SiteJob,
} from './resolve-site.ts'
import { readLastReplayedCommit } from '../../src/postgres/replication/last-replayed-commit.ts'
import { identifyServer } from '../../src/postgres/server/server-identity.ts'
import { isPatroni, listPatroniProblems, type PatroniSite } from '../../src/failover/patroni/cluster.ts'
import { listMemberSlots } from '../../src/postgres/patroni/api.ts'

interface ReplayTarget {
  /** The old primary's final WAL position after a clean shutdown. Takes precedence over `mustPass`. */
  mustReach?: { lsn: string; timeline: number }
  /** A WAL position that the old primary is known to have written. The replay must go beyond this position. */
  mustPass?: string
  /** If true, a replay that stops short of `mustPass` returns `reached: false` instead of throwing. */
  mayMiss?: boolean
  timeoutMs?: number
}

interface PromotionOptions {
  epoch: number
  mustReach?: { lsn: string; timeline: number }
  /** True if operators confirmed that the old primary is down, and Holdfast could not verify it. */
  attested?: boolean
  pendingFence?: PendingFence['method']
}

/**
 * Time without new WAL after which replay counts as finished. The value must exceed the standby's
 * `wal_retrieve_retry_interval`, but should be small, because the wait prolongs the outage.
 */
const REPLAY_IDLE_MS = 1_500

/** How long a planned switchover waits for the archive backlog while the primary still serves clients. */
const ARCHIVE_BACKLOG_TIMEOUT_MS = 60_000

/** How long replicas may take to follow a promotion. By default, they retry after 5 s, and let a query block them for 30 s. */
const REPLICAS_TIMEOUT_MS = 60_000

const HOST_STEPS = {
  async inspect({ group, site, getSite }: SiteJob, { probesPeer }: { probesPeer?: boolean }): Promise<SiteFacts> {
    const {
      running,
      role,
      isFenced,
      epoch,
      answer: reason,
      timeline,
      lsn,
      walLevel,
      promotedEpoch,
    } = await inspectSite(site)
    const walReadable = await isAccessiblePath(join(site.dataDir, 'pg_wal'))
    const slots = await readSlotFiles(site.dataDir)
    const [settings, clusterManager, more, peer, replicas, replicaCheck] = await Promise.all([
      readSiteSettings(site, role !== 'down'),
      findClusterManager(site, role !== 'down'),
      // Patroni manages synchronous replication inside its site, and the other site is never synchronous.
      isPatroni(site) ? inspectNode(site, role, probesPeer) : inspectSynchronous(site, role),
      probesPeer && role === 'standby'
        ? probePrimary(await getSite(getOtherSiteName(group, site.name)), site)
        : undefined,
      role === 'standby' ? listReplicas(site).catch(() => undefined) : undefined,
      role === 'primary' && !probesPeer ? checkPromotedReplicas(site, timeline) : undefined,
    ])
    const server = { running, role, isFenced, epoch, reason, timeline, lsn, walLevel, promotedEpoch, slots }
    if (peer) peer.lastProbeAt = await readLastPrimaryProbe(site)
    return { ...server, reachable: true, walReadable, settings, clusterManager, peer, replicas, replicaCheck, ...more }
  },

  /**
   * Reports which server the settings of a site lead to. `isLocal` says whether the server at `address` runs in
   * `dataDir`, and is undefined if no server answers there.
   */
  async identifySite({ site }: SiteJob) {
    const { running, role, systemId } = await inspectSite(site)
    const { isLocal } = (await identifyServer(siteConnectionString(site), site.dataDir)) ?? {}
    return { address: `${site.address}:${site.port}`, dataDir: site.dataDir, isLocal, running, role, systemId }
  },

  /**
   * Prepares a running primary for a quick shutdown. Returns the number of unarchived WAL segments, and whether
   * streaming has stopped.
   */
  async prepareStop({ group, site, getSite }: SiteJob): Promise<{ waiting: number; isStandbyCutOff: boolean }> {
    const { waiting, lsn } = await prepareSwitchover(site, ARCHIVE_BACKLOG_TIMEOUT_MS)
    const standby = await getSite(getOtherSiteName(group, site.name))
    // A restartpoint records the standby's timeline. If it fails here, `awaitReplay` forces it while clients wait.
    await querySite(standby, 'checkpoint').catch(() => {})
    return { waiting, isStandbyCutOff: !(await mayHaveReceived(standby, lsn)) }
  },

  async fenceOldPrimary(
    job: SiteJob,
    { epoch, ...input }: { epoch: number; mode: 'planned' | 'unplanned' },
  ): Promise<FenceSummary> {
    // Only the leader of a Patroni cluster has to stop cleanly.
    const isReplica = job.site.patroni && (await hasStandbySignal(job.site))
    const mode = isReplica ? 'unplanned' : input.mode
    const standby = mode === 'planned' ? await job.getSite(getOtherSiteName(job.group, job.site.name)) : undefined
    const report = await fenceSite(job.site, {
      epoch,
      mode,
      standby,
      timeoutMs: getStopTimeoutMs(job.group),
      onStep: job.reportPhase,
    })
    return {
      verified: report.verified,
      method: 'stop-instance',
      clean: report.cleanShutdown && report.controlState === 'shut down',
      isReplica,
      lsn: report.lsn,
      timeline: report.timeline,
      killed: report.killed.length,
      disconnected: report.disconnected,
      startRefused: report.startRefused.message.slice(0, 300),
      preparedTransactions: report.preparedTransactions ?? [],
      seconds: Object.fromEntries(report.steps.map((step) => [step.name, step.seconds])),
    }
  },

  /**
   * Copies the unarchived WAL segments of the old primary to the WAL archive, after the failover has stopped it from
   * accepting writes.
   */
  async drainArchive(job: SiteJob, options: DrainOptions & { rejoined?: { oldestUnarchived?: string } }) {
    const { services, group, site } = job
    // Before a promotion, clients would wait for the repository.
    const missed = options.arrived ? await archiveMissedWal(job) : undefined
    const push = createWalCommands(services.config, group, site)?.push ?? (await readArchiveCommand(site))
    if (!push && missed !== undefined)
      return { reachable: true, segments: missed, detail: `${plural(missed, 'WAL segment')} archived` }
    const detail = site.streamSlots?.length ? 'none, because its WAL is streamed' : 'the failover group has no archive'
    if (!push) return { reachable: false, segments: 0, detail }
    if (options.rejoined) {
      const { length } = await archiveAfterRejoin(site, push, options.rejoined.oldestUnarchived)
      return { reachable: true, segments: length, detail: `${plural(length, 'WAL segment')} archived` }
    }
    const {
      reachable,
      segments,
      lastRecord,
      reason = 'its WAL cannot be read',
    } = await drainArchive(site, push, options)
    return {
      reachable,
      segments: segments.length,
      lastRecord,
      detail: reachable ? `${plural(segments.length, 'WAL segment')} archived` : reason,
    }
  },

  catchUpFromArchive: ({ services, group, site }: SiteJob) =>
    catchUpFromArchive(site, openGroupArchive(services, group, site)),

  /** Returns true if the archive has WAL of `timeline` beyond `lsn`. Throws if it cannot be listed within seconds. */
  hasWalBeyond: async ({ services, group, site }: SiteJob, position: { timeline: number; lsn: string }) =>
    (await findWalBeyond(openGroupArchive(services, group, site), position)).hasMore,

  /**
   * Waits until the standby has replayed the old primary's WAL. Without a target position, waits until no more WAL
   * arrives.
   *
   * @throws LAG_TOO_LARGE if the replay does not reach its end, unless `mayMiss` applies. The wait for `mustReach` ends
   *   after `timeoutMs`, so that an operator can still roll back. The other waits continue while the standby catches
   *   up.
   */
  async awaitReplay({ site }: SiteJob, { mustReach, mustPass, mayMiss, timeoutMs = 60_000 }: ReplayTarget) {
    if (mustReach) return { replayedLsn: await awaitReplayPast(site, mustReach, timeoutMs), reached: true }
    const wait = { quietMs: REPLAY_IDLE_MS, timeoutMs, mustPass }
    const { replayedLsn, reached, isReceiving } = await awaitReplayEnd(site, wait)
    if (reached || mayMiss) return { replayedLsn, reached }
    if (mustPass === undefined)
      throw errors.lagTooLarge(
        `site ${site.name} has replayed the WAL up to ${replayedLsn}, and ${isReceiving ? 'still receives more, so the old primary may be running' : 'it is unknown whether more will follow'}`,
        {
          object: site.name,
          next: 'make sure that the old primary is stopped, then run: holdfast run retry-step <run> <step> --reason <text>',
        },
      )
    throw errors.lagTooLarge(
      `site ${site.name} has replayed the WAL up to ${replayedLsn}, but the old primary wrote past ${mustPass}`,
      {
        object: site.name,
        next: 'check restore_command and the server log of the standby, then run: holdfast run retry-step <run> <step> --reason <text>. Or accept the loss of the missing writes: holdfast run skip-step <run> <step> --reason <text>',
      },
    )
  },

  async promoteReplica(
    { group, site, getSite }: SiteJob,
    { epoch, mustReach, attested, pendingFence }: PromotionOptions,
  ): Promise<PromoteSummary> {
    await finishInterruptedRestart(site, epoch)
    const [canary, commitBefore] = await Promise.all([
      readCanary(site).catch(() => undefined),
      readLastReplayedCommit(siteConnectionString(site)),
      holdWalForReceivers(site),
    ])
    // The site is still closed if the previous switch was recent, or its run was terminated.
    await openToClients(site, epoch)
    const oldPrimary = getOtherSiteName(group, site.name)
    // The workflow recorded the point of no return before it scheduled this activity. A manual confirmation may be
    // outdated by now, so the old primary is probed again.
    const recordNoReturn = async () => {
      if (attested) await requireSiteDown(await getSite(oldPrimary), site)
    }
    const report = await promoteStandby(site, {
      epoch,
      mustReach,
      recordNoReturn,
      pendingFence,
      canary: site.database.canary,
    })
    // The promotion replays the WAL from the archive, if the standby has not done so yet.
    const commitAfter = site.streamSlots?.length ? await readLastReplayedCommit(siteConnectionString(site)) : undefined
    const { timeline, previousTimeline, forkLsn, alreadyPromoted, isArchiveSkipped, seconds } = report
    return {
      timeline,
      previousTimeline,
      forkLsn,
      alreadyPromoted,
      isArchiveSkipped,
      seconds,
      lastCommitAt: commitAfter ?? commitBefore,
      lastCanary: alreadyPromoted ? undefined : canary?.at,
    }
  },

  /** Waits until the replicas of the promoted site follow it, and returns their states. Changes no server. */
  awaitReplicas: ({ site }: SiteJob, { timeline, forkLsn, replicas }: PromotedReplicas) =>
    awaitReplicas(site, { timeline, forkLsn, replicas }, REPLICAS_TIMEOUT_MS),

  /**
   * Archives the WAL segments that the promoted site received from the old primary, if they are missing from the
   * archive.
   */
  async archiveInherited({ services, group, site }: SiteJob): Promise<{ segments: number }> {
    const archive = createWalCommands(services.config, group, site)
    return { segments: archive ? (await archiveInheritedWal(site, archive)).length : 0 }
  },

  /**
   * Cancels any pending promotion of the site, and rejects later requests with a lower `epoch`. Reports if it was
   * already promoted.
   */
  async revokePromotion({ site }: SiteJob, { epoch }: { epoch: number }): Promise<{ promoted: boolean }> {
    return { promoted: (await revokePromotion(site, epoch)).promoted }
  },

  async unfence(
    { site, requireCurrent }: SiteJob,
    { epoch, awaitsLeader }: { epoch: number; awaitsLeader?: boolean },
  ): Promise<void> {
    // A task that was sent during a partition may arrive after a later run has promoted the other site.
    await requireCurrent()
    await unfenceSite(site, epoch, { awaitsLeader })
  },

  /** Runs on the promoted site, after the old primary's host has completed the fence of `epoch`. */
  removePendingFence: ({ site }: SiteJob, { epoch }: { epoch: number }) => removePendingFences(site, epoch + 1),

  recordPromotion: ({ site }: SiteJob, { epoch }: { epoch: number }) => recordPromotion(site, epoch),

  liftSynchronous: async ({ site }: SiteJob) => ({ names: await liftStandbyNames(site) }),

  recordEvidence: async ({ group, site, getSite }: SiteJob) =>
    recordEvidence(site, await getSite(getOtherSiteName(group, site.name))),

  openToClients: ({ site }: SiteJob, { epoch }: { epoch: number }) => openToClients(site, epoch),
}

const hasStandbySignal = ({ dataDir }: Site): Promise<boolean> => isAccessiblePath(join(dataDir, 'standby.signal'))

/** Returns the facts that differ for a node of a Patroni cluster. */
async function inspectNode(node: PatroniSite, role: SiteFacts['role'], isUrgent = false): Promise<Partial<SiteFacts>> {
  // Patroni creates the slots of its members on every new leader.
  const ofMembers = role === 'primary' && !isUrgent ? await listMemberSlots(listNodes(node)) : undefined
  const slots = (await readSlotFiles(node.dataDir)).filter(({ name, kind }) =>
    ofMembers ? !ofMembers.includes(name) : kind === 'logical',
  )
  if (role === 'down') return { slots, isReplica: await hasStandbySignal(node) }

  const { slot } = node.database
  const isReplica = (await withSite(node, (client) => readNodeRole(client, slot))).role === 'replica'
  const needsNoControl = isUrgent && (isReplica || role === 'primary')
  const patroniProblems = needsNoControl
    ? []
    : await listPatroniProblems(node, { isPrimary: role === 'primary', isUrgent })
  const reason = `no node of its Patroni cluster accepts writes, or streams through the slot ${slot}`
  return { slots, isReplica, patroniProblems, ...(isReplica && { role: 'down', reason }) }
}

/** Creates all failover activities that a site's host serves on its own task queue. */
export const createHostActivities = (services: Services) => ({
  ...createLocalSiteActivities(services, HOST_STEPS),
  // Probes the other site over the network.
  ...createSiteActivities(services, { signsOfLife, isAcceptingWrites }),
  ...createRebuildActivities(services),
  ...createPlanStepActivities(services),
})

/** The failover activities that run on a site's host. */
export type HostActivities = ReturnType<typeof createHostActivities>
