/** Activities that restore a recovery point to a new instance, or in place by staging and committing it. */
import { type Config, isPostgres, type SourceConfig } from '../../src/config/schema.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import { errors } from '../../src/core/errors.ts'
import type { Manifest } from '../../src/core/records.ts'
import { withOmissions } from '../../src/drivers/kit/confirm.ts'
import type { InPlaceCommitResult } from '../../src/drivers/driver.ts'
import type { InPlaceRequest, Source } from '../../src/drivers/source.ts'
import type { DriverRestoreOptions } from '../../src/drivers/job.ts'
import type { ArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { type SourceDependents, listSourceDependents } from './applications.ts'
import { getActivityHost, type AttemptContext, withProgress } from '../runtime/context.ts'
import { prepareCopyBack } from './copy-back.ts'
import { instanceDir, withAttemptInstance } from './instances.ts'
import { markPointIfDamaged } from '../verify/record-result.ts'
import { trySwitchWal } from './point-in-time.ts'
import { getSourceConfig, openSourceRepository, type Services } from '../runtime/services.ts'

interface RestorePointRef {
  source: string
  id: string
  /** A replica repository. Defaults to the source's own repository. */
  repository?: string | undefined
}
interface RestoreStepInput extends RestorePointRef {
  instance: string
  choice?: DriverRestoreOptions
}

type RestoreTarget = RestoreReport['target']

interface RestorePreconditions {
  fingerprint: string
  dependents?: SourceDependents
  /** Names of the checks to run after the commit. */
  postChecks?: string[]
}

/** Creates the activities of the restore workflow. */
export function createRestoreActivities(services: Services) {
  const { config } = services
  const openPoint = async ({ source, id, repository }: RestorePointRef) => {
    const { store, catalog } = await openSourceRepository(services, source, repository)
    const { manifest } = await catalog.readManifest(source, id)
    const artifacts = (signal: AbortSignal) =>
      createArtifactSource({ store, identityFile: config.encryption.identityFile, headersOf: catalog.headers(), signal })
    return { manifest, artifacts }
  }
  const requireInPlaceSupport = async (source: string, host: string | undefined) => {
    refuseSelfRestore(config, source)
    const driver = await services.driver(source, host)
    if (!driver.inPlace) {
      throw errors.inputInvalid(`Cannot restore ${source} in place: the driver ${driver.kind} does not support it`, {
        object: source,
        next: driver.inPlaceHint ?? `restore to a new instance, and copy back what you need: holdfast restore ${source}`,
      })
    }
    return driver.inPlace
  }
  const runInPlaceStep = <T>(
    step: RestoreStepInput,
    run: (inPlace: NonNullable<Source['inPlace']>, request: InPlaceRequest) => Promise<T>,
  ) =>
    withProgress(async (context) => {
      const { manifest, artifacts } = await openPoint(step)
      const dir = instanceDir(services, step.source, step.instance)
      const inPlace = await requireInPlaceSupport(step.source, context.host)
      return run(inPlace, { context, manifest, artifacts: artifacts(context.signal), dir, options: step.choice })
    })
  return {
    /**
     * Validates the request before anything changes. For a restore in place, also checks the confirmation and returns the fingerprint of
     * the live system.
     */
    async checkRestore({
      target,
      confirm = '',
      choice = {},
      ...place
    }: RestorePointRef & { target: RestoreTarget; confirm?: string; choice?: DriverRestoreOptions }): Promise<RestorePreconditions> {
      const { source } = place
      if (choice.tables) requireTableRestoreSupport(getSourceConfig(config, source), source, target)
      // Runs before the manifest is read, so that an unsupported restore is refused even if the repository is unreachable.
      const inPlace = target === 'in-place' ? await requireInPlaceSupport(source, getActivityHost()) : undefined
      const { manifest, artifacts } = await openPoint(place)
      if (!inPlace) {
        const driver = await services.repositoryDriver(source)
        driver.requireOptions(choice)
        return { fingerprint: '' }
      }
      // Without a WAL switch, a target from a few seconds ago would be refused as out of range.
      if (choice.to !== undefined) await trySwitchWal(services, source)
      await withProgress((context) =>
        inPlace.check({ context, manifest, artifacts: artifacts(context.signal), options: choice }, confirm),
      ).catch((error: unknown) => {
        throw withOmissions(error, manifest)
      })
      const all = listSourceDependents(config, source)
      const dependents = inPlace.restoresProjections(choice) ? withoutProjections(all) : all
      return { fingerprint: confirm, dependents, postChecks: inPlace.postChecks.map(({ name }) => name) }
    },

    /** Runs one of the driver's checks after a restore in place. Throws if the check fails. */
    async runPostCheck({ source, name }: { source: string; name: string }): Promise<void> {
      await withProgress(async (context) =>
        (await requireInPlaceSupport(source, context.host)).postChecks.find((one) => one.name === name)?.run(context),
      )
    },

    /** Restores to a new instance, or stages the data for a restore in place. */
    async stageRestore({
      source,
      id,
      repository,
      instance,
      target,
      choice = {},
    }: RestoreStepInput & { target: RestoreTarget }): Promise<RestoreReport & { staged?: unknown }> {
      return withProgress(async (context) => {
        const { manifest, artifacts } = await openPoint({ source, id, repository })
        const stored = artifacts(context.signal)
        try {
          if (target === 'new-instance')
            return await restoreToNewInstance(services, context, { source, id, instance, manifest, stored, choice })
          const inPlace = await requireInPlaceSupport(source, context.host)
          const made = await inPlace.stage({
            context,
            manifest,
            artifacts: stored,
            dir: instanceDir(services, source, instance),
            options: choice,
          })
          await context.requireCurrent()
          return { source, id, target, instance, ...made }
        } catch (error) {
          const kind = target === 'new-instance' && Object.keys(choice).length === 0 ? 'plain' : 'other'
          throw await markPointIfDamaged(services, context, error, { manifest, repository, kind })
        }
      })
    },

    /** Commits a restore in place: replaces the live data with the staged data. */
    async commitRestore({
      confirm,
      staged,
      ...step
    }: RestoreStepInput & { confirm: string; staged?: unknown }): Promise<InPlaceCommitResult> {
      return runInPlaceStep(step, (inPlace, request) => inPlace.commit(request, confirm, staged))
    },

    /** Rolls back a restore in place by removing the staged data. */
    async rollBackRestore(step: RestoreStepInput): Promise<void> {
      await runInPlaceStep(step, (inPlace, request) => inPlace.rollback(request))
    },
  }
}

interface NewInstanceRestore extends RestoreStepInput {
  manifest: Manifest
  stored: ArtifactSource
  choice: DriverRestoreOptions
}

/** Restores to a new instance, which runs until it is discarded. */
async function restoreToNewInstance(services: Services, context: AttemptContext, request: NewInstanceRestore): Promise<RestoreReport> {
  const { source, id, manifest, stored, choice } = request
  const { host } = context
  const driver = await services.repositoryDriver(source, host)
  const place = { dir: instanceDir(services, source, request.instance), instance: request.instance }
  return withAttemptInstance(context, driver, place, async ({ dir, instance }) => {
    const {
      target,
      bytes,
      notes,
      warnings: driverWarnings = [],
    } = await driver.restore(context, manifest, stored, { dir, promote: true, options: choice })
    const { connection, database, connect } = target
    const preview = await prepareCopyBack(services, { source, instance, connection, tables: choice.tables, signal: context.signal })
    const warnings = [...driverWarnings, ...preview.warnings]
    return {
      ...{ source, id, target: 'new-instance', instance, ...(host !== undefined && { host }), connection },
      ...{ ...(connect !== undefined && { connect }), database, bytes, ...(choice.tables && { tables: preview.tables }) },
      ...{ ...(notes && { notes }), ...(warnings.length > 0 && { warnings }) },
    }
  })
}

const withoutProjections = (dependents: SourceDependents | undefined): SourceDependents | undefined =>
  dependents && { ...dependents, projections: [] }

function requireTableRestoreSupport(config: SourceConfig, source: string, target: RestoreTarget): void {
  if (!isPostgres(config))
    throw errors.inputInvalid(`Cannot restore a table of ${source}: it is not a PostgreSQL source`, {
      object: source,
      next: 'choose what to restore with --part',
    })
  if (target === 'in-place')
    throw errors.inputInvalid(`Cannot restore a table of ${source} in place: that replaces the whole database`, {
      object: source,
      next: 'restore it to a new instance (leave out --in-place), then copy it back',
    })
}

/** The activities of the restore workflow. */
export type RestoreActivities = ReturnType<typeof createRestoreActivities>

/**
 * Refuses to restore in place the database of the Temporal server that runs Holdfast (`temporalPersistence`). That would roll back the
 * running workflow and all other recent workflow state. This also applies to the rollback of a failed migration.
 *
 * @throws SOURCE_UNFIT for such a source.
 */
export function refuseSelfRestore(config: Config, name: string): void {
  const source = getSourceConfig(config, name)
  if (!('temporalPersistence' in source) || !source.temporalPersistence) return
  throw errors.sourceUnfit(
    `Cannot restore ${name} in place: it is the database of the Temporal server that runs this restore (temporalPersistence)`,
    { object: name, next: `stop that Temporal server, then restore without it: holdfast restore ${name} --offline` },
  )
}
