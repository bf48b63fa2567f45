/** Activities that restore a recovery point to a new instance, or in place by staging and committing it. */
import { findEventsConfig } from '../../src/config/lookup.ts'
import type { RestoreAccess } from '../../src/config/restore-credentials.ts'
import { type Config, isDump } from '../../src/config/schema.ts'
import type { ItemsAtRisk, Preview } from '../../src/contract/decisions.ts'
import { isLiveDestination, type RestoreDestination } from '../../src/contract/restore-sequence.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import { amendError, errors, hasErrorCode } from '../../src/core/errors.ts'
import { toWalTarget } from '../../src/core/wal/pitr-plan.ts'
import { toWarnings } from '../../src/core/warnings.ts'
import type { InPlaceCommitResult } from '../../src/driver-kit/driver.ts'
import type { DriverRestoreOptions } from '../../src/driver-kit/job.ts'
import { loadDriver, getTraits } from '../../src/drivers/registry.ts'
import { recordRepair, toRepair } from '../../src/restore/record-repair.ts'
import { type SourceDependents, listSourceDependents } from './applications.ts'
import { requireLocalSourceSite } from '../backup/source-host.ts'
import { getActivityHost, type AttemptContext, withContext } from '../runtime/heartbeat-context.ts'
import { describeRestorePreview, listItemsAtRisk } from './describe-preview.ts'
import { instanceDir } from './instance-dirs.ts'
import { markPointIfDamaged } from './mark-damaged-point.ts'
import { getRestoredDataTime, type NewInstanceInput, restoreToNewInstance } from './new-instance.ts'
import { trySwitchWal } from './point-in-time.ts'
import { createServerActivities } from './servers.ts'
import {
  getSourceConfig,
  openRecoveryPoint,
  type RecoveryPointRef,
  type Services,
  requireSameDriver,
} from '../runtime/services.ts'
import { recordTimeline } from './record-timeline.ts'
import { replaceEarlierPreviews } from './replace-previews.ts'
import { createSearchActivities } from './table-rows.ts'
import { createUndoActivities } from './undo.ts'
import { createWalDumpActivities } from './dump-from-wal.ts'
import { findEmptiedTables } from '../../src/core/points/omissions.ts'
import type { Omission } from '../../src/core/records/schemas.ts'

interface RestorePointRef extends RecoveryPointRef, Pick<RestoreAccess, 'credentials'> {
  destination: RestoreDestination
  options?: DriverRestoreOptions
}
type RestoreStepInput = RestorePointRef & NewInstanceInput

/** The result of validating a restore request. */
export interface RestorePreconditions {
  /** The applications and projections of the source, for a restore in place. */
  dependents?: SourceDependents
  /** Names of the checks to run after the commit of a restore in place. */
  postChecks?: string[]
  /** Sentences about what the restore leaves out or cannot check. */
  limits?: string[]
  /** True if a restore in place finds no live data, because the database was dropped. */
  isMissing?: boolean
  /** True if the restore replaces only data that is derived from events. */
  isDerivedOnly?: boolean
  /** The unlogged tables that a restore in place would empty. */
  emptied?: Omission
}

