/**
 * Reads the recovery windows of a source in each of its repositories. A pgBackRest configuration is a file on the
 * database host, so the worker of that host reads those windows.
 */
import { randomUUID } from 'node:crypto'
import { setTimeout as delay } from 'node:timers/promises'
import type { Client } from '@temporalio/client'
import {
  getSourceConfig,
  listArchiveRepositories,
  listManifestRepositories,
  listSourceArchives,
  listSourceRepositories,
} from '../config/lookup.ts'
import type { Config, SourceConfig } from '../config/schema.ts'
import { findSourceGroup, listSiteNames, listSourceHosts, listSourceNodes } from '../config/sites.ts'
import { CONTROL_QUEUE, DATA_QUEUE, hostQueue } from '../contract/queues-and-roles.ts'
import type { WalInspection, WalInspections, WindowQuery } from '../contract/recovery-windows.ts'
import { errors, messageOf } from '../core/errors.ts'
import { parseDurationSeconds } from '../core/format.ts'
import { getWindowEnd, type RecoveryWindow, type RecoveryWindows } from '../core/wal/pitr-plan.ts'
import { createSilentContext } from '../core/progress.ts'
import { findNewestPoint } from '../core/points/selection-rules.ts'
import type { Source } from '../drivers/source.ts'
import { callPeer } from '../util/network/circuit-breaker.ts'
import { withoutWatchdog } from '../util/concurrency/watchdog.ts'
import type { StoredPointLister } from '../driver-kit/capabilities.ts'
import { withRepositoryTimeout } from '../config/select-readable-replica.ts'
import { createArchiverProbe, type LiveDrivers } from './archiver-failures.ts'
import { countWorkers } from '../temporal/task-queues.ts'
import { getTraits } from '../drivers/registry.ts'
import type { CatalogProvider } from '../repository/catalog/catalog.ts'
import { findWalStream, readStreamHealth, type StreamHealth } from '../temporal/wal-streams.ts'
import type { WalStream } from '../contract/wal-stream.ts'
import { canStartReplay } from '../core/points/missing-parents.ts'
import type { Manifest } from '../core/records/schemas.ts'

/** Opens the operations of a source's driver that only read from a repository. See `Services.repositoryDriver`. */
export interface WalDrivers {
  repositoryDriver(
    source: string,
    host?: string,
    repository?: string,
    walRepository?: string,
  ): Promise<
    { pointInTime?: Partial<Pick<NonNullable<Source['pointInTime']>, 'plan' | 'window'>> } & Partial<
      Pick<Source, 'restoreOptions' | 'partsHint' | 'externalRepository'>
    >
  >
}

/** The dependencies of everything that reads the status. */
export interface CollectorOptions {
  config: Config
  services: CatalogProvider & WalDrivers & LiveDrivers
  /** Connects to Temporal, or throws TEMPORAL_UNREACHABLE. If this option is omitted, only repository data is used. */
  client?(): Promise<Client>
}

type WindowReader = () => Promise<RecoveryWindows | undefined>

/** How long an inspection is reused. Listing an archive takes seconds, and gaps rarely change. */
export const WAL_CACHE_MS = 600_000
const MINUTE_MS = 60_000

/**
 * Returns a function that lists the recovery points of a source in all `repositories` that can be read. One of them may
 * have been emptied. The function throws the error of the first repository if none can be read.
 *
 * @param manifests - Keeps the manifests of the listed recovery points between calls, by ID.
 */
export const createStoredPointLister =
  (
    services: CatalogProvider,
    source: string,
    repositories: readonly string[],
    manifests = new Map<string, Manifest | undefined>(),
  ): StoredPointLister =>
  async () => {
    const list = async (repository: string) => {
      const catalog = await services.catalog(repository)
      const request = catalog.scan(source)
      const { points } = await (repositories.length > 1 ? withRepositoryTimeout(request, repository) : request)
      return points.filter(canStartReplay).map(({ id, label }) => ({ id, label, catalog }))
    }
    const listings = await Promise.allSettled(repositories.map(list))
    if (listings.every((listing) => listing.status === 'rejected'))
      throw (
        listings[0]?.reason ??
        errors.storeUnreachable(`Cannot list the recovery points of ${source}: none of its repositories can be read`)
      )

    const found = listings.flatMap((listing) => (listing.status === 'fulfilled' ? listing.value : []))
    const copies = Map.groupBy(found, ({ id }) => id)
    for (const id of manifests.keys()) if (!copies.has(id)) manifests.delete(id)
    return [...copies.values()].flatMap(([first]) => {
      if (!first) return []
      const { id, label, catalog } = first
      const readManifest = async () =>
        manifests.set(id, manifests.get(id) ?? (await catalog.findManifest(source, id))).get(id)
      return { label, readManifest }
    })
  }

