/** Activities that turn a fenced site into a standby. Writes that exist only on that site are exported before its data changes. */
import { listRecipients } from '../../src/config/keys.ts'
import type { Config, FailoverGroupConfig } from '../../src/config/schema.ts'
import type { LostWrites } from '../../src/contract/failover.ts'
import { errors, messageOf } from '../../src/core/errors.ts'
import { formatKeyTimestamp } from '../../src/core/ids.ts'
import { readArchiveCommand } from '../../src/failover/archive-status.ts'
import { archiveReadyFiles } from '../../src/failover/promote/drain.ts'
import { fenceSite } from '../../src/failover/fence/fence.ts'
import { findDivergence, tryFindDivergence, hasDiverged } from '../../src/failover/rebuild/divergence.ts'
import { exists, removeOldDataIfExported, findUnexportedCopy, type DivergencePoint } from '../../src/failover/rebuild/old-data-dir.ts'
import { exportLostWrites, type LostWritesReport } from '../../src/failover/lost-writes/export.ts'
import { getRebuildPaths } from '../../src/failover/rebuild/state.ts'
import { reclone } from '../../src/failover/rebuild/reclone.ts'
import {
  awaitStreaming,
  classifySiteData,
  createDataDirectory,
  hasCluster,
  rejoinAsStandby,
  type SiteDataKind,
} from '../../src/failover/rebuild/standby.ts'
import { rewind } from '../../src/failover/rebuild/rewind.ts'
import { inspectSite, listSitePids, type Site } from '../../src/failover/site.ts'
import { ensureSlot } from '../../src/failover/replication.ts'
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { createWalCommands, getStopTimeoutMs, resolveGroupAndSite, resolveSite, type SiteRef, type SiteWalCommands } from './sites.ts'
import { type AttemptContext, withProgress } from '../runtime/context.ts'
import { type Services, getSourceConfig } from '../runtime/services.ts'

interface RebuildSiteInput extends SiteRef {
  primary: string
  epoch: number
  /** True if all data of the site came from the primary, so it need not be preserved. */
  isDisposable?: boolean
}

interface RebuildSiteResult {
  method: 'none' | 'rewind' | 'reclone'
  /** The directory that holds the old data. */
  kept?: string
}

const STREAMING_TIMEOUT_MS = 120_000
const EMPTY_EXPORT = { transactions: 0, tables: [], exported: [], bytes: 0, warnings: [] }

export function createRebuildActivities(services: Pick<Services, 'config' | 'store'>) {
  const { config } = services
  return {
    async exportLostWrites(input: SiteRef & { primary: string; epoch: number }): Promise<LostWrites> {
      return withProgress(async (context) => {
        const { group, site, primary, archive, onProgress } = await resolveRebuildSites(config, input, context)
        const fork = await findExportStart(site, primary)
        if (!fork) return { known: true, ...EMPTY_EXPORT }
        const unsent = await archivePendingWal(site, archive)
        const report = await exportLostWrites({
          old: site,
          fork,
          sink: await createLostWritesSink(services, group, fork.lsn, context),
          archiveGet: archive?.get,
          onProgress,
        })
        const lost = toLostWrites(report)
        return unsent === undefined ? lost : { ...lost, warnings: [...(lost.warnings ?? []), unsent] }
      })
    },

    async rewindOldPrimary(input: RebuildSiteInput): Promise<RebuildSiteResult> {
      return withProgress(async (context) => {
        const { site, primary, epoch, archive, onProgress } = await resolveRebuildSites(config, input, context)
        if ((await inspectSite(site)).role === 'standby') return { method: 'none', ...(await findOldDataDir(site)) }
        const fork = await tryFindDivergence(site, primary)
        await rewind({ site, primary, fork, epoch, restoreCommand: archive?.restoreCommand, onProgress, worthless: input.isDisposable })
        return { method: 'rewind', ...(await findOldDataDir(site)) }
      })
    },

    async recloneOldPrimary(input: RebuildSiteInput): Promise<RebuildSiteResult> {
      return withProgress(async (context) => {
        const { site, primary, epoch, onProgress } = await resolveRebuildSites(config, input, context)
        const fork = await tryFindDivergence(site, primary)
        await reclone({ site, primary, fork, epoch, onProgress, worthless: input.isDisposable })
        return { method: 'reclone', ...(await findOldDataDir(site)) }
      })
    },

    /**
     * Fences a standby, so that it cannot start until it is rebuilt.
     *
     * @throws NOT_READY if the site accepts writes.
     */
    async fenceStandby(input: SiteRef & { epoch: number }): Promise<void> {
      await withProgress(async (context) => {
        const { group, site } = await resolveGroupAndSite(config, input, context.signal)
        if (!(await hasCluster(site))) return createDataDirectory(site)
        if ((await inspectSite(site)).role === 'primary')
          throw errors.notReady(`Cannot rebuild ${site.name}: it accepts writes`, {
            object: site.name,
            next: 'find out which site is the primary, and stop the other one now',
          })
        await fenceSite(site, {
          epoch: input.epoch,
          mode: 'unplanned',
          timeoutMs: getStopTimeoutMs(group),
          onStep: (phase) => context.onProgress({ phase }),
        })
      })
    },

    /** Reports whether a stopped site has no data, the data of a standby, or data that the primary may lack. */
    async classifySiteData(input: SiteRef & { primary: string }): Promise<{ kind: SiteDataKind }> {
      return withProgress(async (context) => {
        const { group, site } = await resolveGroupAndSite(config, input, context.signal)
        return { kind: await classifySiteData(site, await resolveSite(group, input.primary, context.signal)) }
      })
    },

    /** Checks whether the primary has diverged from this site, which happens when the primary is restored in place. */
    async checkDivergence(input: SiteRef & { primary: string }): Promise<{ hasDiverged: boolean }> {
      return withProgress(async (context) => {
        const { group, site } = await resolveGroupAndSite(config, input, context.signal)
        return { hasDiverged: await hasDiverged(site, await resolveSite(group, input.primary, context.signal)) }
      })
    },

    /** Makes the old primary stream from the new primary after a clean switchover, which needs no rewind. */
    async rejoinStandby(input: RebuildSiteInput): Promise<void> {
      await withProgress(async (context) => {
        const { site, primary, epoch } = await resolveRebuildSites(config, input, context)
        await rejoinAsStandby({ site, primary, epoch })
      })
    },

    async awaitStreaming({
      timeoutMs = STREAMING_TIMEOUT_MS,
      ...input
    }: SiteRef & { primary: string; epoch: number; timeoutMs?: number }): Promise<{ streaming: boolean; slot: string }> {
      return withProgress(async (context) => {
        const { site, primary, epoch } = await resolveRebuildSites(config, input, context)
        // Recreates a slot that was dropped or invalidated. The standby needs no new clone as long as its WAL still exists.
        await ensureSlot(primary)
        const { streaming, slot } = await awaitStreaming(primary, site, { timeoutMs, epoch })
        return { streaming, slot }
      })
    },

    /** Deletes the old data of a site that streams again. Returns the directory if it is kept because the export was incomplete. */
    async removeOldData(input: SiteRef): Promise<{ kept?: string }> {
      return withProgress(async (context) => {
        const kept = await removeOldDataIfExported((await resolveGroupAndSite(config, input, context.signal)).site)
        return kept === undefined ? {} : { kept }
      })
    },
  }
}

