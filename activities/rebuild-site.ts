/** Activities that turn a fenced site into a standby. Writes that exist only on that site are exported before its data changes. */
import { recipientsOf } from '../src/config/recipients.ts'
import type { Config, FailoverGroupConfig } from '../src/config/schema.ts'
import type { LostWrites } from '../src/contract/failover.ts'
import { HoldfastError, messageOf } from '../src/core/errors.ts'
import { stamp } from '../src/core/ids.ts'
import { ownArchivePush } from '../src/failover/database/archive-status.ts'
import { pushWaiting } from '../src/failover/database/drain.ts'
import { fence } from '../src/failover/database/fence.ts'
import { type Fork, findFork, forkOrNone, isApart } from '../src/failover/database/fork.ts'
import { exists, removeExported, unexported } from '../src/failover/database/kept-copy.ts'
import { exportLostWrites, type LostReport } from '../src/failover/database/lost-writes.ts'
import { foldersOf } from '../src/failover/database/rebuild-folders.ts'
import { reclone } from '../src/failover/database/reclone.ts'
import { rejoin } from '../src/failover/database/rejoin.ts'
import { rewind } from '../src/failover/database/rewind.ts'
import { inspectSite, pidsOf, type Site } from '../src/failover/database/site.ts'
import { ensureSlot } from '../src/failover/database/slots.ts'
import { type Had, hadOf, hasCluster, makePlace } from '../src/failover/database/standby.ts'
import { awaitStreaming } from '../src/failover/database/streaming.ts'
import { createSink } from '../src/pipeline/capture.ts'
import { archiveOf, type PairArchive } from './archive.ts'
import { type RunningContext, withProgress } from './context.ts'
import { type Services, sourceOf } from './services.ts'
import { type Place, placeAt, siteOf, stopTimeout } from './sites.ts'

interface Against extends Place {
  primary: string
  epoch: number
  /** True if all data of the site came from the primary, so it need not be preserved. */
  worthless?: boolean
}

interface Rebuilt {
  method: 'none' | 'rewind' | 'reclone'
  /** The directory that holds the old data. */
  kept?: string
}

const STREAM_MS = 120_000
const NOTHING = { transactions: 0, tables: [], exported: [], bytes: 0, warnings: [] }

export function createRebuildActivities(services: Pick<Services, 'config' | 'store'>) {
  const { config } = services
  return {
    async exportLostWrites(input: Place & { primary: string; epoch: number }): Promise<LostWrites> {
      return withProgress(async (context) => {
        const { group, site, primary, archive, onProgress } = await against(config, input, context)
        const fork = await forkToExport(site, primary)
        if (!fork) return { known: true, ...NOTHING }
        const unsent = await sendWaiting(site, archive)
        const report = await exportLostWrites({
          old: site,
          fork,
          sink: await lostSink(services, group, fork.lsn, context),
          archiveGet: archive?.get,
          onProgress,
        })
        const lost = lostOf(report)
        return unsent === undefined ? lost : { ...lost, warnings: [...(lost.warnings ?? []), unsent] }
      })
    },

    async rewindOldPrimary(input: Against): Promise<Rebuilt> {
      return withProgress(async (context) => {
        const { site, primary, epoch, archive, onProgress } = await against(config, input, context)
        if ((await inspectSite(site)).role === 'standby') return { method: 'none', ...(await keptOf(site)) }
        const fork = await forkOrNone(site, primary)
        await rewind({ site, primary, fork, epoch, restoreCommand: archive?.restoreCommand, onProgress, worthless: input.worthless })
        return { method: 'rewind', ...(await keptOf(site)) }
      })
    },

    async recloneOldPrimary(input: Against): Promise<Rebuilt> {
      return withProgress(async (context) => {
        const { site, primary, epoch, onProgress } = await against(config, input, context)
        const fork = await forkOrNone(site, primary)
        await reclone({ site, primary, fork, epoch, onProgress, worthless: input.worthless })
        return { method: 'reclone', ...(await keptOf(site)) }
      })
    },

    /**
     * Fences a standby, so that it cannot start until it is rebuilt.
     *
     * @throws NOT_READY if the site accepts writes.
     */
    async retireStandby(input: Place & { epoch: number }): Promise<void> {
      await withProgress(async (context) => {
        const { group, site } = await placeAt(config, input, context.signal)
        if (!(await hasCluster(site))) return makePlace(site)
        if ((await inspectSite(site)).role === 'primary')
          throw new HoldfastError('NOT_READY', `Cannot rebuild ${site.name}: it accepts writes`, {
            object: site.name,
            next: 'find out which site is the primary, and stop the other one now',
          })
        await fence(site, {
          epoch: input.epoch,
          mode: 'unplanned',
          timeoutMs: stopTimeout(group),
          onStep: (phase) => context.onProgress({ phase }),
        })
      })
    },

    /** Reports whether a stopped site has no data, the data of a standby, or data that the primary may lack. */
    async lookAtRetired(input: Place & { primary: string }): Promise<{ had: Had }> {
      return withProgress(async (context) => {
        const { group, site } = await placeAt(config, input, context.signal)
        return { had: await hadOf(site, await siteOf(group, input.primary, context.signal)) }
      })
    },

    /** Checks whether the primary has diverged from this site, which happens when the primary is restored in place. */
    async isApart(input: Place & { primary: string }): Promise<{ apart: boolean }> {
      return withProgress(async (context) => {
        const { group, site } = await placeAt(config, input, context.signal)
        return { apart: await isApart(site, await siteOf(group, input.primary, context.signal)) }
      })
    },

    /** Makes the old primary stream from the new primary after a clean switchover, which needs no rewind. */
    async rejoinStandby(input: Against): Promise<void> {
      await withProgress(async (context) => {
        const { site, primary, epoch } = await against(config, input, context)
        await rejoin({ site, primary, epoch })
      })
    },

    async awaitStreaming({
      timeoutMs = STREAM_MS,
      ...input
    }: Place & { primary: string; epoch: number; timeoutMs?: number }): Promise<{ streaming: boolean; slot: string }> {
      return withProgress(async (context) => {
        const { site, primary, epoch } = await against(config, input, context)
        // Recreates a slot that was dropped or invalidated. The standby needs no new clone as long as its WAL still exists.
        await ensureSlot(primary)
        const { streaming, slot } = await awaitStreaming(primary, site, { timeoutMs, epoch })
        return { streaming, slot }
      })
    },

    /** Deletes the old data of a site that streams again. Returns the directory if it is kept because the export was incomplete. */
    async removeKept(input: Place): Promise<{ kept?: string }> {
      return withProgress(async (context) => {
        const kept = await removeExported((await placeAt(config, input, context.signal)).site)
        return kept === undefined ? {} : { kept }
      })
    },
  }
}

