/**
 * Activities that take a backup: preflight, snapshot and upload. Each may be retried while a stale attempt is still
 * running.
 */
import { Context } from '@temporalio/activity'
import {
  type ChosenBase,
  MIN_DELTA_SOURCE_BYTES,
  selectBasePoint,
} from '../../src/repository/catalog/select-backup-base.ts'
import { parsePointKey, reservationKey } from '../../src/repository/catalog/layout.ts'
import { type StagedBackup, writeStagedBackup } from '../../src/repository/catalog/pending-backup.ts'
import { listRecipients } from '../../src/repository/key-files.ts'
import {
  getConfigEntry,
  listReplicaTargets,
  listSourceRepositories,
  listStanzaCatalogs,
  findWarmStandby,
} from '../../src/config/lookup.ts'
import { isCluster, type SourceConfig } from '../../src/config/schema.ts'
import { findGroupOfPhysicalSource, findSourceGroup } from '../../src/config/sites.ts'
import type { WalCatchUp } from '../../src/contract/results.ts'
import { estimateNextBackup, listChainIds } from '../../src/core/points/delta-policy.ts'
import { errors } from '../../src/core/errors.ts'
import type { PointKind } from '../../src/core/points/ids.ts'
import { listStoredObjects, type Manifest, type PointSummary } from '../../src/core/records/schemas.ts'
import { newestFirst } from '../../src/core/points/selection-rules.ts'
import { getWindowState, parseWindows } from '../../src/core/time/time-windows.ts'
import type { BackupDueResult } from '../../src/driver-kit/capabilities.ts'
import type { SnapshotHandle } from '../../src/driver-kit/job.ts'
import { loadDriver, getFormat, getTraits } from '../../src/drivers/registry.ts'
import { writeCanary } from '../../src/failover/checks/canary.ts'
import { readWithReplicaFallback } from '../../src/config/select-readable-replica.ts'
import { type ArtifactSink, createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { measureTransfer } from '../runtime/estimate-completion.ts'
import { type AttemptContext, withContext, withProgress } from '../runtime/heartbeat-context.ts'
import { getSlotRequest } from '../runtime/concurrency-limit.ts'
import {
  awaitLiveHost,
  findPrimarySite,
  getSourceConfigOnHost,
  resolveRepositoryHost,
  resolveRestoreHost,
} from './source-host.ts'
import { createPublishActivities } from './publish.ts'
import { countStoredBytes } from '../../src/drivers/staged-backup.ts'
import {
  openSourceRepository,
  type RecoveryPointRef,
  resolveRepositoryName,
  type Services,
  getSourceConfig,
} from '../runtime/services.ts'
import { recordDamage } from '../verify/record-result.ts'
import { resolveSite } from '../failover/resolve-site.ts'
import { resolveObjectives } from '../../src/config/objectives.ts'
import type { RecoveryObjectives } from '../../src/core/measurement.ts'
import type { BackupFormat } from '../../src/core/records/driver-results.ts'
import { isAbandonedPoint } from '../../src/core/points/forked-history.ts'
import { toWarnings } from '../../src/core/warnings.ts'
import { limitPreflights, type PreflightInput, runPreflight } from './preflight.ts'
import { findEventsConfig } from '../../src/config/lookup.ts'
import { listWalSourceCandidates } from '../../src/config/wal-source.ts'

/** Where and how the activities of a source run. Without `host`, any data worker runs them. */
export interface ResolvedSource {
  driver: string
  format?: BackupFormat
  host?: string
  /**
   * The failover group (primary and standby) that the source belongs to. Set only if `resolveSource` was called with
   * `inPlace`.
   */
  group?: string
  /** The hosts of the Patroni cluster that `host` belongs to. Set only if `resolveSource` was called with `inPlace`. */
  patroniHosts?: string[]
  /** True if the leader of a cluster can move to another host during a backup. */
  hasNodes?: true
  /** True if the driver first writes a snapshot, which a separate activity uploads. */
  staged?: boolean
  autoVerify?: boolean
  hasWarmStandby?: true
  /**
   * The repositories that receive a replica after each backup. Repositories with their own replication schedule are
   * excluded.
   */
  replicas?: string[]
  /** The source's own repository, followed by its replica repositories. */
  repositories?: string[]
  /** True if each repository takes its own backups, because the source has several pgBackRest repositories. */
  isBackedUpSeparately?: boolean
  /** True if the driver can restore only its backups, and no moment between them. Set only for a restore. */
  lacksReplay?: true
  /** With `lacksReplay`, the physical source that archives the WAL of the same server. */
  walSource?: string
  /** True for an event store, whose target event selects the recovery point. Set only for a restore. */
  hasEvents?: true
  /** True if the source lacks `walSource`, although the configuration has a physical source. */
  mayHaveUnlinkedWal?: true
  /** The objectives of a restore. Set only if `resolveSource` was called with `repositoryOnly` or `inPlace`. */
  objectives?: RecoveryObjectives
}

interface BackupStepInput extends RecoveryPointRef {
  kind: PointKind
  /** Versions of the server and the tools, from the preflight. */
  versions: Record<string, string>
  /** The size of the source in bytes, from the preflight. */
  estimateBytes?: number
  snapshot?: SnapshotHandle
  /** Set by `guardActivity`. */
  unappliedConfig?: Manifest['unappliedConfig']
}

/** The activities of the backup workflow. */
export type BackupActivities = ReturnType<typeof createBackupActivities>

/** Creates the activities of the backup workflow. */
export function createBackupActivities(services: Services) {
  const { config } = services
  return {
    /**
     * Returns a source's driver and the host whose worker must run the source's activities. For a failover group (a
     * primary and its standby), this is the host of the current primary.
     *
     * To get a host even while no primary is running, set `repositoryOnly` if the activities use only the repository,
     * or `inPlace` if they overwrite the database.
     */
    async resolveSource(input: {
      source: string
      repositoryOnly?: boolean
      inPlace?: boolean
      scenario?: string
      /** The name of the server that a copy is restored to. Its host takes precedence. */
      server?: string
    }): Promise<ResolvedSource> {
      const { source, repositoryOnly, inPlace } = input
      const configured = getSourceConfig(config, source)
      const { driver, autoVerify } = configured
      const objectives = resolveObjectives(config, configured.objectives, input.scenario)
      const targets = listReplicaTargets(configured)
      const isBackedUpSeparately = targets.some(({ pgbackrestConfig }) => pgbackrestConfig)
      const common = {
        driver,
        format: getFormat(configured),
        repositories: listSourceRepositories(configured),
        isBackedUpSeparately,
      }
      const serverHost =
        input.server === undefined ? undefined : getConfigEntry('server', config.servers, input.server).host
      const forRestore = (repositoryOnly || inPlace) && { objectives, ...(await describeReplay(services, source)) }
      if (repositoryOnly)
        return { ...common, ...forRestore, host: serverHost ?? (await resolveRepositoryHost(config, source)) }
      const host = await (inPlace ? resolveRestoreHost : awaitLiveHost)(config, source)
      const onHost = getSourceConfigOnHost(config, source, host)
      const { nodes, patroni } = isCluster(onHost) ? onHost : {}
      if (inPlace) {
        const group = findGroupOfPhysicalSource(config, source)?.[0]
        return {
          ...common,
          ...forRestore,
          host,
          group,
          patroniHosts: patroni && nodes?.map((node) => node.host),
        }
      }
      const replicas = targets.flatMap(({ to, schedule }) => (schedule || isBackedUpSeparately ? [] : [to]))
      const hasWarmStandby = findWarmStandby(configured) && true
      return {
        ...common,
        host,
        hasNodes: nodes && true,
        staged: await hasSnapshots(configured),
        autoVerify,
        hasWarmStandby,
        replicas,
      }
    },

    /**
     * Evaluates the backup windows at the ISO time `at`. Returns `opensAt` if the backup must wait, `closesAt` if it
     * has a deadline, and otherwise an empty object.
     *
     * @throws WINDOW_CLOSED if no window opens within eight days.
     */
    async checkBackupWindow({
      source,
      at,
    }: {
      source: string
      at: string
    }): Promise<{ opensAt?: string; closesAt?: string }> {
      const { windows } = getSourceConfig(config, source)
      if (!windows) return {}
      const state = getWindowState(parseWindows(windows), new Date(at))
      const until = state.until?.toISOString()
      if (state.open) return windows.cancelOnClose ? { closesAt: until } : {}
      if (until !== undefined) return { opensAt: until }
      throw errors.windowClosed(
        `Cannot back up ${source}: none of its backup windows opens within the next eight days`,
        {
          object: source,
          next: `correct sources.${source}.windows in holdfast.yaml`,
        },
      )
    },

    /** Reserves a recovery point id. Idempotent: the same run gets the same id. */
    async reserveId({
      source,
      kind,
      at,
      repository,
    }: {
      source: string
      kind: PointKind
      at: string
      repository?: string
    }): Promise<{ id: string }> {
      const { catalog } = await openSourceRepository(services, source, repository)
      return {
        id: await catalog.reserveId(source, kind, new Date(at), Context.current().info.workflowExecution?.runId),
      }
    },

    preflight: withContext((input: PreflightInput, context) =>
      limitPreflights(services, input, () => runPreflight(services, context, input)),
    ),

    /**
     * Tells the database engine to write a snapshot or dump file. A retry with the same id reuses the existing
     * snapshot.
     */
    async snapshot({
      source,
      id,
      kind,
    }: RecoveryPointRef & { kind: PointKind }): Promise<{ snapshot: SnapshotHandle; host?: string }> {
      const { snapshots, kind: driver } = await services.driver(source)
      if (!snapshots) throw errors.unexpected(`the driver ${driver} does not support snapshots`, { object: source })
      return {
        snapshot: await withProgress((context) => snapshots.create(context, { id, kind, attempt: context.attempt })),
      }
    },

    removeSnapshot: withContext((point: RecoveryPointRef, context) => removeSnapshot(services, context, point)),

    /** Reads a backup from the source and uploads it in one pass, without a temporary file. */
    dump: withContext((input: BackupStepInput, context) => takeBackup(services, context, input)),

    /** Uploads the snapshot or dump file that the `snapshot` activity created. */
    upload: withContext((input: BackupStepInput, context) => takeBackup(services, context, input)),

    discardBackup: withContext((point: RecoveryPointRef, context) => discardUnpublished(services, context, point)),

    /** Asks the driver whether a backup is due. Writes no record, because schedules call it often. */
    isDue: createDueCheck(services),

    switchWal: ({ source }: { source: string }) => switchWal(services, source),

    ...createPublishActivities(services),
  }
}

async function describeReplay(
  { config }: Services,
  source: string,
): Promise<Pick<ResolvedSource, 'lacksReplay' | 'walSource' | 'mayHaveUnlinkedWal' | 'hasEvents'>> {
  const settings = getSourceConfig(config, source)
  const hasEvents = findEventsConfig(config, source) && true
  if (!hasEvents && (await loadDriver(settings)).pointInTime?.plan) return {}
  const mayHaveUnlinkedWal = listWalSourceCandidates(config, source).length > 0 || undefined
  // A drill without a site may lack the physical source.
  const { walSource = '' } = getTraits(settings)
  return { lacksReplay: true, walSource: config.sources[walSource] && walSource, mayHaveUnlinkedWal, hasEvents }
}

const DUE_CHECK_CACHE_MS = 3_600_000

/**
 * Creates the activity `isDue`. It runs every minute, so it reads the repository only hourly and to confirm that a
 * backup is due.
 */
function createDueCheck(services: Services) {
  const newestBySource = new Map<string, { manifest?: Manifest; readAt: number }>()
  return async ({ source }: { source: string }): Promise<BackupDueResult> => {
    const { snapshots, kind } = await services.driver(source)
    const ask = async (manifest?: Manifest) =>
      (await withProgress(async (context) => snapshots?.isDue?.(context, manifest))) ?? {
        due: false,
        detail: `the driver ${kind} supports only time-based backup schedules`,
      }
    const cached = newestBySource.get(source)
    const result = cached && Date.now() - cached.readAt < DUE_CHECK_CACHE_MS ? await ask(cached.manifest) : undefined
    if (result?.due === false) return result
    const { found: manifest } = await readWithReplicaFallback(
      services,
      services.config,
      { source },
      async ({ catalog }) => {
        const [newest] = (await catalog.listPoints(source)).sort(newestFirst)
        return newest && catalog.findManifest(source, newest.id)
      },
    )
    newestBySource.set(source, { manifest, readAt: Date.now() })
    return ask(manifest)
  }
}

/**
 * Takes a backup with the source's driver. If the driver supports it, the backup reuses objects of an earlier recovery
 * point.
 */
async function takeBackup(services: Services, context: AttemptContext, input: BackupStepInput) {
  const { source, id, repository, kind, versions, estimateBytes = 0, snapshot } = input
  const { encryption } = services.config
  const { attempt, checkpoint, saveCheckpoint, signal } = context
  const { store, catalog } = await openSourceRepository(services, source, repository)
  const driver = await services.driver(source, context.host, undefined, repository)
  const recipients = listRecipients(encryption)
  const startedAt = new Date().toISOString()
  return stageBackup(services, context, input, async (createSink) => {
    const settings = getSourceConfig(services.config, source).deltas
    const planned = {
      source,
      id,
      kind,
      driver,
      settings,
      recipients,
      estimateBytes,
      signal,
    }
    const { base, deltaNumber, deltas, note, warning, damage } = await selectBasePoint(catalog, store, planned)
    if (damage)
      await recordDamage(catalog, damage, {
        source,
        depth: 'read',
        workflowId: context.workflowId,
        runId: context.runId,
      })
    const sink = createSink({ base, deltas })
    const ownCatalogs = listStanzaCatalogs(services.config, source, repository).filter(
      (shared) => shared.source === source,
    )
    const recordedLabels = await listLabels(services, ownCatalogs)
    const abandoned =
      recordedLabels.length > 0 ? (await catalog.listEarlierPoints(source, id)).filter(isAbandonedPoint) : []
    const artifacts = createArtifactSource({
      store,
      identityFile: encryption.identityFile,
      findHeaders: catalog.headers(),
      signal,
    })
    // An earlier attempt may have run on a worker with other keys. The manifest could not name both sets of recipients.
    const encryptedFor = recipients.toSorted().join()
    const previousCheckpoint =
      checkpoint?.['encryptedFor'] === encryptedFor ? { checkpoint, source: artifacts } : undefined
    const readPrevious = async (filter = (_: PointSummary) => true) => {
      const [previous] = (await catalog.listEarlierPoints(source, id)).filter(filter).toSorted(newestFirst)
      return previous && catalog.findManifest(source, previous.id)
    }
    const output = await driver.backup(
      context,
      {
        id,
        kind,
        attempt,
        recordedLabels,
        abandonedLabels: abandoned.flatMap(({ label }) => label ?? []),
        saveCheckpoint: (saved) => saveCheckpoint({ ...saved, encryptedFor }),
        previousCheckpoint,
        base,
        baseSource: base && artifacts,
        readPrevious,
        snapshot,
      },
      sink,
    )

    // A delta that shares nothing with its chain does not depend on it. It gets no index, because that would refer to
    // the chain.
    const isShared = listStoredObjects(output).some(({ key }) => parsePointKey(key)?.id !== id)
    const isLarge = driver.increments === 'requested-deltas' || output.sizeBytes >= MIN_DELTA_SOURCE_BYTES
    return {
      ...output,
      chunkIndex: isLarge && (isShared || !deltaNumber) ? await sink.storeChunkIndex(output.artifacts) : undefined,
      delta: isShared && deltaNumber ? { parents: listChainIds(base), deltaNumber } : undefined,
      warnings: [...toWarnings('base-unusable', warning), ...output.warnings],
      note: note ?? output.note,
      versions,
      startedAt,
      unappliedConfig: input.unappliedConfig,
    }
  })
}

/**
 * Uploads a backup by calling `write` under the repository's concurrency limit. Stores the result in a staging record,
 * from which the `publish` activity later builds the manifest.
 */
export async function stageBackup(
  services: Services,
  context: AttemptContext,
  point: RecoveryPointRef,
  write: (createSink: (chosen?: ChosenBase) => ArtifactSink) => Promise<StagedBackup>,
) {
  const { source, id } = point
  const repository = resolveRepositoryName(services.config, source, point.repository)
  const { store, catalog } = await openSourceRepository(services, source, repository)
  const { attempt, signal, onProgress } = context
  const configured = getSourceConfig(services.config, source)
  const { bandwidth, slots } = services.limits(repository)
  const recipients = listRecipients(services.config.encryption)
  const uploaded = new Map<string, number>()
  const createSink = ({ base, deltas }: ChosenBase = {}) => {
    // An earlier backup is the best estimate, because the compressed size is unknown in advance.
    const countUpload = measureTransfer(async () =>
      estimateNextBackup(await catalog.listEarlierPoints(source, id), listChainIds(base)),
    )
    return createArtifactSink({
      store,
      deltas,
      prefix: `holdfast/v1/${source}/${id}/data/`,
      attempt,
      recipients,
      signal,
      onProgress(progress) {
        const { phase: part, bytes = 0 } = progress
        countUpload(bytes - (uploaded.get(part) ?? 0))
        uploaded.set(part, bytes)
        onProgress(progress)
      },
      bandwidth,
      compressionLevel: 'compressionLevel' in configured ? configured.compressionLevel : undefined,
    })
  }
  const writeAndStage = async () => {
    const staged = await write(createSink)
    const digest = await writeStagedBackup(store, { source, id, attempt }, { ...staged, recipients })
    const { sizeBytes, fileCount, warnings, omissions = [], note } = staged
    return {
      attempt,
      digest,
      sizeBytes,
      storedBytes: countStoredBytes(id, staged),
      fileCount,
      warnings,
      omissions,
      note,
    }
  }
  const onWait = (behind: string[]) =>
    onProgress({ phase: `waiting for other backups to the repository ${repository}`, behind })
  const staging = slots ? slots.run(writeAndStage, { ...getSlotRequest(Context.current()), onWait }) : writeAndStage()
  // A stale attempt may get here long after its workflow has ended. It must then delete its own data.
  const result = await staging.catch(async (error: unknown) => {
    await catalog.deleteAttemptLeftovers(source, id).catch(() => {})
    await discardIfAbandoned(services, context, point).catch(() => {})
    throw error
  })
  const isCurrent = await context.requireCurrent().then(
    () => true,
    () => false,
  )
  if (isCurrent) return result
  await catalog.deleteAttemptLeftovers(source, id)
  await discardIfAbandoned(services, context, point)
  return result
}

/**
 * Deletes the pgBackRest backup or database snapshot that this activity attempt created, if the workflow has already
 * given up on the backup. Call this function at the end of the attempt. A timed-out attempt can keep running and create
 * data after the workflow's own cleanup.
 */
async function discardIfAbandoned(services: Services, context: AttemptContext, point: RecoveryPointRef): Promise<void> {
  const { source, id, repository } = point
  const { store, catalog } = await openSourceRepository(services, source, repository)
  if ((await store.head(reservationKey(source, id))) || (await catalog.hasManifest(source, id))) return
  await discardUnpublished(services, context, point)
  if (await hasSnapshots(getSourceConfig(services.config, source))) await removeSnapshot(services, context, point)
}

/**
 * Removes a backup from an external repository such as pgBackRest's, unless the backup was published as a recovery
 * point.
 */
async function discardUnpublished(
  services: Services,
  context: AttemptContext,
  { source, id, repository }: RecoveryPointRef,
): Promise<void> {
  const { externalRepository } = await services.repositoryDriver(source, context.host, repository)
  const { catalog } = await openSourceRepository(services, source, repository)
  if (!(await catalog.hasManifest(source, id)))
    await externalRepository?.discard(context, id, await listStanzaLabels(services, source, repository))
}

async function removeSnapshot(
  services: Services,
  context: AttemptContext,
  { source, id }: RecoveryPointRef,
): Promise<void> {
  await (await services.driver(source)).snapshots?.remove(context, id)
}

/** Lists the pgBackRest labels of the recovery points in these catalogs. */
async function listLabels(services: Services, catalogs: { source: string; repository: string }[]): Promise<string[]> {
  const listings = catalogs.map(async ({ source, repository }) =>
    (await services.catalog(repository)).listPoints(source),
  )
  return (await Promise.all(listings)).flat().flatMap(({ label }) => label ?? [])
}

/**
 * Lists the pgBackRest backup labels recorded by this source and by all other sources that use the same pgBackRest
 * stanza.
 */
export const listStanzaLabels = (services: Services, source: string, repository?: string): Promise<string[]> =>
  listLabels(services, listStanzaCatalogs(services.config, source, repository))

/** Archives the current WAL segment of a source, and copies missed WAL between its pgBackRest repositories. */
async function switchWal(
  services: Services,
  source: string,
): Promise<{ segment: string; repositories?: WalCatchUp[] }> {
  const { config } = services
  const { pointInTime, kind } = await services.driver(source)
  if (!pointInTime?.switchWal) {
    const archived = Object.keys(config.sources).filter((name) => getTraits(getSourceConfig(config, name)).archivesWal)
    throw errors.inputInvalid(`Cannot switch the WAL of ${source}: its driver ${kind} has no WAL archive`, {
      object: source,
      next:
        archived.length > 0 ? `choose one of ${archived.join(', ')}` : 'add a source with the driver postgres-physical',
    })
  }
  const group = findSourceGroup(config, source)
  // Writes a timestamped row into the segment that is about to be archived. A failover reads it to bound the data loss.
  if (group?.database.canary)
    await writeCanary(await resolveSite(group, await findPrimarySite(group)), { epoch: 0, note: 'wal switch' })
  const segment = await pointInTime.switchWal()
  const repositories = await withProgress(async (context) => pointInTime.catchUpWal?.(context, segment))
  return repositories?.length ? { segment, repositories } : { segment }
}

/** True if the driver first creates a file or snapshot, which a separate activity then uploads. */
const hasSnapshots = async (source: SourceConfig): Promise<boolean> =>
  (await loadDriver(source)).snapshots !== undefined
