/** Activities that select a base backup, recover it to a point in time, and find and discard restored instances. */
import type { PitrTarget } from '../src/contract/inputs.ts'
import type { RecoveryReport } from '../src/contract/results.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { createSource } from '../src/pipeline/read.ts'
import { withProgress } from './context.ts'
import { offerTables } from './copy-back.ts'
import { type Base, type BaseWish, findBase } from './find-base.ts'
import type { InPlace } from './in-places.ts'
import { destroyInstances, instanceDir, instanceFolders, withOwnInstance } from './instances.ts'
import { hostsOfSource } from './placement.ts'
import { blamePoint } from './record-proof.ts'
import { openSource, type Services } from './services.ts'

interface RecoverInput {
  source: string
  target: PitrTarget
  into: string
  tables: string[]
  base: Base
  /** The replica repository of the base backup, if it is not read from the source's own repository. */
  repository?: string
  instance: string
  workflowId: string
  runId: string
}

/** Creates the activities for point-in-time recovery and for managing restored instances. */
export function createRecoverActivities(services: Services) {
  const { config } = services
  return {
    /** Selects the base backup and its repository. Prefers the source's own repository. */
    async planRecovery(wish: BaseWish): Promise<Base & InPlace> {
      return withProgress(({ host }) => findBase(services, wish, host))
    },

    async recoverToPoint(input: RecoverInput): Promise<RecoveryReport> {
      return withProgress(async (context) => {
        const started = Date.now()
        const { source, target, base } = input
        const { store, catalog } = await openSource(services, source, input.repository)
        const { manifest } = await catalog.readManifest(source, base.id)
        const driver = await services.repositoryDriver(source, context.host)
        const dir = instanceDir(services, source, input.instance)
        const artifacts = createSource({
          store,
          identityFile: config.encryption.identityFile,
          headersOf: catalog.headers(),
          signal: context.signal,
        })
        return withOwnInstance(context, driver, { dir, instance: input.instance }, async (own) => {
          const restored = await driver
            .restore(context, manifest, artifacts, {
              dir: own.dir,
              to: { timeline: base.timeline, ...target },
              promote: input.into === 'beside',
            })
            .catch(async (error: unknown) => {
              throw await blamePoint(services, context, error, { manifest, repository: input.repository, kind: 'point-in-time' })
            })
          if (!restored.stoppedAt)
            throw new HoldfastError(
              'TARGET_NOT_REACHED',
              'Cannot tell which moment was recovered: the database does not report where replay stopped',
              { object: source },
            )
          const { connection, database } = restored.target
          const back = await offerTables(services, {
            source,
            instance: own.instance,
            connection,
            tables: input.tables,
            signal: context.signal,
          })
          return {
            source,
            instance: own.instance,
            ...(context.host !== undefined && { host: context.host }),
            base: manifest.id,
            target,
            stoppedAt: restored.stoppedAt,
            connection,
            database,
            walSwitched: base.walSwitched,
            tables: back.tables,
            ...(restored.notes && { notes: restored.notes }),
            warnings: [...base.warnings, ...(restored.warnings ?? []), ...back.warnings],
            seconds: (Date.now() - started) / 1000,
          }
        })
      })
    },

    /**
     * Lists the hosts that may have instances of a source. In a failover group these are both sites, because instances do not move with the
     * primary.
     */
    async hostsOf({ source }: { source: string }): Promise<{ hosts: string[] }> {
      return { hosts: hostsOfSource(config, source) }
    },

    /** Checks whether this host has the instance, from any attempt. */
    async findInstance({ source, instance }: { source: string; instance: string }): Promise<{ found: boolean }> {
      return { found: (await instanceFolders(instanceDir(services, source, instance))).length > 0 }
    },

    async discardInstance({ source, instance }: { source: string; instance: string }): Promise<void> {
      await withProgress(async ({ host }) =>
        destroyInstances(await services.repositoryDriver(source, host), instanceDir(services, source, instance)),
      )
    },
  }
}
/** The activities for point-in-time recovery and for managing restored instances. */
export type RecoverActivities = ReturnType<typeof createRecoverActivities>