/** Creates the activities of the restore workflow. */
export function createRestoreActivities(services: Services) {
  const { config } = services
  /** Opens the driver and the recovery point for one step of a restore in place. */
  const openInPlace = async (context: AttemptContext, step: RestoreStepInput) => {
    const request = {
      ...(await openPoint(services, context, step)),
      dir: instanceDir(services, step.source, step.instance),
    }
    return { inPlace: await requireInPlaceSupport(services, step), request }
  }
  return {
    ...createPreviewActivities(services),
    ...createSearchActivities(services),
    ...createServerActivities(services),
    ...createUndoActivities(services),
    ...createWalDumpActivities(services),

    /**
     * Validates a restore request before anything changes. For a live destination, also checks that the operator
     * confirmed the right system.
     */
    checkRestore: withContext(
      async (input: RestorePointRef & { confirm?: string }, context): Promise<RestorePreconditions> => {
        const { source, destination, confirm = '', options = {} } = input
        if (options.tables) requireTableRestoreSupport(config, input)

        // Runs before the manifest is read, so that an unsupported restore is refused even if the repository is
        // unreachable.
        const inPlace = isLiveDestination(destination) ? await requireInPlaceSupport(services, input) : undefined
        const request = await openPoint(services, context, input)
        if (!inPlace) {
          // Opening the driver probes the sites of a failover group, which is slow during an outage.
          if (input.options) (await services.repositoryDriver(source, context.host)).requireOptions(options)
          return {}
        }

        // Without a WAL switch, a target from a few seconds ago would be refused as out of range.
        if (toWalTarget(options)) await trySwitchWal(services, source)
        const limits = await inPlace.check(request, confirm)
        if (destination.kind === 'server') return { limits }

        const all = listSourceDependents(config, source)
        const isDerivedOnly = inPlace.restoresProjections(options) || undefined
        const dependents = all && isDerivedOnly ? { ...all, projections: [] } : all
        const target = isDump(getSourceConfig(config, source))
          ? await inPlace.identify(context, request.options)
          : undefined
        return {
          limits,
          dependents,
          isDerivedOnly,
          postChecks: inPlace.postChecks.map(({ name }) => name),
          isMissing: target?.isMissing || undefined,
          emptied: target?.isMissing ? undefined : findEmptiedTables(request.manifest),
        }
      },
    ),

    /**
     * Restores to a new instance, or stages the data for a later commit. Marks the recovery point as failed if it is
     * damaged.
     */
    stageRestore: withContext(
      async (step: RestoreStepInput, context): Promise<RestoreReport & { staged?: unknown }> => {
        const { source, id, repository, instance, destination, replay } = step
        const request = { ...(await openPoint(services, context, step)), dir: instanceDir(services, source, instance) }
        const { manifest, options } = request
        try {
          if (!isLiveDestination(destination))
            return await replaceEarlierPreviews(services, await restoreToNewInstance(services, step, request))
          const staged = await (await requireInPlaceSupport(services, step)).stage(request)
          await context.requireCurrent()
          const server = destination.kind === 'server' ? destination.server.name : undefined
          return {
            source,
            id,
            target: destination.kind,
            server,
            instance,
            dataTime: getRestoredDataTime(manifest, options),
            ...staged,
          }
        } catch (error) {
          const isPlain = !isLiveDestination(destination) && !replay && Object.keys(options).length === 0
          const { restoreOptions } = await loadDriver(getSourceConfig(config, source))
          const canSkipDamaged = !options.skipUnrestorable && restoreOptions?.includes('skipUnrestorable')
          throw await markPointIfDamaged(services, context, error, { manifest, repository, isPlain, canSkipDamaged })
        }
      },
    ),

    /** Commits a restore in place: replaces the live data with the staged data. */
    commitRestore: withContext(
      async (step: RestoreStepInput & { confirm: string; staged?: unknown }, context): Promise<InPlaceCommitResult> => {
        const { inPlace, request } = await openInPlace(context, step)
        const result = await inPlace.commit(request, step.confirm, step.staged)
        if (step.destination.kind !== 'in-place' || request.options.into !== undefined) return result

        // The later backups must stop being the default, even if no new backup succeeds.
        const warnings = getTraits(getSourceConfig(services.config, step.source)).archivesWal
          ? [
              ...toWarnings('not-recorded', ...(await recordTimeline(services, step.source, context.signal))),
              ...toWarnings('dependents', ...describeNumberReuse(config, step.source)),
            ]
          : await recordRepair(services, step.source, toRepair(request.manifest, request.options))
        return warnings.length > 0 ? { ...result, warnings: [...(result.warnings ?? []), ...warnings] } : result
      },
    ),

    /** Rolls back a restore in place by removing the staged data. */
    rollBackRestore: withContext(async (step: RestoreStepInput, context) => {
      const { inPlace, request } = await openInPlace(context, step)
      await inPlace.rollback(request)
    }),

    /** Runs one of the driver's checks after a restore in place. Throws if the check fails. */
    runPostCheck: withContext(
      async ({ name, ...access }: RestoreAccess & { source: string; name: string }, context) => {
        const { postChecks } = await requireInPlaceSupport(services, { ...access, destination: { kind: 'in-place' } })
        await postChecks.find((check) => check.name === name)?.run(context)
      },
    ),
  }
}

