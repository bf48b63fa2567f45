/**
 * Builds the services of a worker from the configuration: stores, catalogs, drivers, WAL archives and repository
 * limits.
 */
import { stat } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { resolve } from 'node:path'
import type { Client } from '@temporalio/client'
import {
  findPrimaryServer,
  resolveRepositoryHost,
  findNodeOnHost,
  getSourceConfigOnHost,
} from '../activities/backup/source-host.ts'
import {
  getSourceConfig,
  type RepositoryDriver,
  type RepositoryLimits,
  type Services,
} from '../activities/runtime/services.ts'
import { createCatalog } from '../src/repository/catalog/catalog.ts'
import { witnessWrites } from '../src/repository/catalog/completeness.ts'
import { createRecordWitness } from '../src/temporal/record-witness.ts'
import { type CatalogCache, createCatalogCache } from '../src/repository/catalog/memory-cache.ts'
import { createVerifier, type Signer } from '../src/repository/catalog/signing.ts'
import { openSigner } from '../src/repository/key-files.ts'
import { getConfigEntry, listEngineRepositories } from '../src/config/lookup.ts'
import { applyRestoreLogin, type RestoreAccess, type SourceLogin } from '../src/config/restore-credentials.ts'
import { type Config, isCluster, type RepositoryConfig, type SourceConfig } from '../src/config/schema.ts'
import { resolveServerConnection } from '../src/config/server-destination.ts'
import type { BandwidthConfig } from '../src/util/settings/windows-and-bandwidth.ts'
import { isFile, listSettings } from '../src/util/settings/setting-kinds.ts'
import { listFileReferences, resolveSecret } from '../src/util/settings/secrets.ts'
import { removeSite } from '../src/config/without-site.ts'
import type { SiteOutage } from '../src/contract/drills.ts'
import { parseSizeBytes } from '../src/core/format.ts'
import { errors, HoldfastError } from '../src/core/errors.ts'
import { createLocalClock, isInWeeklyWindow, parseWeeklyWindow } from '../src/core/time/time-windows.ts'
import { openSource, type Source } from '../src/drivers/source.ts'
import type { OwnStorage } from '../src/driver-kit/own-storage.ts'
import { selectServerIfUp } from '../src/postgres/connection/client.ts'
import { resolveConnection } from '../src/postgres/connection/configured-connection.ts'
import { loadDriver, getTraits } from '../src/drivers/registry.ts'
import { createSemaphore } from '../src/util/concurrency/semaphore.ts'
import { createBandwidthLimiter } from '../src/repository/stream/multipart-upload.ts'
import { openStore } from '../src/repository/stores/open.ts'
import type { Store } from '../src/repository/stores/store.ts'
import { addRetiredSource, type RetiredSource, retiredSourceError } from '../src/config/discovery/retired-sources.ts'
import { openWalArchive } from '../src/config/select-readable-replica.ts'
import { mayHaveLostPauses } from '../src/temporal/notices.ts'
import { listGroupServers, pointToServer } from '../src/config/nodes.ts'
import { findSourceGroup } from '../src/config/sites.ts'
import { locateRepository } from '../src/repository/stores/registry.ts'
import { repositorySchema } from '../src/repository/config.ts'

export interface WiredServices extends Services {
  close(): Promise<void>
}

/** Creates the services of a worker. Stores are opened on first use and stay open until `close`. */
export const createServices = (config: Config, client: Client): WiredServices => ({
  ...openServices(config, client),
  client,
  mayHaveLostPauses: () => mayHaveLostPauses(client),
})

/**
 * Creates the services of a drill that simulates the outage of a site. They know nothing of that site, and reach no
 * live source.
 */
export function createOutageServices({ config, client, limits }: Services, outage: SiteOutage): WiredServices {
  const refuse = async (source: string) => {
    throw errors.notReady(`A drill without ${outage.site} may not connect to the live source ${source}`, {
      object: source,
    })
  }
  return { ...createServices(removeSite(config, outage), client), limits, driver: refuse, liveConnection: refuse }
}

/**
 * Creates the services for restores of a retired source. They reach the entries of `servers`, but not the source's
 * former database.
 */
export function createRetiredServices({ config, client, limits }: Services, retired: RetiredSource): WiredServices {
  const services = createServices(addRetiredSource(config, retired), client)
  const refuse = () => Promise.reject(retiredSourceError(retired))
  return {
    ...services,
    limits,
    retiredSource: retired.source,
    driver: (source, host, restore, repository) =>
      restore?.server ? services.driver(source, host, restore, repository) : refuse(),
    liveConnection: (source, restore) =>
      source === retired.source ? refuse() : services.liveConnection(source, restore),
  }
}

