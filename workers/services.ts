/** Builds the services of a worker from the configuration: stores, catalogs, drivers, WAL archives and repository limits. */
import { tmpdir } from 'node:os'
import type { Client } from '@temporalio/client'
import { currentHost, groupOfSource, primarySite, repositoryHost, sideAt, sourceAt } from '../activities/placement.ts'
import { type RepositoryDriver, type Services, sourceOf } from '../activities/services.ts'
import { createCatalog } from '../src/catalog/catalog.ts'
import { createVerifier, type Signer } from '../src/catalog/signing.ts'
import { named } from '../src/config/named.ts'
import { type Config, isPostgres, type SiteConfig, type SourceConfig } from '../src/config/schema.ts'
import { resolveSecret } from '../src/config/secrets.ts'
import { openSigner } from '../src/config/signer.ts'
import { HoldfastError } from '../src/core/errors.ts'
import type { DriverWiring, SourceDriver } from '../src/drivers/driver.ts'
import { formatConnection, parseConnection } from '../src/drivers/postgres-common/connect.ts'
import { DRIVERS } from '../src/drivers/registry.ts'
import { openStore } from '../src/storage/open.ts'
import type { Store } from '../src/storage/store.ts'
import { createLimits } from './limits.ts'
import { openArchive } from './open-archive.ts'

export interface WiredServices extends Services {
  close(): Promise<void>
}

/** Creates the services without a Temporal client, for commands that read a repository directly. */
export const openServices = (config: Config): Omit<WiredServices, 'client'> => wire(config)

/** Creates the services of a worker. Stores are opened on first use and stay open until `close`. */
export const createServices = (config: Config, client: Client): WiredServices => ({ ...wire(config), client })

function wire(config: Config): Omit<WiredServices, 'client'> {
  const stores = new Map<string, Promise<Store>>()
  const signers = new Map<string, Promise<Signer | undefined>>()
  const once = <T>(cache: Map<string, Promise<T>>, key: string, make: () => Promise<T>): Promise<T> => {
    const found = cache.get(key)
    if (found) return found
    const made = make()
    cache.set(key, made)
    made.catch(() => cache.delete(key))
    return made
  }
  const store = (repository: string) =>
    once(stores, repository, async () => openStore(repository, named('repository', config.repositories, repository)))
  // Reading needs no private key, so an unusable key fails only the writes. A failure is not cached: the next call loads the key again.
  const signingKey = () =>
    once(signers, config.signing.keyId, () => openSigner(config.signing)).then(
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
    liveConnection: (source) => connectionOf(config, source),
    limits: createLimits(config.repositories),
    scratchRoot: (source) => source.scratchDir ?? tmpdir(),
    async close() {
      for (const open of stores.values()) (await open).close()
    },
  }
}

/** In a failover group, uses the site on `host`, or else the current primary. */
async function createDriver(config: Config, name: string, host: string | undefined): Promise<SourceDriver> {
  const side = sideAt(config, name, host)
  const source = sourceAt(config, name, side?.host ?? (await currentHost(config, name)))
  return driverOf(config, name, source, () => (side ? connectionTo(side, source) : connectionOf(config, name)))
}

/** Uses the configured connection only for its role and database name. The server at that address may be down or replaced. */
async function createRepositoryDriver(config: Config, name: string, host: string | undefined): Promise<RepositoryDriver> {
  const source = sourceAt(config, name, host ?? (await repositoryHost(config, name)))
  return driverOf(config, name, source, () => configuredConnection(source))
}

async function driverOf(config: Config, name: string, source: SourceConfig, connection: () => Promise<string>): Promise<SourceDriver> {
  const { createDriver: create } = await DRIVERS[source.driver].load()
  const wiring: DriverWiring = {
    source: name,
    connection,
    secret: resolveSecret,
    orchestrator: config.temporal,
    archive: (archive, options) => openArchive(config, archive, options),
  }
  // The cast is safe, because the registry pairs each driver with its own configuration type.
  return (create as (config: SourceConfig, wiring: DriverWiring) => Promise<SourceDriver>)(source, wiring)
}

const configuredConnection = async (source: SourceConfig): Promise<string> => (isPostgres(source) ? resolveSecret(source.connection) : '')

async function connectionOf(config: Config, name: string): Promise<string> {
  const source = sourceOf(config, name)
  const pair = groupOfSource(config, name)
  const site = pair?.[1].sites[await primarySite(pair[1])]
  return site ? connectionTo(site, source) : configuredConnection(source)
}

const connectionTo = async ({ address, port }: SiteConfig, source: SourceConfig): Promise<string> =>
  formatConnection({ ...parseConnection(await configuredConnection(source)), host: address, port: String(port) })