/**
 * Returns the divergence point from which to export, or undefined if there is nothing to export. A standby can only have unexported old
 * data from an earlier failback.
 */
async function forkToExport(site: Site, primary: Site): Promise<Fork | undefined> {
  if ((await inspectSite(site)).role !== 'standby') return findFork(site, primary)
  const left = await unexported(foldersOf(site.dataDir))
  return left && (left.note ?? { timeline: 0, lsn: 'unknown' })
}

/**
 * Archives pending WAL before a rebuild deletes it. A host that was unreachable during the failover may have such segments. Returns a
 * warning if this fails.
 */
async function sendWaiting(site: Site, archive: PairArchive | undefined): Promise<string | undefined> {
  if ((await pidsOf(site)).length > 0) return undefined
  const push = archive?.push ?? (await ownArchivePush(site).catch(() => undefined))
  if (!push) return undefined
  return pushWaiting(site, push).then(
    () => undefined,
    (error: unknown) => `Cannot archive the last WAL of ${site.name}: ${messageOf(error)}`,
  )
}

function lostOf(report: LostReport): LostWrites {
  if (report.unknown) return { known: false, why: report.why, ...NOTHING }
  const { transactions, files, bytes, warnings } = report
  const tables = report.tables.map(({ database, name, rows, deletes }) => ({ name: `${database}.${name}`, rows, deletes }))
  return { known: true, transactions, tables, exported: files, bytes, warnings }
}

async function keptOf(site: Site): Promise<{ kept?: string }> {
  const { kept } = foldersOf(site.dataDir)
  return (await exists(kept)) ? { kept } : {}
}

async function against(config: Config, place: Against, context: RunningContext) {
  const { group, site } = await placeAt(config, place, context.signal)
  return {
    group,
    site,
    primary: await siteOf(group, place.primary, context.signal),
    epoch: place.epoch,
    archive: archiveOf(config, group, site),
    onProgress: (phase: string) => context.onProgress({ phase }),
  }
}

/**
 * Creates the sink for exported rows. They are stored encrypted in the repository of the group's source, under a prefix that is not a
 * recovery point id.
 */
async function lostSink(
  { config, store }: Pick<Services, 'config' | 'store'>,
  group: FailoverGroupConfig,
  lsn: string,
  context: RunningContext,
) {
  const source = group.source ?? Object.keys(config.sources)[0]
  if (!source)
    throw new HoldfastError('CONFIG_INVALID', 'Cannot store the exported rows: the failover group has no source', {
      next: 'set source of the group in failoverGroups to its postgres-physical source',
    })
  return createSink({
    store: await store(sourceOf(config, source).repository),
    prefix: `holdfast/v1/${source}/lost-${lsn.replace('/', '-').toLowerCase()}/${stamp(new Date())}/`,
    attempt: 1,
    recipients: recipientsOf(config.encryption),
    signal: context.signal,
    onProgress: context.onProgress,
  })
}