type ServerState = Pick<WalInspection, 'archiverFailure' | 'serverProblems'>

/** Returns the inspections with the problems of the live server, if any, set on each. */
export function addServerState(inspections: WalInspections, state: ServerState): WalInspections {
  const { archiverFailure, serverProblems = [] } = state
  const added = {
    ...(archiverFailure !== undefined && { archiverFailure }),
    ...(serverProblems.length > 0 && { serverProblems }),
  }
  return Object.fromEntries(Object.entries(inspections).map(([name, found]) => [name, { ...found, ...added }]))
}

async function inspect(read: WindowReader, inspectedAt = Date.now()): Promise<WalInspection> {
  try {
    const windows = await read()
    return { wal: windows && { ...windows, inspectedAt } }
  } catch (error) {
    return { problem: messageOf(error) }
  }
}

const inspectEach = async (
  repositories: string[],
  read: (repository: string) => Promise<WalInspection>,
): Promise<WalInspections> =>
  Object.fromEntries(await Promise.all(repositories.map(async (repository) => [repository, await read(repository)])))

/**
 * Returns a function that reads pgBackRest repositories on this machine. A slow read continues in the background, and
 * the previous result is returned meanwhile.
 *
 * @param maxWaitMs - The wait for a new read. It must be shorter than the timeout in the workflow `readWindows`.
 */
export function createPgbackrestInspector(maxWaitMs = 6_000) {
  const pending = new Map<string, Promise<WalInspection | undefined>>()
  const previous = new Map<string, WalInspection>()
  return ({ source, repositories }: WindowQuery, read: (repository: string) => ReturnType<WindowReader>) =>
    inspectEach(repositories, async (repository) => {
      const key = `${source}/${repository}`
      const start = async () => {
        const found = await inspect(() => read(repository))
        pending.delete(key)
        previous.set(key, found)
        return found
      }
      if (!pending.has(key))
        pending.set(key, Promise.race([withoutWatchdog(start), delay(maxWaitMs, undefined, { ref: false })]))
      const found = await pending.get(key)
      const { wal } = previous.get(key) ?? {}
      const isRecent = wal && Date.now() - wal.inspectedAt < 2 * WAL_CACHE_MS
      return (
        found ??
        (isRecent ? { wal } : { problem: `pgBackRest has not finished listing its repository for ${repository}` })
      )
    })
}

/** In a list of hosts, stands for any data worker. */
const ANY_DATA_WORKER = ''

/** Asks the workers of the hosts. Returns an empty object if none answers. */
async function askHosts(
  { config: { temporal }, client }: CollectorOptions,
  query: WindowQuery,
  all: string[],
): Promise<WalInspections> {
  if (!client) return {}
  let asked: Promise<WalInspections | undefined> | undefined
  const ask = async (): Promise<WalInspections | undefined> => {
    const connected = await client()
    const queues = all.map((host) => (host === ANY_DATA_WORKER ? DATA_QUEUE : hostQueue(host)))
    const workers = await Promise.all(
      [CONTROL_QUEUE, ...queues].map((queue) => countWorkers(connected, temporal.namespace, queue)),
    )
    const hosts = all.filter((_, index) => workers[0] && workers[index + 1])
    if (hosts.length === 0) return {}
    const options = {
      taskQueue: CONTROL_QUEUE,
      workflowId: `readWindows/${randomUUID()}`,
      workflowExecutionTimeout: '15s',
    } as const
    return connected.workflow.execute('readWindows', { ...options, args: [{ ...query, hosts }] })
  }
  // The request is also the probe of the circuit breaker, so that only the first caller waits for silent hosts.
  const askOnce = () => (asked ??= ask().catch(() => undefined))
  const probe = async () => Object.keys((await askOnce()) ?? {}).length > 0
  const peer = {
    key: JSON.stringify([temporal, all]),
    probe,
    createError: () => errors.workerUnreachable('No worker answered'),
  }
  return (await callPeer(peer, askOnce).catch(() => undefined)) ?? {}
}

