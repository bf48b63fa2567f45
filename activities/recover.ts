/** Bringing data back: a copy at one moment beside the live database, or a point in its place. */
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
  /** Where that is, where it is not the one of the source. */
  repository?: string
  instance: string
  workflowId: string
  runId: string
}

export function createRecoverActivities(services: Services) {
  const { config } = services
  return {
    /** Which point a recovery begins with, and where it is taken from: that of its source as long as it can. */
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

    /** Where instances of a source may be: on the hosts of both sides, since the primary moves and they do not. */
    async hostsOf({ source }: { source: string }): Promise<{ hosts: string[] }> {
      return { hosts: hostsOfSource(config, source) }
    },

    /** Whether this host has the instance, of whichever try. */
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
export type RecoverActivities = ReturnType<typeof createRecoverActivities>
