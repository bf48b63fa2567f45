/** Defines the dependencies that a worker injects into activities. The interface is small so that tests can implement it. */
import type { Client } from '@temporalio/client'
import type { Catalog } from '../src/catalog/catalog.ts'
import { placesToLook } from '../src/config/copies.ts'
import type { Config, SourceConfig } from '../src/config/schema.ts'
import { sourceOf } from '../src/config/named.ts'
import type { SourceDriver } from '../src/drivers/driver.ts'
import type { Bandwidth } from '../src/pipeline/bandwidth.ts'
import type { Turns } from '../src/pipeline/turns.ts'
import type { Store } from '../src/storage/store.ts'

/** The operations of a driver that work without the live source. */
export type RepositoryDriver = Omit<SourceDriver, 'preflight' | 'capture' | 'live' | 'switchWal'>

/** The bandwidth and concurrency limits that all transfers of a worker to one repository share. */
export interface RepositoryLimits {
  bandwidth?: Bandwidth
  turns?: Turns
}

/** The dependencies of activities. */
export interface Services {
  config: Config
  client: Client
  store(repository: string): Promise<Store>
  catalog(repository: string): Promise<Catalog>
  /** Opens the driver of a source. In a failover group, it uses the site on `host`, or else the current primary. */
  driver(source: string, host?: string): Promise<SourceDriver>
  /**
   * Opens the driver for work that needs only the repository, as configured on `host`. Also works while a failover group has no primary.
   */
  repositoryDriver(source: string, host?: string): Promise<RepositoryDriver>
  /** Returns the connection string of a PostgreSQL source, including the password. In a failover group, it points to the primary. */
  liveConnection(source: string): Promise<string>
  limits(repository: string): RepositoryLimits
  /** Returns this worker's directory for scratch instances. */
  scratchRoot(source: SourceConfig): string
}

export { sourceOf }

/** Opens the store and catalog of a source's own repository, or of the named replica repository. */
export async function openSource(services: Services, source: string, copy?: string): Promise<{ store: Store; catalog: Catalog }> {
  const repository = repositoryOf(services.config, source, copy)
  return { store: await services.store(repository), catalog: await services.catalog(repository) }
}

/**
 * Returns the name of the source's own repository, or of the named replica repository.
 *
 * @throws NOT_FOUND if the source is not replicated to that repository.
 */
export const repositoryOf = (config: Config, name: string, copy?: string): string => placesToLook(sourceOf(config, name), name, copy)[0]
