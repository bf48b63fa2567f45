/**
 * Defines the dependencies that a worker injects into activities. The interface is small so that tests can implement
 * it.
 */
import { basename, join } from 'node:path'
import type { Client } from '@temporalio/client'
import type { Catalog } from '../../src/repository/catalog/catalog.ts'
import { getSourceConfig, selectRepositories } from '../../src/config/lookup.ts'
import { errors } from '../../src/core/errors.ts'
import { listStoredObjects, type Manifest } from '../../src/core/records/schemas.ts'
import type { RestoreAccess } from '../../src/config/restore-credentials.ts'
import type { Config, SourceConfig } from '../../src/config/schema.ts'
import type { Source } from '../../src/drivers/source.ts'
import type { BandwidthLimiter } from '../../src/repository/stream/multipart-upload.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import type { Semaphore } from '../../src/util/concurrency/semaphore.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import {
  type RepositoryScope,
  type SourceRepositories,
  openSourceRepositories,
} from '../../src/restore/source-repositories.ts'
import { isTemporaryRepository, TEMPORARY_REPOSITORY } from '../../src/contract/wal-recovery.ts'
import type { RepositoryDriver } from '../../src/history/opened-services.ts'
import { openTemporaryRepository } from '../../src/restore/wal/temporary-repository.ts'
import { measureTransfer } from './estimate-completion.ts'

export type { RepositoryDriver }

/** The bandwidth and concurrency limits that all transfers of a worker to one repository share. */
export interface RepositoryLimits {
  bandwidth?: BandwidthLimiter
  slots?: Semaphore
}

/** The dependencies of activities. */
export interface Services {
  config: Config
  client: Client
  /** The name of the retired source for which `config` has stand-in settings, if any. */
  retiredSource?: string
  /** Returns true if Temporal may have forgotten that retention was paused. Absent outside a worker. */
  mayHaveLostPauses?(): Promise<boolean>
  /**
   * Returns the parts of a source's settings that differ from the applied configuration. Absent outside a worker, and
   * under `holdfast up`, which applies its own.
   */
  listUnappliedParts?(source?: string): Promise<string[]>
  store(repository: string): Promise<Store>
  /** With `isPresent`, a run that reads the repositories as of an earlier time gets the present, writable catalog. */
  catalog(repository: string, options?: { isPresent: boolean }): Promise<Catalog>
  /**
   * Opens the driver of a source. In a failover group, the driver uses the site on `host`, or else the current primary.
   * With `restore`, it uses the privileged login for restores. `repository` selects the pgBackRest repository, by
   * default the source's own.
   */
  driver(source: string, host?: string, restore?: RestoreAccess, repository?: string): Promise<Source>
  /**
   * Opens a source's driver for operations that use only the repository and not the live source. Uses the source's
   * settings for `host`. Works even while a failover group has no primary. `repository` selects the pgBackRest
   * repository, by default the source's own. With `walRepository`, the archives of `holdfast wal push` are read only
   * from that repository.
   */
  repositoryDriver(
    source: string,
    host?: string,
    repository?: string,
    walRepository?: string,
  ): Promise<RepositoryDriver>
  /**
   * Returns the connection string of a PostgreSQL source, including the password. In a failover group, the string
   * points to the primary. With `restore`, it has the privileged login for restores.
   */
  liveConnection(source: string, restore?: RestoreAccess): Promise<string>
  limits(repository: string): RepositoryLimits
  /** Returns this worker's directory for scratch instances. */
  scratchRoot(source: SourceConfig): string
}

export { getSourceConfig }

/** Opens the store and catalog of a source's own repository, of the named replica, or of a temporary repository. */
export async function openSourceRepository(services: Services, source: string, replica?: string) {
  if (isTemporaryRepository(replica)) {
    const root = services.scratchRoot(getSourceConfig(services.config, source))
    return openTemporaryRepository(join(root, basename(replica.slice(TEMPORARY_REPOSITORY.length))))
  }
  const repository = resolveRepositoryName(services.config, source, replica)
  return { store: await services.store(repository), catalog: await services.catalog(repository) }
}

/** Returns the services in the form that the status and the choice of a recovery point take. */
export const toCollectorOptions = (services: Services) => ({
  config: services.config,
  services,
  client: async () => services.client,
})

/** Returns the repositories among which a recovery point of a source is chosen. */
export const getSourceRepositories = (
  services: Services,
  source: string,
  scope?: RepositoryScope,
): SourceRepositories => openSourceRepositories(toCollectorOptions(services), source, scope)

/** Identifies a recovery point. */
export interface RecoveryPointRef {
  source: string
  id: string
  /** The name of the replica repository that holds the recovery point. Defaults to the source's own repository. */
  repository?: string
}

/**
 * Reads the manifest of a recovery point, and opens a reader for its artifacts. Throws NOT_FOUND, SIGNATURE_INVALID or
 * INTEGRITY.
 */
export async function openRecoveryPoint(
  services: Services,
  { source, id, repository }: RecoveryPointRef,
  signal: AbortSignal,
) {
  const { store, catalog } = await openSourceRepository(services, source, repository)
  const { manifest, digest } = await catalog.readManifest(source, id)
  const onBytes = measureTransfer(async () =>
    listStoredObjects(manifest).reduce((sum, { storedBytes }) => sum + storedBytes, 0),
  )
  const readOptions = {
    store,
    identityFile: services.config.encryption.identityFile,
    findHeaders: catalog.headers(),
    signal,
    onBytes,
  }
  return { store, catalog, manifest, digest, readOptions, artifacts: createArtifactSource(readOptions) }
}

/**
 * Throws CONFIG_INVALID if the source had another driver when it took this backup. Its present driver would take the
 * backup for damaged.
 */
export function requireSameDriver(
  config: Config,
  { source, id, driver }: Pick<Manifest, 'source' | 'id' | 'driver'>,
): void {
  const current = getSourceConfig(config, source).driver
  if (current === driver) return
  throw errors.configInvalid(
    `Cannot restore ${id}: it was taken with the driver ${driver}, but ${source} now has the driver ${current}`,
    {
      object: id,
      next: `set the former driver in sources.${source} again, or unpack the backup: holdfast restore ${source} ${id} --offline --into FOLDER`,
    },
  )
}

/**
 * Returns the name of the source's own repository, or of the named replica repository.
 *
 * @throws NOT_FOUND if the source is not replicated to that repository.
 */
export const resolveRepositoryName = (config: Config, name: string, replica?: string): string =>
  selectRepositories(getSourceConfig(config, name), name, replica)[0]

/**
 * Checks that a plan still applies to the same repository. `ownRepository` is the source's own repository at the time
 * of planning.
 *
 * @throws CONFIG_INVALID if the source has moved to another repository since then.
 */
export function requireSameRepository(
  config: Config,
  { source, ownRepository }: { source: string; ownRepository?: string },
): void {
  if (ownRepository === undefined || ownRepository === resolveRepositoryName(config, source)) return
  throw errors.configInvalid(
    `Cannot delete or move the data of ${source} as planned: its repository is no longer ${ownRepository}`,
    {
      object: source,
      next: 'run the command again, which plans for the current repository',
    },
  )
}
