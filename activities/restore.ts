/** Activities that restore a recovery point to a new instance, or in place by staging and committing it. */
import { withOmissions } from '../src/drivers/common/confirm.ts'
import { isPostgres, type SourceConfig } from '../src/config/schema.ts'
import type { RestoreReport } from '../src/contract/results.ts'
import { HoldfastError } from '../src/core/errors.ts'
import type { Manifest } from '../src/core/records.ts'
import type { ArtifactSource, RestoreChoice, SourceDriver, Swapped } from '../src/drivers/driver.ts'
import { createSource } from '../src/pipeline/read.ts'
import { type Surroundings, surroundingsOf } from './applications.ts'
import { hostHere, type RunningContext, withProgress } from './context.ts'
import { offerTables } from './copy-back.ts'
import { switchWal } from './find-base.ts'
import { instanceDir, withOwnInstance } from './instances.ts'
import { refuseOwnDatabase } from './own-database.ts'
import { blamePoint } from './record-proof.ts'
import { openSource, type Services, sourceOf } from './services.ts'

interface Point {
  source: string
  id: string
  /** A replica repository. Defaults to the source's own repository. */
  repository?: string | undefined
}
interface Wanted extends Point {
  instance: string
  choice?: RestoreChoice
}

/** Creates the activities of the restore workflow. */
export function createRestoreActivities(services: Services) {
  const { config } = services
  const read = async ({ source, id, repository }: Point) => {
    const { store, catalog } = await openSource(services, source, repository)
    const { manifest } = await catalog.readManifest(source, id)
    const artifacts = (signal: AbortSignal) =>
      createSource({ store, identityFile: config.encryption.identityFile, headersOf: catalog.headers(), signal })
    return { manifest, artifacts }
  }
  const live = async (source: string, host: string | undefined) => {
    refuseOwnDatabase(config, source)
    const driver = await services.driver(source, host)
    if (!driver.live) {
      throw new HoldfastError('INPUT_INVALID', `Cannot restore ${source} in place: the driver ${driver.kind} does not support it`, {
        object: source,
        next: driver.notLive ?? `restore to a new instance, and copy back what you need: holdfast restore ${source}`,
      })
    }
    return driver.live
  }
  return {
    /**
     * Validates the request before anything changes. For a restore in place, also checks the confirmation and returns the fingerprint of
     * the live system.
     */
    async checkRestore({
      target,
      confirm,
      choice = {},
      ...place
    }: Point & { target: 'beside' | 'live'; confirm?: string; choice?: RestoreChoice }): Promise<{
      fingerprint: string
      around?: Surroundings
      /** Names of the checks to run after the commit. */
      afterwards?: string[]
    }> {
      const { source } = place
      const { tables, ...ofDriver } = choice
      if (tables) requireTables(sourceOf(config, source), source, target)
      // Runs before the manifest is read, so that an unsupported restore is refused even if the repository is unreachable.
      const over = target === 'live' ? await live(source, hostHere()) : undefined
      const { manifest, artifacts } = await read(place)
      if (Object.keys(ofDriver).length > 0) refuseUnknown(await services.repositoryDriver(source), source, ofDriver)
      if (!over) return { fingerprint: '' }
      // Without a WAL switch, a target from a few seconds ago would be refused as out of range.
      if (choice.to !== undefined) await switchWal(services, source)
      await withProgress((context) => over.check(manifest, confirm ?? '', choice, { context, source: artifacts(context.signal) })).catch(
        (error: unknown) => {
          throw withOmissions(error, manifest)
        },
      )
      const around = over.restoresProjections?.(choice)
        ? withoutProjections(surroundingsOf(config, source))
        : surroundingsOf(config, source)
      const afterwards = over.afterwards?.map(({ name }) => name)
      return { fingerprint: await over.fingerprint(choice), ...(around && { around }), ...(afterwards && { afterwards }) }
    },

    /** Runs one of the driver's checks after a restore in place. Throws if the check fails. */
    async askAfterwards({ source, name }: { source: string; name: string }): Promise<void> {
      await withProgress(async (context) => (await live(source, context.host)).afterwards?.find((one) => one.name === name)?.run(context))
    },

    /** Restores to a new instance, or stages the data for a restore in place. */
    async restoreAside({
      source,
      id,
      repository,
      instance,
      target,
      choice = {},
    }: Wanted & { target: 'beside' | 'live' }): Promise<RestoreReport> {
      return withProgress(async (context) => {
        const { manifest, artifacts } = await read({ source, id, repository })
        const stored = artifacts(context.signal)
        try {
          if (target === 'beside') return await restoreBeside(services, context, { source, id, instance, manifest, stored, choice })
          const made = await (await live(source, context.host)).restoreAside(context, manifest, stored, {
            dir: instanceDir(services, source, instance),
            choice,
          })
          await context.requireCurrent()
          return { source, id, target, instance, ...made }
        } catch (error) {
          const kind = target === 'beside' && Object.keys(choice).length === 0 ? 'plain' : 'other'
          throw await blamePoint(services, context, error, { manifest, repository, kind })
        }
      })
    },

    /** Commits a restore in place: replaces the live data with the staged data. */
    async swapIn({
      source,
      id,
      repository,
      instance,
      confirm,
      oid,
      choice = {},
    }: Wanted & { confirm: string; oid?: string }): Promise<Swapped> {
      return withProgress(async (context) => {
        const { manifest, artifacts } = await read({ source, id, repository })
        const stored = artifacts(context.signal)
        const dir = instanceDir(services, source, instance)
        const filling = { context, source: stored, dir, choice, stillWanted: () => context.requireCurrent() }
        return (await live(source, context.host)).swap(manifest, confirm, oid, filling)
      })
    },

    /** Rolls back a restore in place by removing the staged data. */
    async removeAside({ source, id, repository, instance, choice = {} }: Wanted): Promise<void> {
      await withProgress(async ({ host }) => {
        const { manifest } = await read({ source, id, repository })
        await (await live(source, host)).removeAside(manifest, { dir: instanceDir(services, source, instance), choice })
      })
    },
  }
}