/**
 * Contacts the hosts of the pgBackRest sources outside failover groups, so that the circuit breaker learns early if one
 * is silent.
 */
export function probeSourceHosts(options: CollectorOptions): void {
  for (const [source, settings] of Object.entries(options.config.sources))
    if (getTraits(settings).engineRepositories && !findSourceGroup(options.config, source))
      void askHosts(options, { source, repositories: [] }, listSourceHosts(options.config, source))
}

/**
 * Reads the windows on this machine, if its pgBackRest configuration leads to the backup of the newest recovery point.
 * On any machine but a database host, a file with that name is usually unrelated.
 */
async function readLocally({ services }: CollectorOptions, source: string, repository: string, hosts: string[]) {
  const catalog = await services.catalog(repository)
  const newest = findNewestPoint((await catalog.scan(source)).points)
  if (!newest) return undefined
  const { manifest } = await catalog.readManifest(source, newest.id)
  for (const host of hosts) {
    const { externalRepository, pointInTime } = await services.repositoryDriver(source, host, repository)
    const checks = await externalRepository?.check(createSilentContext(), manifest).catch(() => undefined)
    if (checks?.every(({ ok }) => ok))
      return pointInTime?.window?.(createStoredPointLister(services, source, [repository]))
  }
  throw errors.workerUnreachable(
    `no worker on ${hosts.join(' or ')} reported it, and pgBackRest on this machine does not find ${newest.id} of ${repository}`,
  )
}

/** Returns the end of the newest window with continuous WAL in epoch milliseconds, or 0 if no such window exists. */
const findWindowEnd = ({ wal }: WalInspection): number =>
  Math.max(0, ...(wal?.windows ?? []).flatMap((window) => (window.isBackupOnly ? [] : getWindowEnd(window))))

/** Returns true if the last window ends at a gap, which a receiver may close at any moment. */
const endsAtGap = ({ wal }: WalInspection): boolean =>
  wal?.gaps.some(({ afterWal, expired }) => !expired && afterWal === wal.windows.at(-1)?.to.wal) ?? false

/**
 * Combines the inspections of a source. `wal` comes from the first readable repository, unless another one is more than
 * a minute ahead. `problem` is the first error.
 */
export function combineInspections(inspections: WalInspections): WalInspection {
  const all = Object.values(inspections)
  const end = Math.max(...all.map(findWindowEnd))
  const wal = all.find((found) => found.wal && findWindowEnd(found) >= end - MINUTE_MS)?.wal
  const { archiverFailure } = all.find((found) => found.archiverFailure) ?? {}
  const { serverProblems } = all.find((found) => found.serverProblems) ?? {}
  return { wal, problem: all.find(({ problem }) => problem)?.problem, archiverFailure, serverProblems }
}

interface InspectionRequest {
  /** The current time in epoch milliseconds. */
  now?: number
  /** The repositories that the caller has failed to read. They are skipped, so that it does not wait for them twice. */
  unusable?: readonly string[]
  /** True if the caller has failed to reach Temporal. */
  isOffline?: boolean
  /** True if the caller does not need `archiverFailure`, so that it need not wait for the live server. */
  skipsArchiver?: boolean
  /** With `skipsArchiver`: still reads the position of a receiver, which needs only Temporal. */
  withPosition?: boolean
  /** True for the routine status, which may take the middle of a long archive from a cached listing. */
  canUseCache?: boolean
  /** If true, all copies of an archive count as one, as they do in a recovery. */
  includeReplicas?: boolean
  /** The end of the last run that may have found or closed a gap. A result from before that run is not reused. */
  changedAt?: string
  /**
   * For a source in a failover group: the timeline of the primary, and the start of the last switch (ISO 8601), as far
   * as they are known.
   */
  group?: { timeline?: number; switchedAt?: string }
}

/**
 * Sets `replacedAt` on the windows of earlier timelines. An old primary can continue to archive after a failover, to a
 * repository that has not received the new timeline.
 */
