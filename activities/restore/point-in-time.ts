/** Activities that select the base backup of a point-in-time recovery, and find and discard restored instances. */
import type { PitrTarget } from '../../src/contract/inputs.ts'
import { errors } from '../../src/core/errors.ts'
import { chooseRecoveryPoint } from '../../src/restore/choose-point.ts'
import { listDataWorkers } from '../../src/temporal/task-queues.ts'
import { withContext } from '../runtime/heartbeat-context.ts'
import { instanceDir, listInstanceDirs } from './instance-dirs.ts'
import { listSourceHosts } from '../../src/config/sites.ts'
import { getSourceConfig, type Services, getSourceRepositories, toCollectorOptions } from '../runtime/services.ts'
import type { WindowQuery } from '../../src/contract/recovery-windows.ts'
import { readHistory } from '../../src/history/read-history.ts'
import { createServerProbe } from '../../src/monitoring/status/server-problems.ts'
import { createArchiverProbe } from '../../src/history/archiver-failures.ts'
import {
  addServerState,
  createPgbackrestInspector,
  createStoredPointLister,
} from '../../src/history/recovery-windows.ts'
import { findWalStream, readStreamHealth } from '../../src/temporal/wal-streams.ts'
import { withRepositoryTimeout } from '../../src/config/select-readable-replica.ts'
import { getTraits } from '../../src/drivers/registry.ts'
import { withFolderLock } from '../../src/util/process/state-lock.ts'
import { cancelWaitingCopyBacks } from './instances.ts'

interface InstanceRef {
  source: string
  instance: string
}

/** Creates the activities for point-in-time recovery and for managing restored instances. */
export function createPitrActivities(services: Services) {
  const listDirs = ({ source, instance }: InstanceRef) => listInstanceDirs(instanceDir(services, source, instance))
  const inspectPgbackrest = createPgbackrestInspector()
  const probeArchiver = createArchiverProbe(services.config, services)
  const probeServer = createServerProbe(services.config, services)
  return {
    /** Selects the base backup and its repository. */
    planRecovery: withContext((query: BaseBackupQuery, { host }) => findBaseBackup(services, query, host)),

    /**
     * Returns the ranges of archived WAL in which every moment can be restored, if `withWindows` is true.
     * `liveServerHint` is set if a restore to a new instance writes to the live server.
     */
    inspectRestoreOptions: withContext(
      async ({ source, withWindows }: { source: string; withWindows: boolean }, { host }) => {
        const { liveServerHint } = await services.repositoryDriver(source, host)
        const history = withWindows ? await readHistory(toCollectorOptions(services), source, { host }) : undefined
        if (history?.problem && history.walSource === undefined)
          throw errors.storeUnreachable(`Cannot read the WAL of ${source}: ${history.problem}`, { object: source })
        return { liveServerHint, windows: history?.windows ?? [] }
      },
    ),

    /**
     * Returns the recovery windows in the pgBackRest repositories of a source and the state of its archiver, as this
     * host sees them.
     */
    inspectWindows: withContext(async (query: WindowQuery, { host }) => {
      const { source, repositories, isArchiverOnly } = query
      const readWindows = async (repository: string) => {
        const { pointInTime } = await services.repositoryDriver(source, host, repository)
        return pointInTime?.window?.(createStoredPointLister(services, source, [repository]))
      }
      const [inspections, archiverFailure, serverProblems] = await Promise.all([
        isArchiverOnly
          ? Object.fromEntries(repositories.map((repository) => [repository, {}]))
          : inspectPgbackrest(query, readWindows),
        // A request without repositories only tests whether this host answers.
        repositories.length > 0 ? probeArchiver(source) : undefined,
        repositories.length > 0 ? probeServer(source) : undefined,
      ])
      return addServerState(inspections, { archiverFailure, serverProblems })
    }),

    /**
     * Lists the hosts on which restored copies (instances) of a source may exist. For a primary and standby pair,
     * returns both hosts, because a copy stays on its host after a failover. For a source without a host, returns the
     * data workers.
     */
    async listInstanceHosts({ source }: { source: string }) {
      const hosts = listSourceHosts(services.config, source)
      const own = hosts.length > 0 ? hosts : await listDataWorkers(services.client)

      // A transaction is undone on the host that can read the WAL.
      const { walSource = '' } = getTraits(getSourceConfig(services.config, source))
      const ofWal = services.config.sources[walSource] ? listSourceHosts(services.config, walSource) : []
      return { hosts: [...new Set([...own, ...ofWal])] }
    },

    /**
     * Checks whether a restored instance exists on this host, regardless of which activity attempt created the
     * instance.
     */
    findInstance: async (instance: InstanceRef) => ({ found: (await listDirs(instance)).length > 0 }),

    /** Stops and removes a restored instance, including any directories left by earlier activity attempts. */
    discardInstance: withContext(async (instance: InstanceRef, { host }) => {
      const driver = await services.repositoryDriver(instance.source, host)
      for (const dir of await listDirs(instance)) await withFolderLock(dir, () => driver.destroy({ dir }))
      await cancelWaitingCopyBacks(services, instance)
    }),
  }
}

