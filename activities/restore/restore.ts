/** Activities that restore a recovery point to a new instance, or in place by staging and committing it. */
import { resolveRestorePath } from '../../src/config/allowed-paths.ts'
import type { RestoreAccess } from '../../src/config/restore-credentials.ts'
import { type Config, isCluster, isPostgres, type SourceConfig } from '../../src/config/schema.ts'
import type { ItemsAtRisk, Preview } from '../../src/contract/decisions.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import { amendError, errors, hasErrorCode } from '../../src/core/errors.ts'
import type { Manifest } from '../../src/core/records.ts'
import { toWalTarget } from '../../src/core/pitr-plan.ts'
import type { InPlaceCommitResult } from '../../src/driver-kit/driver.ts'
import type { DriverRestoreOptions } from '../../src/driver-kit/job.ts'
import { loadDriver, getTraits } from '../../src/drivers/registry.ts'
import { type SourceDependents, listSourceDependents } from './applications.ts'
import { requireLocalSourceSite } from '../backup/source-host.ts'
import { getActivityHost, type AttemptContext, withContext } from '../runtime/heartbeat-context.ts'
import { listRelatedTables, prepareCopyBack } from './copy-back.ts'
import { describeRestorePreview, listItemsAtRisk } from './describe-preview.ts'
import { instanceDir, withAttemptInstance } from './instance-dirs.ts'
import { recordInstance, recordUnfinishedInstance } from './instance-records.ts'
import { markPointIfDamaged } from './mark-damaged-point.ts'
import { trySwitchWal } from './point-in-time.ts'
import { createServerActivities } from './servers.ts'
import { getSourceConfig, openRecoveryPoint, type RecoveryPointRef, type Services } from '../runtime/services.ts'
import { recordTimeline } from './record-timeline.ts'

interface RestorePointRef extends RecoveryPointRef, RestoreAccess {
  options?: DriverRestoreOptions
}
interface RestoreStepInput extends RestorePointRef {
  instance: string
  /** If false, the tables that refer to the requested tables are not restored. */
  relatedTables?: boolean
  /** The person who requested the restore. */
  owner?: string
}

/** A restore to a named server takes the steps of a restore in place. */
type RestoreTarget = 'new-instance' | 'in-place'

/** The result of validating a restore request. The fields are filled only for a restore in place, which overwrites the live data. */
export interface RestorePreconditions {
  fingerprint: string
  dependents?: SourceDependents
  /** Names of the checks to run after the commit. */
  postChecks?: string[]
  /** Sentences about what the restore leaves out or cannot check. */
  limits?: string[]
}