interface Beside extends Wanted {
  manifest: Manifest
  stored: ArtifactSource
  choice: RestoreChoice
}

/** Restores to a new instance, which runs until it is discarded. */
async function restoreBeside(services: Services, context: RunningContext, beside: Beside): Promise<RestoreReport> {
  const { source, id, manifest, stored, choice } = beside
  const { host } = context
  const driver = await services.repositoryDriver(source, host)
  const place = { dir: instanceDir(services, source, beside.instance), instance: beside.instance }
  return withOwnInstance(context, driver, place, async ({ dir, instance }) => {
    const { target, bytes, notes, warnings: lacking = [] } = await driver.restore(context, manifest, stored, { dir, promote: true, choice })
    const { connection, database, connect } = target
    const offered = await offerTables(services, { source, instance, connection, tables: choice.tables, signal: context.signal })
    const warnings = [...lacking, ...offered.warnings]
    return {
      ...{ source, id, target: 'beside', instance, ...(host !== undefined && { host }), connection },
      ...{ ...(connect !== undefined && { connect }), database, bytes, ...(choice.tables && { tables: offered.tables }) },
      ...{ ...(notes && { notes }), ...(warnings.length > 0 && { warnings }) },
    }
  })
}

const withoutProjections = (around: Surroundings | undefined): Surroundings | undefined => around && { ...around, projections: [] }

function requireTables(config: SourceConfig, source: string, target: 'beside' | 'live'): void {
  if (!isPostgres(config))
    throw new HoldfastError('INPUT_INVALID', `Cannot restore a table of ${source}: it is not a PostgreSQL source`, {
      object: source,
      next: 'choose what to restore with --part',
    })
  if (target === 'live')
    throw new HoldfastError('INPUT_INVALID', `Cannot restore a table of ${source} in place: that replaces the whole database`, {
      object: source,
      next: 'restore it to a new instance (leave out --in-place), then copy it back',
    })
}

/** Rejects options that the driver does not support. If they were ignored, the user would assume that they had been applied. */
function refuseUnknown({ kind, capabilities }: Pick<SourceDriver, 'kind' | 'capabilities'>, source: string, choice: RestoreChoice): void {
  const known: readonly string[] = capabilities.choices ?? []
  const unknown = Object.keys(choice).find((key) => !known.includes(key))
  if (unknown === undefined) return
  throw new HoldfastError('INPUT_INVALID', `Cannot restore ${source} with "${unknown}": its driver ${kind} does not have this option`, {
    object: unknown,
    next: known.length > 0 ? `leave it out; the driver has ${known.join(', ')}` : 'leave it out: the whole recovery point is restored',
  })
}
/** The activities of the restore workflow. */
export type RestoreActivities = ReturnType<typeof createRestoreActivities>
