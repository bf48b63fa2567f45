/**
 * Failover activities that run on a site's host: inspect, fence, drain and promote. All are idempotent, and role changes carry the epoch.
 */
import { access } from 'node:fs/promises'
import { join } from 'node:path'
import type { DrainSummary, FenceSummary, PromoteSummary, SiteFacts } from '../../src/contract/failover.ts'
import { errors } from '../../src/core/errors.ts'
import { readArchiveCommand } from '../../src/failover/archive-status.ts'
import { prepareSwitchover } from '../../src/failover/promote/prepare-switchover.ts'
import { readCanary } from '../../src/failover/checks/canary.ts'
import { archiveInheritedWal, awaitReplayEnd, drainArchive, type DrainOptions } from '../../src/failover/promote/drain.ts'
import { fenceSite } from '../../src/failover/fence/fence.ts'
import { awaitReplayPast, promoteStandby } from '../../src/failover/promote/promote.ts'
import { readSlotFiles } from '../../src/failover/replication.ts'
import { revokePromotion, unfenceSite } from '../../src/failover/promote/abort.ts'
import { inspectSite } from '../../src/failover/site.ts'
import { withProgress } from '../runtime/context.ts'
import { createLivenessActivities, requireSiteDown } from './dns-and-probes.ts'
import { createRebuildActivities } from './rebuild-standby.ts'
import type { Services } from '../runtime/services.ts'
import { createWalCommands, getOtherSiteName, getStopTimeoutMs, resolveGroupAndSite, resolveSite, type SiteRef } from './sites.ts'

interface ReplayTarget {
  mustReach?: { lsn: string; timeline: number }
  mustPass?: string
  mayMiss?: boolean
  timeoutMs?: number
}

interface PromotionOptions {
  epoch: number
  mustReach?: { lsn: string; timeline: number }
  /** True if operators confirmed that the old primary is down, and Holdfast could not verify it. */
  attested?: boolean
}

/**
 * Time without new WAL after which replay counts as finished. Must exceed the standby's `wal_retrieve_retry_interval`, but adds to the
 * outage.
 */
const REPLAY_IDLE_MS = 1_500

/** How long a planned switchover waits for the archive backlog while the primary still serves clients. */
const ARCHIVE_BACKLOG_TIMEOUT_MS = 60_000

function createSwitchActivities({ config }: Pick<Services, 'config'>) {
  const resolve: SiteResolver = (place, context) => resolveGroupAndSite(config, place, context.signal)
  return { ...createInspectAndDrainActivities(config, resolve), ...createRoleChangeActivities(resolve) }
}

type SiteResolver = (place: SiteRef, context: { signal: AbortSignal }) => ReturnType<typeof resolveGroupAndSite>

function createInspectAndDrainActivities(config: Services['config'], resolve: SiteResolver) {
  return {
    async inspect(place: SiteRef): Promise<SiteFacts> {
      return withProgress(async (context) => {
        const { site } = await resolve(place, context)
        const state = await inspectSite(site)
        const walReadable = await access(join(site.dataDir, 'pg_wal')).then(
          () => true,
          () => false,
        )
        return {
          reachable: true,
          running: state.running,
          role: state.role,
          pinned: state.pinned,
          epoch: state.epoch,
          walReadable,
          streaming: false,
          slots: await readSlotFiles(site.dataDir),
          ...(state.answer !== undefined && { why: state.answer }),
          ...(state.timeline !== undefined && { timeline: state.timeline }),
          ...(state.lsn !== undefined && { lsn: state.lsn }),
          ...(state.walLevel !== undefined && { walLevel: state.walLevel }),
          ...(state.waitsFor !== undefined && { waitsFor: state.waitsFor }),
        }
      })
    },

    async drainArchive(
      input: SiteRef & DrainOptions,
    ): Promise<Pick<DrainSummary, 'reachable' | 'segments' | 'detail'> & { lastRecord?: string }> {
      return withProgress(async (context) => {
        const { group, site } = await resolve(input, context)
        const push = createWalCommands(config, group, site)?.push ?? (await readArchiveCommand(site))
        if (!push) return { reachable: false, segments: 0, detail: 'the failover group has no archive' }
        const drained = await drainArchive(site, push, input)
        return {
          reachable: drained.reachable,
          segments: drained.segments.length,
          ...(drained.lastRecord !== undefined && { lastRecord: drained.lastRecord }),
          detail: drained.reachable ? `${drained.segments.length} WAL segments archived` : (drained.why ?? 'its log cannot be read'),
        }
      })
    },

    /** Archives the WAL that a promoted site received from the old primary and that is missing from the archive. */
    async archiveInherited(input: SiteRef): Promise<{ segments: number }> {
      return withProgress(async (context) => {
        const { group, site } = await resolve(input, context)
        const archive = createWalCommands(config, group, site)
        return { segments: archive ? (await archiveInheritedWal(site, archive)).length : 0 }
      })
    },

    /**
     * Waits until the standby has replayed up to `mustReach` or past `mustPass`. Without either, waits until no more WAL arrives.
     *
     * @throws LAG_TOO_LARGE on timeout, unless `mayMiss` allows losing the WAL up to `mustPass`.
     */
    async awaitReplay(input: SiteRef & ReplayTarget): Promise<{ replayedLsn: string; reached: boolean }> {
      return withProgress(async (context) => {
        const { site } = await resolve(input, context)
        const { mustReach, mustPass, timeoutMs = 60_000 } = input
        if (mustReach) return { replayedLsn: await awaitReplayPast(site, mustReach, timeoutMs), reached: true }
        const { replayedLsn, reached } = await awaitReplayEnd(site, {
          quietMs: REPLAY_IDLE_MS,
          timeoutMs,
          ...(mustPass !== undefined && { mustPass }),
        })
        if (!reached && !input.mayMiss)
          throw errors.lagTooLarge(
            `site ${site.name} has replayed the log up to ${replayedLsn}, but the old primary wrote past ${mustPass}`,
            {
              object: site.name,
              next: 'check restore_command and the log of the standby, then run: holdfast run retry-step <run> <step> --reason <text>. Or lose the missing writes: holdfast run skip-step <run> <step> --reason <text>',
            },
          )
        return { replayedLsn, reached }
      })
    },
  }
}