/**
 * Services with the same configuration object share their catalog caches, as the worker and the web UI of `holdfast up`
 * do.
 */
const cachesByConfig = new WeakMap<Config, Map<string, CatalogCache>>()

/** Returns a text that changes whenever a file that a repository's settings name is edited or replaced. */
async function readFileVersions(settings: RepositoryConfig): Promise<string> {
  const files = listSettings(repositorySchema, settings).flatMap(({ kind, value }) =>
    isFile(kind) ? value : listFileReferences(value),
  )
  const found = await Promise.all(files.map((file) => stat(file).catch(() => undefined)))
  return found.map((stats) => `${stats?.ino}:${stats?.size}:${stats?.ctimeMs}`).join()
}

/**
 * Creates the services for direct access to repositories. With `client`, Temporal learns of each record that they write
 * or delete.
 */
export function openServices(config: Config, client?: Client): Omit<WiredServices, 'client'> {
  const stores = new Map<string, Promise<Store>>()
  const signers = new Map<string, Promise<Signer | undefined>>()
  const caches =
    cachesByConfig.get(config) ?? new Map(Object.keys(config.repositories).map((name) => [name, createCatalogCache()]))
  cachesByConfig.set(config, caches)
  const memoize = <T>(cache: Map<string, Promise<T>>, key: string, create: () => Promise<T>): Promise<T> => {
    const found = cache.get(key)
    if (found) return found
    const created = create()
    cache.set(key, created)
    created.catch(() => cache.delete(key))
    return created
  }
  const identify = (repository: string) => {
    const repositoryId = config.repositories[repository]?.id
    return { repositoryId, witness: client && repositoryId ? createRecordWitness(client, repositoryId) : undefined }
  }
  // A replaced key or certificate gets a new store. The old one stays open for the transfers that use it.
  const store = async (repository: string) => {
    const settings = getConfigEntry('repository', config.repositories, repository)
    return memoize(stores, `${repository} ${await readFileVersions(settings)}`, async () =>
      witnessWrites({ store: await openStore(repository, settings), ...identify(repository) }),
    )
  }
  // Reading needs no private key, so an unusable key fails only the writes. A failure is not cached: the next call
  // loads the key again.
  const signingKey = () =>
    memoize(signers, config.signing.keyId, () => openSigner(config.signing)).then(
      (signer) => ({ signer }),
      (error: unknown) => {
        if (error instanceof HoldfastError) return { signerError: error }
        throw error
      },
    )
  let present: Pick<WiredServices, 'catalog' | 'close'> | undefined
  return {
    config,
    store,
    async catalog(repository, options) {
      if (options?.isPresent && config.present) {
        present ??= openServices(config.present)
        return present.catalog(repository)
      }
      const key = await signingKey()
      const verifier = createVerifier(config.signing.publicKeys)
      return createCatalog({
        store: await store(repository),
        ...key,
        ...identify(repository),
        verifier,
        cache: caches.get(repository),
      })
    },
    driver: (...args) => createDriver(config, ...args),
    repositoryDriver: (...args) => createRepositoryDriver(config, ...args),
    async liveConnection(source, restore) {
      const login = await selectLogin(config, source, getSourceConfig(config, source), restore)
      return selectServerIfUp(
        await resolveLiveConnection(config, source, login),
        restore ? 'primary' : 'prefer-primary',
      )
    },
    limits: createLimits(config.repositories),
    scratchRoot: (source) => source.scratchDir ?? tmpdir(),
    async close() {
      for (const open of stores.values()) (await open).close()
      await present?.close()
    },
  }
}

/**
 * Opens the driver of a source. With nodes or a failover group, it connects to the server on `host`, or else to the
 * current primary.
 */
async function createDriver(
  config: Config,
  name: string,
  host?: string,
  restore?: RestoreAccess,
  repository?: string,
): Promise<Source> {
  if (restore?.server !== undefined) {
    const connection = await resolveServerConnection(config, restore.server)
    return openConfiguredSource(
      config,
      name,
      { config: getSourceConfig(config, name), secret: resolveSecret },
      connection,
    )
  }
  const server = findNodeOnHost(config, name, host) ?? (await findPrimaryServer(config, name))
  const login = await selectLogin(config, name, getSourceConfigOnHost(config, name, server?.host, repository), restore)
  const configured = await resolveConfiguredConnection(login)
  const group = findSourceGroup(config, name)
  const connection = server ? pointToServer(configured, server, group && listGroupServers(group)) : configured
  const role = restore || isCluster(login.config) ? 'primary' : undefined
  return openConfiguredSource(config, name, login, await selectServerIfUp(connection, role))
}