function markReplacedWindows(
  inspections: WalInspections,
  { timeline, switchedAt }: InspectionRequest['group'] = {},
): WalInspections {
  const marked = structuredClone(inspections)
  const lastWindows = Object.values(marked).flatMap(({ wal }) => wal?.windows.at(-1) ?? [])
  // Timelines from before an upgrade belong to another cluster, and cannot be compared.
  const { systemId } = lastWindows.toSorted((a, b) => Date.parse(a.from.time) - Date.parse(b.from.time)).at(-1) ?? {}
  const isOfCurrentCluster = (window: RecoveryWindow) => window.systemId === systemId
  const current = timeline || Math.max(0, ...lastWindows.filter(isOfCurrentCluster).map((window) => window.timeline))
  for (const { windows, newestTimeline } of Object.values(marked).flatMap(({ wal }) => wal ?? []))
    for (const window of windows.filter((one) => isOfCurrentCluster(one) && one.timeline < current)) {
      // An archive that has the current timeline shows exactly which commits of an earlier one were discarded.
      const { commits, from } = window.discarded ?? { commits: 0 }
      const isForkKnown = (newestTimeline?.timeline ?? 0) >= current && commits !== undefined
      if (!isForkKnown) window.replacedAt = (window.timeline === current - 1 && switchedAt) || window.from.time
      else if (from) window.replacedAt = new Date(Date.parse(from) - 2).toISOString()
    }
  return marked
}

/**
 * Returns a function that inspects the archived WAL of a source, and never throws. A result is reused for ten minutes,
 * or until its age alone would make the source miss its RPO.
 *
 * @param hostCacheMs - How long the answer of a database host is reused. Each request adds a short workflow to
 *   Temporal's history.
 */
export function createWalInspector(options: CollectorOptions, hostCacheMs = MINUTE_MS) {
  const { config, services } = options
  const inspectPgbackrest = createPgbackrestInspector()
  const inspectArchiver = createArchiverInspector(options, hostCacheMs)
  const inspectStream = createStreamInspector(options)
  const cache = new Map<string, { key: string; expiresAt: number; found: WalInspections }>()
  const manifests = new Map(Object.keys(config.sources).map((source) => [source, new Map()]))

  const readFromHosts = async (
    source: string,
    repositories: string[],
    { isOffline }: InspectionRequest,
  ): Promise<WalInspections> => {
    const nodes = listSourceNodes(config, source)
    const hosts = (nodes.length > 0 ? nodes : [getSourceConfig(config, source)]).flatMap(({ host }) => host ?? [])
    const answer = isOffline ? {} : await askHosts(options, { source, repositories }, hosts)
    if (Object.keys(answer).length > 0) return answer
    return inspectPgbackrest({ source, repositories }, (repository) => readLocally(options, source, repository, hosts))
  }

  const readArchive = (
    source: string,
    repositories: string[],
    { now, unusable = [], canUseCache, includeReplicas }: InspectionRequest,
  ): Promise<WalInspections> => {
    const catalogs = listSourceRepositories(getSourceConfig(config, source)).filter((name) => !unusable.includes(name))
    // Without sites, it does not matter which repository has the WAL.
    const isSeparate = listSiteNames(config).length > 0 && !includeReplicas
    return inspectEach(isSeparate ? repositories : repositories.slice(0, 1), (repository) => {
      const open = () => services.repositoryDriver(source, undefined, undefined, isSeparate ? repository : undefined)
      const listed = isSeparate && catalogs.includes(repository) ? [repository] : catalogs
      const listPoints = createStoredPointLister(services, source, listed, manifests.get(source))
      return inspect(
        async () => (await open()).pointInTime?.window?.(listPoints, { canUseCache, includeReplicas }),
        now,
      )
    })
  }

  /**
   * Returns the repositories that have the WAL of a source and the way to read them, or undefined if it archives no
   * WAL.
   */
  const locateWal = (settings: SourceConfig) => {
    const all = listManifestRepositories(settings)
    if (all.length > 0) return { all, read: readFromHosts, cacheMs: hostCacheMs }
    const [archive] = listSourceArchives(settings)
    return archive === undefined
      ? undefined
      : { all: listArchiveRepositories(config, archive), read: readArchive, cacheMs: WAL_CACHE_MS }
  }

  const readCached = async (source: string, request: InspectionRequest): Promise<WalInspections> => {
    const { now = Date.now(), unusable = [], changedAt, includeReplicas } = request
    const key = [changedAt, includeReplicas, ...unusable.toSorted()].join()
    const cached = cache.get(source)
    if (cached?.key === key && now < cached.expiresAt) return cached.found

    const settings = getSourceConfig(config, source)
    const location = locateWal(settings)
    if (!location) return {}
    const { all, read, cacheMs } = location
    const repositories = all.filter((name) => !unusable.includes(name))
    const found: WalInspections =
      repositories.length > 0
        ? await read(source, repositories, request)
        : { [all[0] ?? '']: { problem: `cannot read the repository ${all.join(' or ')}` } }

    const rpoMs = 1000 * parseDurationSeconds(settings.objectives?.rpo ?? '0s')
    const expiries = Object.values(found).map((one) =>
      one.wal?.windows.length === 0 || one.wal?.clusterWithoutBackup || one.problem || endsAtGap(one)
        ? now + MINUTE_MS
        : findWindowEnd(one) + rpoMs,
    )
    const expiresAt = Math.min(now + cacheMs, ...expiries.filter((at) => at > now))
    cache.set(source, { key, expiresAt, found })
    return found
  }

  return async (source: string, request: InspectionRequest = {}): Promise<WalInspections> => {
    const stream = findWalStream(config, source)
    const askArchiver = async (): Promise<StreamHealth> =>
      stream ? inspectStream(stream, request) : inspectArchiver(source, request)
    const [archived, health] = await Promise.all([
      readCached(source, request),
      request.skipsArchiver && !(stream && request.withPosition) ? undefined : askArchiver(),
    ])
    const found = addServerState(archived, { archiverFailure: health?.failure, serverProblems: health?.serverProblems })

    // The position says nothing about a replica.
    const own = locateWal(getSourceConfig(config, source))?.all[0] ?? ''
    if (health?.position && found[own]?.wal && found[own].wal.replica === undefined)
      found[own] = { ...found[own], wal: { ...found[own].wal, streamed: health.position } }
    return findSourceGroup(config, source) ? markReplacedWindows(found, request.group) : found
  }
}