/** The activities for point-in-time recovery and for managing restored instances. */
export type PitrActivities = ReturnType<typeof createPitrActivities>

interface BaseBackupQuery {
  source: string
  target: PitrTarget
  /** The only repository to search. If set, replicas are not used as a fallback. */
  repository?: string
  /** If false, the live server is not contacted. */
  switchWal?: boolean
}

/**
 * Selects the base backup for a point-in-time recovery. `walSwitched` is false if the live server could not switch its
 * WAL segment. Only WAL that was archived earlier is then available.
 *
 * @throws INPUT_INVALID if the driver has no point-in-time recovery.
 * @throws TARGET_OUT_OF_RANGE if no recovery point leads to the target.
 */
export async function findBaseBackup(
  services: Services,
  { source, repository, target, switchWal }: BaseBackupQuery,
  host: string | undefined,
) {
  const { kind, pointInTime } = await services.repositoryDriver(source, host)
  if (!pointInTime?.plan)
    throw errors.inputInvalid(`Cannot recover ${source} to a point in time: its driver ${kind} has no WAL archive`, {
      object: source,
      next: 'restore a recovery point instead: holdfast restore; the drivers postgres-physical, raft-cluster and postgres-logical with events support point-in-time recovery',
    })

  // Replay can only confirm that it reached the target if the WAL after the target is archived too.
  const walSwitched = switchWal !== false && (await trySwitchWal(services, source))
  return {
    ...(await chooseRecoveryPoint(getSourceRepositories(services, source, { repository, host }), { target })),
    walSwitched,
  }
}

/**
 * Tells the live server to archive its current WAL segment. Returns false if the server is unreachable or the driver
 * cannot switch segments.
 */
export async function trySwitchWal(services: Services, source: string): Promise<boolean> {
  // An earlier state of the archive never gets the segment.
  if (services.config.asOf) return false
  try {
    if (await isStreamInterrupted(services, source)) return false
    return (await (await services.driver(source)).pointInTime?.switchWal?.()) !== undefined
  } catch {
    return false
  }
}

/**
 * Returns true if a source streams its WAL, but a switched segment would not arrive now. Unlike `archive_command`, a
 * receiver does not tell the server of its failures. Throws if the archive's repository is unavailable.
 */
async function isStreamInterrupted({ config, client, store }: Services, source: string): Promise<boolean> {
  const stream = findWalStream(config, source)
  if (!stream) return false
  const settings = getSourceConfig(config, source)
  const repository = config.archives[getTraits(settings).streamedArchive ?? '']?.repository ?? settings.repository
  await withRepositoryTimeout(
    store(repository).then((opened) => opened.checkId?.()),
    repository,
  )
  return settings.awaitingRecovery === true || (await readStreamHealth(client, stream)).isStopped === true
}