function createRoleChangeActivities(resolve: SiteResolver) {
  return {
    /** Prepares a running primary for a quick shutdown. Returns the number of WAL segments that are still not archived. */
    async prepareStop(input: SiteRef): Promise<{ waiting: number }> {
      return withProgress(async (context) => prepareSwitchover((await resolve(input, context)).site, ARCHIVE_BACKLOG_TIMEOUT_MS))
    },

    async fenceOldPrimary(input: SiteRef & { epoch: number; mode: 'planned' | 'unplanned' }): Promise<FenceSummary> {
      return withProgress(async (context) => {
        const { group, site } = await resolve(input, context)
        const report = await fenceSite(site, {
          epoch: input.epoch,
          mode: input.mode,
          timeoutMs: getStopTimeoutMs(group),
          onStep: (phase) => context.onProgress({ phase }),
        })
        return {
          proved: report.proved,
          how: 'stop-instance',
          clean: report.cleanShutdown && report.controlState === 'shut down',
          lsn: report.lsn,
          timeline: report.timeline,
          killed: report.killed.length,
          startRefused: report.startRefused.message.slice(0, 300),
          preparedTransactions: report.preparedTransactions ?? [],
          seconds: Object.fromEntries(report.steps.map((step) => [step.name, step.seconds])),
        }
      })
    },

    async promoteReplica(input: SiteRef & PromotionOptions): Promise<PromoteSummary> {
      return withProgress(async (context) => {
        const { group, site } = await resolve(input, context)
        const last = await readCanary(site).catch(() => undefined)
        const old = getOtherSiteName(group, site.name)
        const report = await promoteStandby(site, {
          epoch: input.epoch,
          // The workflow recorded the point of no return before it scheduled this activity. A manual confirmation may be outdated by now,
          // so the old primary is probed again.
          recordNoReturn: async () => {
            if (input.attested) await requireSiteDown(await resolveSite(group, old, context.signal), site)
          },
          canary: site.database.canary,
          ...(input.mustReach && { mustReach: input.mustReach }),
        })
        return {
          timeline: report.timeline,
          forkLsn: report.forkLsn,
          alreadyPromoted: report.alreadyPromoted,
          seconds: report.seconds,
          ...(last && !report.alreadyPromoted && { lastCanary: last.at }),
        }
      })
    },

    /** Prevents stale attempts of this run from promoting the site. Returns whether the site is already promoted. */
    async revokePromotion(input: SiteRef & { epoch: number }): Promise<{ promoted: boolean }> {
      return withProgress(async (context) => {
        const { promoted } = await revokePromotion((await resolve(input, context)).site, input.epoch)
        return { promoted }
      })
    },

    async unfence(input: SiteRef & { epoch: number }): Promise<void> {
      await withProgress(async (context) => unfenceSite((await resolve(input, context)).site, input.epoch))
    },
  }
}

/** Creates all failover activities that a site's host serves on its own task queue. */
export function createHostActivities(services: Services) {
  return { ...createSwitchActivities(services), ...createRebuildActivities(services), ...createLivenessActivities(services) }
}
/** The failover activities that run on a site's host. */
export type HostActivities = ReturnType<typeof createHostActivities>