/** Creates the activities that compare a recovery point with the live data. They change no live data. */
function createPreviewActivities(services: Services) {
  return {
    /** Throws SOURCE_UNREACHABLE unless the login for restores can reach the live server. The database may be missing. */
    requireLiveServer: withContext(async (input: Omit<RestorePointRef, 'id'>, context): Promise<void> => {
      const { identify } = await requireInPlaceSupport(services, input)
      await identify(context, { server: getServer(input.destination) }).catch((error: unknown) => {
        if (!hasErrorCode(error, 'SOURCE_UNREACHABLE') || !error.retryable) throw error
        const alternative = `If the server is lost, restore its last stored commit to a new instance: holdfast restore ${input.source}. For another server, add --server NAME --into DATABASE`
        throw amendError(error, { next: `${error.next}. ${alternative}` })
      })
    }),

    /** Validates a restore in place, and describes the data that it would replace. */
    previewRestore: withContext(
      async (input: RestorePointRef & { safetyBackup: boolean; isRefresh: boolean }, context): Promise<Preview> => {
        const { source, safetyBackup, isRefresh, options = {} } = input
        if (options.tables) requireTableRestoreSupport(services.config, input)
        const inPlace = await requireInPlaceSupport(services, input)
        const request = await openPoint(services, context, input)
        // Only once, because each switch makes the server archive a WAL segment.
        if (toWalTarget(options) && !isRefresh) await trySwitchWal(services, source)
        const { limits = [], ...preview } = await inPlace.preview(request)
        const reuse = describeNumberReuse(services.config, source)
        return describeRestorePreview({ ...request, ...preview, safetyBackup, limits: [...limits, ...reuse] })
      },
    ),

    /** Lists the live items that a restore in place without a safety backup would overwrite or remove now. */
    listItemsAtRisk: withContext(async (input: RestorePointRef, context): Promise<ItemsAtRisk | undefined> => {
      const { diff } = await requireInPlaceSupport(services, input)
      return diff && listItemsAtRisk(await diff(await openPoint(services, context, input)), false)
    }),
  }
}

/** Returns a sentence for each event store on a server, because a restore of the server sets their sequences back. */
const describeNumberReuse = (config: Config, server: string): string[] =>
  Object.entries(config.sources).flatMap(([source, settings]) =>
    findEventsConfig(config, source) && getTraits(settings).walSource === server
      ? `the event numbers of ${source} may be reused, because its sequence goes back with the server. A consumer outside the database would skip such events`
      : [],
  )

const getServer = (destination: RestoreDestination) => (isLiveDestination(destination) ? destination.server : undefined)

async function openPoint(
  services: Services,
  context: AttemptContext,
  { options = {}, destination, ...point }: RestorePointRef,
) {
  const { manifest, artifacts } = await openRecoveryPoint(services, point, context.signal)
  requireSameDriver(services.config, manifest)
  const server = getServer(destination)
  return { context, manifest, artifacts, options: server ? { ...options, server } : options }
}

async function requireInPlaceSupport(
  services: Services,
  { source, credentials, repository, destination }: Omit<RestorePointRef, 'id'>,
) {
  if (destination.kind === 'in-place') refuseSelfRestore(services.config, source)
  await requireLocalSourceSite(services.config, source, getActivityHost())
  const access = { credentials, server: getServer(destination)?.name }
  const { inPlace, inPlaceHint, kind } = await services.driver(source, getActivityHost(), access, repository)
  if (inPlace) return inPlace
  throw errors.inputInvalid(`Cannot restore ${source} in place: the driver ${kind} does not support it`, {
    object: source,
    next: inPlaceHint ?? `restore to a new instance, and copy back what you need: holdfast restore ${source}`,
  })
}

function requireTableRestoreSupport(config: Config, { source, destination }: RestorePointRef): void {
  if (!getTraits(getSourceConfig(config, source)).canRestoreTables)
    throw errors.inputInvalid(`Cannot restore a table of ${source}: it is not a PostgreSQL source`, {
      object: source,
      next: 'choose what to restore with --part',
    })
  if (isLiveDestination(destination))
    throw errors.inputInvalid(
      `Cannot restore a table of ${source} in place: a restore in place replaces the whole database`,
      {
        object: source,
        next: 'restore it to a new instance (leave out --in-place), then copy it back',
      },
    )
}

/** The activities of the restore workflow. */
export type RestoreActivities = ReturnType<typeof createRestoreActivities>

/**
 * Prevents Holdfast from overwriting the database of its own Temporal server. Restoring that database in place would
 * roll back the state of all workflows, including the workflow that runs the restore.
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