const selectLogin = async (
  { access }: Config,
  name: string,
  source: SourceConfig,
  restore?: RestoreAccess,
): Promise<SourceLogin> =>
  restore
    ? applyRestoreLogin(access, source, { source: name, credentials: restore.credentials })
    : { config: source, secret: resolveSecret }

/**
 * Opens a source's driver for operations that read only the backup repository, and so work while the source's server is
 * down. The configured connection string only supplies the role and database name.
 */
export async function createRepositoryDriver(
  config: Config,
  name: string,
  host?: string,
  repository?: string,
  walRepository?: string,
): Promise<RepositoryDriver> {
  const source = getSourceConfigOnHost(config, name, host ?? (await resolveRepositoryHost(config, name)), repository)
  const login = await selectLogin(config, name, source)
  return openConfiguredSource(config, name, login, await resolveConfiguredConnection(login), walRepository)
}

async function openConfiguredSource(
  config: Config,
  name: string,
  login: SourceLogin,
  connection: string,
  walRepository?: string,
): Promise<Source> {
  return openSource(await loadDriver(login.config), {
    ...login,
    source: name,
    path: getTraits(login.config).path,
    connection,
    archive: (archive, options) =>
      openWalArchive((options?.isPresent && config.present) || config, archive, { ...options, only: walRepository }),
    orchestrator: config.temporal,
    ownStorage: listOwnStorage(config, login.config.host),
  })
}

/** Lists the storage that a source on `host` may contain. A worker without a host role can run on any machine. */
function listOwnStorage(config: Config, host: string | undefined): OwnStorage {
  const locations = Object.values(config.repositories).map(locateRepository)
  const sources = Object.values(config.sources)
  const nearby = sources.filter((source) => host === undefined || (source.host ?? host) === host)
  return {
    repositories: locations.flatMap(({ localPath }) => (localPath ? [resolve(localPath)] : [])),
    scratchDirs: [...new Set(nearby.flatMap(({ scratchDir }) => (scratchDir ? [resolve(scratchDir)] : [])))],
    buckets: locations.flatMap(({ bucket, prefix = '' }) => (bucket ? [{ bucket, prefix }] : [])),
    stanzas: sources.flatMap(listEngineRepositories).map(({ stanza }) => stanza),
  }
}

const resolveConfiguredConnection = ({ config, secret }: SourceLogin): Promise<string> =>
  resolveConnection(getTraits(config), secret)

async function resolveLiveConnection(config: Config, name: string, login: SourceLogin): Promise<string> {
  const server = await findPrimaryServer(config, name)
  const connection = await resolveConfiguredConnection(login)
  return server ? pointToServer(connection, server) : connection
}

/**
 * Extra slots, beyond a repository's `concurrentBackups` limit, for the safety backup that is taken before a restore
 * overwrites live data. Applications are down during that backup, so it must not queue behind other backups.
 */
const SAFETY_BACKUP_SLOTS = 1

/** Creates a lookup of each repository's bandwidth and concurrency limits, which all activities of a worker share. */
export function createLimits(
  repositories: Readonly<Record<string, RepositoryConfig>>,
): (repository: string) => RepositoryLimits {
  const cache = new Map<string, RepositoryLimits>()
  return (name) => {
    const found = cache.get(name)
    if (found) return found
    const { bandwidth, concurrentBackups } = repositories[name] ?? {}
    const limits: RepositoryLimits = {
      ...(bandwidth && { bandwidth: createBandwidthLimiter(createBandwidthSchedule(bandwidth)) }),
      ...(concurrentBackups !== undefined && { slots: createSemaphore(concurrentBackups, SAFETY_BACKUP_SLOTS) }),
    }
    cache.set(name, limits)
    return limits
  }
}

/** Creates a function that returns the current bandwidth limit in bytes per second, or undefined if there is none. */
export function createBandwidthSchedule(
  { limit, at, timezone }: BandwidthConfig,
  now = () => new Date(),
): () => number | undefined {
  const clock = createLocalClock(timezone)
  const spans = at.map((entry) => ({ span: parseWeeklyWindow(entry.window), limit: parseSizeBytes(entry.limit) }))
  const otherwise = limit === undefined ? undefined : parseSizeBytes(limit)
  return () => {
    const { day, minute } = clock(now())
    return spans.find(({ span }) => isInWeeklyWindow(span, day, minute))?.limit ?? otherwise
  }
}