/** Creates the activities of the restore workflow. */
export function createRestoreActivities(services: Services) {
  const { config } = services
  /** Opens the driver and the recovery point for one step of a restore in place. */
  const openInPlace = async (context: AttemptContext, step: RestoreStepInput) => {
    const request = { ...(await openPoint(services, context, step)), dir: instanceDir(services, step.source, step.instance) }
    return { inPlace: await requireInPlaceSupport(services, step), request }
  }
  return {
    ...createPreviewActivities(services),
    ...createServerActivities(services),

    /**
     * Validates a restore request before anything changes. For a restore in place, also checks that the operator confirmed the right
     * system.
     */
    checkRestore: withContext(
      async (input: RestorePointRef & { target: RestoreTarget; confirm?: string }, context): Promise<RestorePreconditions> => {
        const { source, target, confirm = '', options = {} } = input
        if (options.tables) requireTableRestoreSupport(getSourceConfig(config, source), source, target)
        // Runs before the manifest is read, so that an unsupported restore is refused even if the repository is unreachable.
        const inPlace = target === 'in-place' ? await requireInPlaceSupport(services, input) : undefined
        const request = await openPoint(services, context, input)
        if (!inPlace) {
          // Opening the driver probes the sites of a failover group, which is slow during an outage.
          if (input.options) (await services.repositoryDriver(source, context.host)).requireOptions(options)
          return { fingerprint: '' }
        }
        // Without a WAL switch, a target from a few seconds ago would be refused as out of range.
        if (toWalTarget(options)) await trySwitchWal(services, source)
        const limits = await inPlace.check(request, confirm)
        if (isCopy(options)) return { fingerprint: confirm, limits }
        const all = listSourceDependents(config, source)
        const dependents = all && inPlace.restoresProjections(options) ? { ...all, projections: [] } : all
        return { fingerprint: confirm, limits, dependents, postChecks: inPlace.postChecks.map(({ name }) => name) }
      },
    ),

    /** Restores to a new instance, or stages the data for a restore in place. */
    stageRestore: withContext(
      async (step: RestoreStepInput & { target: RestoreTarget }, context): Promise<RestoreReport & { staged?: unknown }> => {
        const { source, id, repository, instance, target } = step
        const request = { ...(await openPoint(services, context, step)), dir: instanceDir(services, source, instance) }
        try {
          if (target === 'new-instance') return await restoreToNewInstance(services, step, request)
          const staged = await (await requireInPlaceSupport(services, step)).stage(request)
          await context.requireCurrent()
          return { source, id, target, instance, dataTime: getDataTime(request), ...staged }
        } catch (error) {
          const kind = target === 'new-instance' && Object.keys(request.options).length === 0 ? 'plain' : 'other'
          const canSkipDamaged = !request.options.skipDamaged && (await supportsSkipDamaged(getSourceConfig(config, source)))
          throw await markPointIfDamaged(services, context, error, { manifest: request.manifest, repository, kind, canSkipDamaged })
        }
      },
    ),

    /** Commits a restore in place: replaces the live data with the staged data. */
    commitRestore: withContext(
      async (step: RestoreStepInput & { confirm: string; staged?: unknown }, context): Promise<InPlaceCommitResult> => {
        const { inPlace, request } = await openInPlace(context, step)
        const result = await inPlace.commit(request, step.confirm, step.staged)
        if (!isCluster(getSourceConfig(services.config, step.source))) return result
        const warnings = await recordTimeline(services, step.source, context.signal)
        return warnings.length > 0 ? { ...result, warnings: [...(result.warnings ?? []), ...warnings] } : result
      },
    ),

    /** Rolls back a restore in place by removing the staged data. */
    rollBackRestore: withContext(async (step: RestoreStepInput, context) => {
      const { inPlace, request } = await openInPlace(context, step)
      await inPlace.rollback(request)
    }),

    /** Runs one of the driver's checks after a restore in place. Throws if the check fails. */
    runPostCheck: withContext(async ({ name, ...access }: RestoreAccess & { source: string; name: string }, context) => {
      const { postChecks } = await requireInPlaceSupport(services, access)
      await postChecks.find((check) => check.name === name)?.run(context)
    }),
  }
}

/** Creates the activities that compare a recovery point with the live data. They change no live data. */
function createPreviewActivities(services: Services) {
  return {
    /** Validates a restore in place, and describes the data that it would replace. */
    previewRestore: withContext(
      async (input: RestorePointRef & { safetyBackup: boolean; isRefresh: boolean }, context): Promise<Preview> => {
        const { source, safetyBackup, isRefresh, options = {} } = input
        if (options.tables) requireTableRestoreSupport(getSourceConfig(services.config, source), source, 'in-place')
        const inPlace = await requireInPlaceSupport(services, input)
        const request = await openPoint(services, context, input)
        // Only once, because each switch makes the server archive a WAL segment.
        if (toWalTarget(options) && !isRefresh) await trySwitchWal(services, source)
        return describeRestorePreview({ manifest: request.manifest, options, safetyBackup, ...(await inPlace.preview(request)) })
      },
    ),

    /** Lists the live items that a restore in place without a safety backup would overwrite or remove now. */
    listItemsAtRisk: withContext(async (input: RestorePointRef, context): Promise<ItemsAtRisk | undefined> => {
      const { diff } = await requireInPlaceSupport(services, input)
      return diff && listItemsAtRisk(await diff(await openPoint(services, context, input)), false)
    }),
  }
}

const supportsSkipDamaged = async (source: SourceConfig): Promise<boolean> =>
  (await loadDriver(source)).restoreOptions?.includes('skipDamaged') ?? false

async function openPoint(services: Services, context: AttemptContext, { options = {}, ...point }: RestorePointRef) {
  const { manifest, artifacts } = await openRecoveryPoint(services, point, context.signal)
  return { context, manifest, artifacts, options }
}

const isCopy = (options?: DriverRestoreOptions): boolean => options?.server?.isSource === false

