/** The services that the command line, the page and `doctor` share. */
import type { Source } from '../drivers/source.ts'
import type { Catalog } from '../repository/catalog/catalog.ts'
import type { Store } from '../repository/stores/store.ts'
import type { WalDrivers } from './recovery-windows.ts'

/** The operations of a driver that work without the live source. */
export type RepositoryDriver = Omit<Source, 'preflight' | 'backup' | 'inPlace'>

/** Direct access to repositories and drivers, without Temporal. */
export interface OpenedServices {
  store(repository: string): Promise<Store>
  catalog(repository: string): Promise<Catalog>
  driver(source: string, host?: string, restore?: undefined, repository?: string): Promise<Source>
  /** Returns the driver methods that read only the repository. These methods work while the source is down. */
  repositoryDriver(...args: Parameters<WalDrivers['repositoryDriver']>): Promise<RepositoryDriver>
  /** Resolves the connection string of a PostgreSQL source. Fails if this process lacks the source's secrets. */
  liveConnection(source: string, restore?: { credentials?: string }): Promise<string>
  close(): Promise<void>
}
