/** Builds the services of a worker from the configuration: stores, catalogs, drivers, WAL archives and repository limits. */
import { tmpdir } from 'node:os'
import type { Client } from '@temporalio/client'
import {
  resolveLiveHost,
  findGroupOfSource,
  findPrimarySite,
  resolveRepositoryHost,
  findSiteOnHost,
  getSourceConfigOnHost,
} from '../activities/placement.ts'
import { type RepositoryDriver, type Services, getSourceConfig } from '../activities/services.ts'
import { createCatalog } from '../src/catalog/catalog.ts'
import { createVerifier, type Signer } from '../src/catalog/signing.ts'
import { getConfigEntry } from '../src/config/named.ts'
import { type Config, isPostgres, type SiteConfig, type SourceConfig } from '../src/config/schema.ts'
import { resolveSecret } from '../src/config/secrets.ts'
import { openSigner } from '../src/config/signer.ts'
import { HoldfastError } from '../src/core/errors.ts'
import type { DriverDependencies, SourceDriver } from '../src/drivers/driver.ts'
import { formatConnection, parseConnection } from '../src/drivers/postgres-common/connect.ts'
import { DRIVERS } from '../src/drivers/registry.ts'
import { openStore } from '../src/storage/open.ts'
import type { Store } from '../src/storage/store.ts'
import { createLimits } from './limits.ts'
import { openWalArchive } from './open-archive.ts'

export interface WiredServices extends Services {
  close(): Promise<void>
}

/** Creates the services without a Temporal client, for commands that read a repository directly. */
export const openServices = (config: Config): Omit<WiredServices, 'client'> => buildServices(config)

/** Creates the services of a worker. Stores are opened on first use and stay open until `close`. */
export const createServices = (config: Config, client: Client): WiredServices => ({ ...buildServices(config), client })

function buildServices(config: Config): Omit<WiredServices, 'client'> {
  const stores = new Map<string, Promise<Store>>()
  const signers = new Map<string, Promise<Signer | undefined>>()
  const memoize = <T>(cache: Map<string, Promise<T>>, key: string, make: () => Promise<T>): Promise<T> => {
    const found = cache.get(key)
    if (found) return found
    const made = make()
    cache.set(key, made)
    made.catch(() => cache.delete(key))
    return made
  }
  const store = (repository: string) =>
    memoize(stores, repository, async () => openStore(repository, getConfigEntry('repository', config.repositories, repository)))
  // Reading needs no private key, so an unusable key fails only the writes. A failure is not cached: the next call loads the key again.
  const signingKey = () =>
    memoize(signers, config.signing.keyId, () => openSigner(config.signing)).then(
      (signer) => ({ signer }),
      (error: unknown) => {
        if (error instanceof HoldfastError) return { signerError: error }
        throw error
      },
    )
  return {
    config,
    store,
    async catalog(repository) {
      const key = await signingKey()
      return createCatalog({ store: await store(repository), ...key, verifier: createVerifier(config.signing.publicKeys) })
    },
    driver: (source, host) => createDriver(config, source, host),
    repositoryDriver: (source, host) => createRepositoryDriver(config, source, host),
    liveConnection: (source) => resolveLiveConnection(config, source),
    limits: createLimits(config.repositories),
    scratchRoot: (source) => source.scratchDir ?? tmpdir(),
    async close() {
      for (const open of stores.values()) (await open).close()
    },
  }
}

/** In a failover group, uses the site on `host`, or else the current primary. */
async function createDriver(config: Config, name: string, host: string | undefined): Promise<SourceDriver> {
  const site = findSiteOnHost(config, name, host)
  const source = getSourceConfigOnHost(config, name, site?.host ?? (await resolveLiveHost(config, name)))
  return loadDriver(config, name, source, () => (site ? resolveSiteConnection(site, source) : resolveLiveConnection(config, name)))
}

/** Uses the configured connection only for its role and database name. The server at that address may be down or replaced. */
async function createRepositoryDriver(config: Config, name: string, host: string | undefined): Promise<RepositoryDriver> {
  const source = getSourceConfigOnHost(config, name, host ?? (await resolveRepositoryHost(config, name)))
  return loadDriver(config, name, source, () => resolveConfiguredConnection(source))
}

async function loadDriver(config: Config, name: string, source: SourceConfig, connection: () => Promise<string>): Promise<SourceDriver> {
  const { createDriver: create } = await DRIVERS[source.driver].load()
  const wiring: DriverDependencies = {
    source: name,
    connection,
    secret: resolveSecret,
    orchestrator: config.temporal,
    archive: (archive, options) => openWalArchive(config, archive, options),
  }
  // The cast is safe, because the registry pairs each driver with its own configuration type.
  return (create as (config: SourceConfig, wiring: DriverDependencies) => Promise<SourceDriver>)(source, wiring)
}

const resolveConfiguredConnection = async (source: SourceConfig): Promise<string> =>
  isPostgres(source) ? resolveSecret(source.connection) : ''

async function resolveLiveConnection(config: Config, name: string): Promise<string> {
  const source = getSourceConfig(config, name)
  const pair = findGroupOfSource(config, name)
  const site = pair?.[1].sites[await findPrimarySite(pair[1])]
  return site ? resolveSiteConnection(site, source) : resolveConfiguredConnection(source)
}

const resolveSiteConnection = async ({ address, port }: SiteConfig, source: SourceConfig): Promise<string> =>
  formatConnection({ ...parseConnection(await resolveConfiguredConnection(source)), host: address, port: String(port) })