async function requireInPlaceSupport(services: Services, { source, credentials, repository, options }: Omit<RestorePointRef, 'id'>) {
  if (!isCopy(options)) refuseSelfRestore(services.config, source)
  await requireLocalSourceSite(services.config, source, getActivityHost())
  const access = { credentials, server: options?.server?.name }
  const { inPlace, inPlaceHint, kind } = await services.driver(source, getActivityHost(), access, repository)
  if (inPlace) return inPlace
  throw errors.inputInvalid(`Cannot restore ${source} in place: the driver ${kind} does not support it`, {
    object: source,
    next: inPlaceHint ?? `restore to a new instance, and copy back what you need: holdfast restore ${source}`,
  })
}

/** Restores a recovery point to a new instance. The instance keeps running until it expires or is discarded. */
async function restoreToNewInstance(
  services: Services,
  step: RestoreStepInput,
  { context, manifest, artifacts, options, dir: baseDir }: Awaited<ReturnType<typeof openPoint>> & { dir: string },
): Promise<RestoreReport> {
  const { source, id } = step
  const { host, signal } = context
  const driver = await services.repositoryDriver(source, host, step.repository)
  const { tables, into } = options
  if (into !== undefined && !driver.isIntoName) options = { ...options, into: await resolveRestorePath(services.config, into) }
  const relatedTables = tables && step.relatedTables !== false ? await listRelatedTables(services, manifest, tables, signal) : []
  return withAttemptInstance(context, driver, { dir: baseDir, instance: step.instance }, async ({ dir, instance }) => {
    const onCreated = () => recordUnfinishedInstance(context, source, id, dir)
    const request = { dir, onCreated, promote: true, options: tables ? { ...options, tables: [...tables, ...relatedTables] } : options }
    const {
      target,
      bytes,
      stoppedAt,
      notes,
      warnings = [],
    } = await driver.restore(context, manifest, artifacts, request).catch((error: unknown) => {
      if (relatedTables.length === 0 || !hasErrorCode(error, 'SPACE_SHORT')) throw error
      throw amendError(error, { next: `${error.next}. To skip the tables that refer to the requested ones, add --no-related-tables` })
    })
    const { connection, database, connect } = target
    const preview = await prepareCopyBack(services, { source, instance, connection, tables, relatedTables, signal })
    const destination = target.kind === 'new-instance' && options.into !== undefined ? connection : undefined
    const expiresAt = await recordInstance(services, target, { source, host, recoveryPoint: id, owner: step.owner, destination })
    const report = { ...preview, source, id, instance, host, expiresAt, destination, connection, connect, database, bytes, notes }
    const dataTime = getDataTime({ manifest, options }, stoppedAt?.time)
    return { ...report, dataTime, target: 'new-instance', tables: tables && preview.tables, warnings: [...warnings, ...preview.warnings] }
  })
}

/** Returns the time up to which a restore contains the writes of the source, or undefined if the restore stops at an unknown time. */
function getDataTime(
  { manifest, options }: { manifest: Manifest; options: DriverRestoreOptions },
  lastCommit?: string,
): string | undefined {
  if (options.sequence !== undefined) return undefined
  return options.endOfLog ? lastCommit : (options.time ?? manifest.consistency.dataTime ?? manifest.consistency.time)
}

function requireTableRestoreSupport(config: SourceConfig, source: string, target: RestoreTarget): void {
  if (!isPostgres(config))
    throw errors.inputInvalid(`Cannot restore a table of ${source}: it is not a PostgreSQL source`, {
      object: source,
      next: 'choose what to restore with --part',
    })
  if (target === 'in-place')
    throw errors.inputInvalid(`Cannot restore a table of ${source} in place: a restore in place replaces the whole database`, {
      object: source,
      next: 'restore it to a new instance (leave out --in-place), then copy it back',
    })
}

/** The activities of the restore workflow. */
export type RestoreActivities = ReturnType<typeof createRestoreActivities>

/**
 * Prevents Holdfast from overwriting the database of its own Temporal server. Restoring that database in place would roll back the state of
 * all workflows, including the workflow that runs the restore.
 *
 * @throws SOURCE_UNFIT if the source `name` is that database, as declared by the setting `temporalPersistence`.
 */
export function refuseSelfRestore(config: Config, name: string): void {
  if (!getTraits(getSourceConfig(config, name)).isTemporalDatabase) return
  throw errors.sourceUnfit(
    `Cannot restore ${name} in place: it is the database of the Temporal server that runs this restore (temporalPersistence)`,
    { object: name, next: `stop that Temporal server, then restore without it: holdfast restore ${name} --offline` },
  )
}