/**
 * Returns a function that reports why a source with `engine: basebackup` does not archive its WAL, and the other
 * problems of its server. It never throws. For pgBackRest, both are part of the WAL inspection instead, which saves a
 * second request to the database host.
 *
 * @param cacheMs - How long an answer is reused.
 */
function createArchiverInspector(options: CollectorOptions, cacheMs: number) {
  const { config, services, client } = options
  const probe = createArchiverProbe(config, services)
  const cache = new Map<string, { askedAt: number; health: StreamHealth }>()

  const ask = async (source: string, { isOffline }: InspectionRequest): Promise<StreamHealth> => {
    const settings = getSourceConfig(config, source)
    const { archivesWal, engineRepositories } = getTraits(settings)
    if (!client || !archivesWal || engineRepositories || findSourceGroup(config, source)) return {}
    const query = { source, repositories: [settings.repository], isArchiverOnly: true }
    const askWorker = async (hosts: string[]) => {
      const answer = isOffline ? undefined : (await askHosts(options, query, hosts))[settings.repository]
      if (!answer) return cache.get(source)?.health ?? {}
      return { failure: answer.archiverFailure, serverProblems: answer.serverProblems }
    }
    // The address of a source with its own worker may be valid only on that worker's machine.
    const hosts = listSourceHosts(config, source)
    if (hosts.length > 0) return askWorker(hosts)
    // This machine can ask the archiver, but pg_hba.conf and the libraries must suit the worker.
    const [failure, { serverProblems }] = await Promise.all([probe(source), askWorker([ANY_DATA_WORKER])])
    return { failure, serverProblems }
  }

  return async (source: string, request: InspectionRequest = {}): Promise<StreamHealth> => {
    const { now = Date.now() } = request
    const cached = cache.get(source)
    if (cached && now - cached.askedAt < cacheMs) return cached.health
    const health = await ask(source, request)
    cache.set(source, { askedAt: now, health })
    return health
  }
}

/** Returns a function that reads the health of a WAL stream. If Temporal does not answer, the last result stays. */
function createStreamInspector({ client }: CollectorOptions) {
  const last = new Map<string, StreamHealth | undefined>()
  return async (stream: WalStream, { isOffline }: InspectionRequest): Promise<StreamHealth> => {
    const read = async () => {
      const temporal = await client?.()
      last.set(
        stream.source,
        await temporal?.withDeadline(Date.now() + 3_000, () => readStreamHealth(temporal, stream)),
      )
    }
    if (!isOffline) await read().catch(() => {})
    return last.get(stream.source) ?? {}
  }
}