/**
 * Returns the divergence point from which to export, or undefined if there is nothing to export. A standby can only have unexported old
 * data from an earlier failback.
 */
async function findExportStart(site: Site, primary: Site): Promise<DivergencePoint | undefined> {
  if ((await inspectSite(site)).role !== 'standby') return findDivergence(site, primary)
  const left = await findUnexportedCopy(getRebuildPaths(site.dataDir))
  return left && (left.note ?? { timeline: 0, lsn: 'unknown' })
}

/**
 * Archives pending WAL before a rebuild deletes it. A host that was unreachable during the failover may have such segments. Returns a
 * warning if this fails.
 */
async function archivePendingWal(site: Site, archive: SiteWalCommands | undefined): Promise<string | undefined> {
  if ((await listSitePids(site)).length > 0) return undefined
  const push = archive?.push ?? (await readArchiveCommand(site).catch(() => undefined))
  if (!push) return undefined
  return archiveReadyFiles(site, push).then(
    () => undefined,
    (error: unknown) => `Cannot archive the last WAL of ${site.name}: ${messageOf(error)}`,
  )
}

function toLostWrites(report: LostWritesReport): LostWrites {
  if (report.unknown) return { known: false, why: report.why, ...EMPTY_EXPORT }
  const { transactions, files, bytes, warnings } = report
  const tables = report.tables.map(({ database, name, rows, deletes }) => ({ name: `${database}.${name}`, rows, deletes }))
  return { known: true, transactions, tables, exported: files, bytes, warnings }
}

async function findOldDataDir(site: Site): Promise<{ kept?: string }> {
  const { kept } = getRebuildPaths(site.dataDir)
  return (await exists(kept)) ? { kept } : {}
}

async function resolveRebuildSites(config: Config, input: RebuildSiteInput, context: AttemptContext) {
  const { group, site } = await resolveGroupAndSite(config, input, context.signal)
  return {
    group,
    site,
    primary: await resolveSite(group, input.primary, context.signal),
    epoch: input.epoch,
    archive: createWalCommands(config, group, site),
    onProgress: (phase: string) => context.onProgress({ phase }),
  }
}

/**
 * Creates the sink for exported rows. They are stored encrypted in the repository of the group's source, under a prefix that is not a
 * recovery point id.
 */
async function createLostWritesSink(
  { config, store }: Pick<Services, 'config' | 'store'>,
  group: FailoverGroupConfig,
  lsn: string,
  context: AttemptContext,
) {
  const source = group.source ?? Object.keys(config.sources)[0]
  if (!source)
    throw errors.configInvalid('Cannot store the exported rows: the failover group has no source', {
      next: 'set source of the group in failoverGroups to its postgres-physical source',
    })
  return createArtifactSink({
    store: await store(getSourceConfig(config, source).repository),
    prefix: `holdfast/v1/${source}/lost-${lsn.replace('/', '-').toLowerCase()}/${formatKeyTimestamp(new Date())}/`,
    attempt: 1,
    recipients: listRecipients(config.encryption),
    signal: context.signal,
    onProgress: context.onProgress,
  })
}
