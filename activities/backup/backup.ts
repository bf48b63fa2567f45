/** Activities that take a backup: preflight, capture and upload. Each may be retried while a stale attempt is still running. */
import { Context } from '@temporalio/activity'
import { selectBasePoint } from '../../src/repository/catalog/select-base.ts'
import { reservationKey } from '../../src/repository/catalog/layout.ts'
import { type StagedBackup, writeStagedBackup } from '../../src/repository/catalog/pending-backup.ts'
import { listRecipients } from '../../src/config/keys.ts'
import { listReplicaTargets } from '../../src/config/lookup.ts'
import { type Config, isCluster, type SourceConfig } from '../../src/config/schema.ts'
import { errors, type HoldfastError } from '../../src/core/errors.ts'
import type { PointKind } from '../../src/core/ids.ts'
import { newestFirst } from '../../src/core/select-point.ts'
import { checkRepositoryQuota, computeRepositoryUsage, type PlannedBackup } from '../../src/core/quota.ts'
import { parseDateRange, parseWeeklyWindow, getWindowState } from '../../src/core/time-windows.ts'
import type { BackupDueResult } from '../../src/drivers/capabilities.ts'
import type { PreflightResult, SnapshotHandle } from '../../src/drivers/job.ts'
import type { ArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { isStaged } from '../../src/drivers/registry.ts'
import { writeCanary } from '../../src/failover/checks/canary.ts'
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { type AttemptContext, withProgress } from '../runtime/context.ts'
import { getSlotRequest } from '../runtime/concurrency-limit.ts'
import {
  resolveLiveHost,
  findGroupOfSource,
  resolveRestoreHost,
  findGroupOfPhysicalSource,
  findPrimarySite,
  resolveRepositoryHost,
} from './source-host.ts'
import { createPublishActivities } from './publish.ts'
import { openSourceRepository, type Services, getSourceConfig } from '../runtime/services.ts'
import { resolveSite } from '../failover/sites.ts'

export interface ResolveSourceInput {
  source: string
  repositoryOnly?: boolean
  /** Resolves the host for a restore in place, which must also work while a failover group has no primary. */
  inPlace?: boolean
}

/** Where and how the activities of a source run. Without `host`, any data worker runs them. */
export interface ResolvedSource {
  driver: string
  host?: string
  /** The failover group that the source belongs to. Set only for a restore in place. */
  pair?: string
  /** True if the driver first writes a snapshot, which a separate activity uploads. */
  staged?: boolean
  autoVerify?: boolean
  /** The repositories to replicate to after each backup. */
  replicas?: string[]
}

/** Creates the activities of the backup workflow. */
export function createBackupActivities(services: Services) {
  const { config } = services
  const { capture, labelsOfStanza } = createCapture(services)
  const open = (source: string) => openSourceRepository(services, source)
  return {
    /**
     * Returns the host that currently runs the activities of a source. In a failover group, this is the host of the primary. With
     * `repositoryOnly`, a host is also returned if no site or both sites accept writes.
     */
    async resolveSource({ source, repositoryOnly, inPlace: live }: ResolveSourceInput): Promise<ResolvedSource> {
      const configured = getSourceConfig(config, source)
      const { driver, autoVerify } = configured
      const host = await (live ? resolveRestoreHost : repositoryOnly ? resolveRepositoryHost : resolveLiveHost)(config, source)
      const pair = live ? findGroupOfPhysicalSource(config, source)?.[0] : undefined
      const staged = !repositoryOnly && isStaged(driver)
      return {
        driver,
        ...(host !== undefined && { host }),
        ...(pair !== undefined && { pair }),
        ...(staged && { staged }),
        ...(autoVerify && { autoVerify }),
        ...(!repositoryOnly && listReplicasAfterBackup(configured)),
      }
    },

    /**
     * Evaluates the backup windows at the ISO time `at`. Returns `opensAt` if the backup must wait, `closesAt` if it has a deadline, and
     * otherwise an empty object.
     *
     * @throws WINDOW_CLOSED if no window opens within eight days.
     */
    async windowOf({ source, at }: { source: string; at: string }): Promise<{ opensAt?: string; closesAt?: string }> {
      const { windows } = getSourceConfig(config, source)
      if (!windows) return {}
      const { open, closed, timezone, finish } = windows
      const state = getWindowState({ open: open.map(parseWeeklyWindow), closed: closed.map(parseDateRange), timezone }, new Date(at))
      const until = state.until?.toISOString()
      if (state.open) return finish && until !== undefined ? { closesAt: until } : {}
      if (until !== undefined) return { opensAt: until }
      throw errors.windowClosed(`Cannot back up ${source}: none of its backup windows opens within the next eight days`, {
        object: source,
        next: `correct sources.${source}.windows in holdfast.yaml`,
      })
    },

    /** Reserves a recovery point id. Idempotent: the same run gets the same id. */
    async reserveId({ source, kind, at }: { source: string; kind: PointKind; at: string }): Promise<{ id: string }> {
      const owner = Context.current().info.workflowExecution?.runId
      const { catalog } = await open(source)
      return { id: await catalog.reserveId(source, kind, new Date(at), owner) }
    },

    /**
     * Checks the source and the quota. `warnings` and `crowded` make the outcome degraded; `notes` do not.
     *
     * @throws SOURCE_UNFIT if a required check fails.
     * @throws REPOSITORY_FULL if the backup would exceed the quota.
     */
    async preflight({ source, kind = 'manual' }: { source: string; kind?: PointKind }) {
      return withProgress(async (context) => {
        const found = await (await services.driver(source)).preflight(context)
        const broken = found.checks.filter((check) => check.required && !check.ok)
        if (broken.length > 0) {
          throw errors.sourceUnfit(`Cannot back up ${source}: ${broken.map((f) => `${f.name}: ${f.detail}`).join('; ')}`, {
            object: source,
            next: broken[0]?.next,
          })
        }
        const crowded = await checkQuota(services, { source, kind, estimateBytes: found.estimateBytes })
        return {
          estimateBytes: found.estimateBytes,
          versions: found.versions,
          warnings: describeFailedChecks(found),
          notes: describeFailedChecks(found, 'note'),
          ...(crowded !== undefined && { crowded }),
        }
      })
    },

    /** Has the engine write a snapshot or dump file. A retry with the same id finds the existing snapshot. */
    async snapshot({ source, id, kind }: BackupRef & { kind: PointKind }): Promise<{ snapshot: SnapshotHandle }> {
      return withProgress(async (context) => {
        const driver = await services.driver(source)
        if (!driver.snapshots) throw errors.unexpected(`the driver ${driver.kind} cannot make snapshots`, { object: source })
        return { snapshot: await driver.snapshots.create(context, { id, kind, attempt: context.attempt }) }
      })
    },

    async removeSnapshot({ source, id }: BackupRef): Promise<void> {
      await withProgress(async (context) => (await services.driver(source)).snapshots?.remove(context, id))
    },

    /** Captures and uploads in one pass, so that a streaming engine needs no temporary file. */
    async dump(input: CaptureInput) {
      return capture(input)
    },

    /** Uploads the result of `snapshot`. */
    async upload(input: CaptureInput & { snapshot: SnapshotHandle }) {
      return capture(input)
    },

    /** Removes an unpublished backup from the engine's own repository. */
    async discardBackup({ source, id }: BackupRef): Promise<void> {
      await withProgress(async (context) => {
        const driver = await services.repositoryDriver(source, context.host)
        if (!(await (await open(source)).catalog.hasManifest(source, id)))
          await driver.externalRepository?.discard(context, id, await labelsOfStanza(source))
      })
    },

    ...createPublishActivities(services),

    /** Asks the driver whether a backup is due. Writes no record, because schedules call it often. */
    async isDue({ source }: { source: string }): Promise<BackupDueResult> {
      return withProgress(async (context) => {
        const { catalog } = await open(source)
        const [newest] = (await catalog.listPoints(source)).sort(newestFirst)
        const driver = await services.driver(source)
        const found = newest && (await catalog.findManifest(source, newest.id))
        return (
          (await driver.snapshots?.isDue?.(context, found)) ?? {
            due: false,
            detail: `the driver ${driver.kind} can only back up by calendar`,
          }
        )
      })
    },

    async switchWal({ source }: { source: string }): Promise<{ segment: string }> {
      const driver = await services.driver(source)
      const switchWal = driver.pointInTime?.switchWal
      if (!switchWal) throw noWalArchiveError(config, source)
      const pair = findGroupOfSource(config, source)
      // Writes a timestamped row into the segment that is about to be archived. A failover reads it to bound the data loss.
      if (pair?.[1].database.canary) {
        const primary = await resolveSite(pair[1], await findPrimarySite(pair[1]))
        await writeCanary(primary, { epoch: 0, note: 'wal switch' })
      }
      return { segment: await switchWal() }
    },
  }
}

/** Returns one line for each failed check that is reported as `report`, by default as a warning. */
const describeFailedChecks = ({ checks }: PreflightResult, report?: 'note'): string[] =>
  checks
    .filter((check) => !check.ok && check.report === report)
    .map(({ name, detail, next }) => `${name}: ${detail}${next ? `. Next: ${next}` : ''}`)

/** Lists the replica repositories to update after each backup, which are those without their own schedule. */
function listReplicasAfterBackup(source: SourceConfig): { replicas?: string[] } {
  const replicas = listReplicaTargets(source).flatMap(({ to, schedule }) => (schedule ? [] : [to]))
  return replicas.length > 0 ? { replicas } : {}
}

/**
 * Checks a planned backup against the repository's size limit, if it has one.
 *
 * @returns A warning if the repository is nearly full.
 * @throws REPOSITORY_FULL if the backup is refused.
 */
export async function checkQuota(services: Services, request: PlannedBackup): Promise<string | undefined> {
  const { repository } = getSourceConfig(services.config, request.source)
  const limit = services.config.repositories[repository]?.limit
  if (!limit) return undefined
  const points = await (await services.catalog(repository)).listPoints()
  return checkRepositoryQuota(computeRepositoryUsage(repository, limit, points), points, request)
}

function noWalArchiveError(config: Config, source: string): HoldfastError {
  const archived = Object.keys(config.sources).filter((name) => isCluster(getSourceConfig(config, name)))
  return errors.inputInvalid(`${source} is ${getSourceConfig(config, source).driver}, which has no WAL archive`, {
    object: source,
    next: archived.length > 0 ? `choose one of ${archived.join(', ')}` : 'add a source with the driver postgres-physical',
  })
}

/** The activities of the backup workflow. */
export type BackupActivities = ReturnType<typeof createBackupActivities>

/** Identifies a recovery point, which may not be published yet. */
export interface BackupRef {
  source: string
  id: string
}
export interface CaptureInput extends BackupRef {
  kind: PointKind
  /** Versions of the server and the tools, from the preflight. */
  versions: Record<string, string>
}

/** Creates the helpers that store the data of a recovery point, shared by backup and import. */
export function createCapture(services: Services) {
  const { config } = services
  const open = (source: string) => openSourceRepository(services, source)
  /** Lists the pgBackRest labels of a source's recovery points. Other engines have no labels. */
  const listLabels = async (source: string): Promise<string[]> =>
    'stanza' in getSourceConfig(config, source)
      ? (await (await open(source)).catalog.listPoints(source)).flatMap(({ label }) => label ?? [])
      : []

  /** Lists the labels of all sources that share the stanza. Ids are timestamps, so two of these sources may use the same id. */
  const labelsOfStanza = async (name: string): Promise<string[]> => {
    const one = getSourceConfig(config, name)
    const shares = (other: SourceConfig) => 'stanza' in one && 'stanza' in other && other.stanza === one.stanza
    const sharing = Object.keys(config.sources).filter((other) => shares(getSourceConfig(config, other)))
    return (await Promise.all(sharing.map(listLabels))).flat()
  }

  /**
   * Removes the engine's backup and snapshot if the workflow has abandoned the recovery point. Must run after the attempt's last write,
   * because the workflow's own cleanup may already be over.
   */
  const discardIfAbandoned = async (context: AttemptContext, source: string, id: string): Promise<void> => {
    const { store, catalog } = await open(source)
    if ((await store.head(reservationKey(source, id))) || (await catalog.hasManifest(source, id))) return
    await (await services.repositoryDriver(source, context.host)).externalRepository?.discard(context, id, await labelsOfStanza(source))
    if (isStaged(getSourceConfig(config, source).driver)) await (await services.driver(source)).snapshots?.remove(context, id)
  }

  /** Runs `take` within the repository's concurrency limit, and stores its result as the staging record that `publish` reads. */
  const stageWith = async (context: AttemptContext, { source, id }: BackupRef, take: (sink: ArtifactSink) => Promise<StagedBackup>) => {
    const { store, catalog } = await open(source)
    const { attempt } = context
    const configured = getSourceConfig(config, source)
    const { bandwidth, slots } = services.limits(configured.repository)
    const sink = createArtifactSink({
      store,
      prefix: `holdfast/v1/${source}/${id}/data/`,
      attempt,
      recipients: listRecipients(config.encryption),
      signal: context.signal,
      onProgress: context.onProgress,
      bandwidth,
      ...('compressionLevel' in configured && { compressionLevel: configured.compressionLevel }),
    })
    const captureAndStage = async () => {
      const captured = await take(sink)
      return { captured, digest: await writeStagedBackup(store, { source, id, attempt }, captured) }
    }
    const runWithinLimit = async () => {
      if (!slots) return captureAndStage()
      const onWait = (behind: string[]) =>
        context.onProgress({ phase: `waiting for other backups to the repository ${configured.repository}`, behind })
      return slots.run(captureAndStage, { ...getSlotRequest(Context.current()), onWait })
    }
    // A stale attempt may get here long after its workflow has ended. It must then delete its own data.
    const { captured, digest } = await runWithinLimit().catch(async (error: unknown) => {
      await catalog.settle(source, id).catch(() => {})
      await discardIfAbandoned(context, source, id).catch(() => {})
      throw error
    })
    await catalog.settle(source, id)
    await discardIfAbandoned(context, source, id)
    const storedBytes = captured.storedBytes ?? captured.artifacts.reduce((sum, artifact) => sum + artifact.storedBytes, 0)
    const { sizeBytes, fileCount, warnings, omissions = [] } = captured
    return { attempt, digest, sizeBytes, storedBytes, fileCount, warnings, omissions }
  }

  const capture = async ({ source, id, kind, versions, snapshot }: CaptureInput & { snapshot?: SnapshotHandle }) =>
    withProgress(async (context) => {
      const { store, catalog } = await open(source)
      const driver = await services.driver(source)
      const startedAt = new Date().toISOString()
      const { attempt } = context
      return stageWith(context, { source, id }, async (sink) => {
        const { sharesObjects, isIncremental: incremental } = driver
        const backup = { source, kind, incremental, recipients: listRecipients(config.encryption) }
        const { base, warning } = sharesObjects ? await selectBasePoint(catalog, store, backup) : {}
        const known = await listLabels(source)
        const { identityFile } = config.encryption
        const baseSource = createArtifactSource({ store, identityFile, headersOf: catalog.headers(), signal: context.signal })
        const { checkpoint, keep } = context
        const kept = checkpoint && { checkpoint, source: baseSource }
        const request = {
          id,
          kind,
          attempt,
          known,
          keep,
          ...(kept && { kept }),
          ...(base && { base, baseSource }),
          ...(snapshot && { snapshot }),
        }
        const captured = await driver.backup(context, request, sink)
        return { ...captured, ...(warning && { warnings: [warning, ...captured.warnings] }), versions, startedAt }
      })
    })

  return { capture, stageWith, labelsOfStanza }
}
