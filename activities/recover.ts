/** Activities that select a base backup, recover it to a point in time, and find and discard restored instances. */
import type { PitrTarget } from '../src/contract/inputs.ts'
import type { RecoveryReport } from '../src/contract/results.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { createArtifactSource } from '../src/pipeline/read.ts'
import { withProgress } from './context.ts'
import { prepareCopyBack } from './copy-back.ts'
import { type SelectedBaseBackup, type BaseBackupQuery, findBaseBackup } from './find-base.ts'
import type { PointOrigin } from './in-places.ts'
import { destroyInstances, instanceDir, listInstanceDirs, withAttemptInstance } from './instances.ts'
import { listSourceHosts } from './placement.ts'
import { markPointIfDamaged } from './record-proof.ts'
import { openSourceRepository, type Services } from './services.ts'

interface RecoverToPointInput {
  source: string
  target: PitrTarget
  into: string
  tables: string[]
  base: SelectedBaseBackup
  /** The replica repository of the base backup, if it is not read from the source's own repository. */
  repository?: string
  instance: string
  workflowId: string
  runId: string
}

/** Creates the activities for point-in-time recovery and for managing restored instances. */
export function createPitrActivities(services: Services) {
  const { config } = services
  return {
    /** Selects the base backup and its repository. Prefers the source's own repository. */
    async planRecovery(query: BaseBackupQuery): Promise<SelectedBaseBackup & PointOrigin> {
      return withProgress(({ host }) => findBaseBackup(services, query, host))
    },

    async recoverToPoint(input: RecoverToPointInput): Promise<RecoveryReport> {
      return withProgress(async (context) => {
        const started = Date.now()
        const { source, target, base } = input
        const { store, catalog } = await openSourceRepository(services, source, input.repository)
        const { manifest } = await catalog.readManifest(source, base.id)
        const driver = await services.repositoryDriver(source, context.host)
        const dir = instanceDir(services, source, input.instance)
        const artifacts = createArtifactSource({
          store,
          identityFile: config.encryption.identityFile,
          headersOf: catalog.headers(),
          signal: context.signal,
        })
        return withAttemptInstance(context, driver, { dir, instance: input.instance }, async (own) => {
          const restored = await driver
            .restore(context, manifest, artifacts, {
              dir: own.dir,
              to: { timeline: base.timeline, ...target },
              promote: input.into === 'beside',
            })
            .catch(async (error: unknown) => {
              throw await markPointIfDamaged(services, context, error, { manifest, repository: input.repository, kind: 'point-in-time' })
            })
          if (!restored.stoppedAt)
            throw new HoldfastError(
              'TARGET_NOT_REACHED',
              'Cannot tell which moment was recovered: the database does not report where replay stopped',
              { object: source },
            )
          const { connection, database } = restored.target
          const preview = await prepareCopyBack(services, {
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
            tables: preview.tables,
            ...(restored.notes && { notes: restored.notes }),
            warnings: [...base.warnings, ...(restored.warnings ?? []), ...preview.warnings],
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
      return { hosts: listSourceHosts(config, source) }
    },

    /** Checks whether this host has the instance, from any attempt. */
    async findInstance({ source, instance }: { source: string; instance: string }): Promise<{ found: boolean }> {
      return { found: (await listInstanceDirs(instanceDir(services, source, instance))).length > 0 }
    },

    async discardInstance({ source, instance }: { source: string; instance: string }): Promise<void> {
      await withProgress(async ({ host }) =>
        destroyInstances(await services.repositoryDriver(source, host), instanceDir(services, source, instance)),
      )
    },
  }
}
/** The activities for point-in-time recovery and for managing restored instances. */
export type PitrActivities = ReturnType<typeof createPitrActivities>
