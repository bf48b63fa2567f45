/** Compares the databases of each server source with its inventory, and records the changes in the repositories. */
import { setTimeout as delay } from 'node:timers/promises'
import { isDeepStrictEqual } from 'node:util'
import { getConfigEntry } from '../lookup.ts'
import { type Config, isDump, type LogicalSourceConfig, type ServerSource } from '../schema.ts'
import {
  assignSourceNames,
  buildDatabaseSource,
  expandServerSources,
  getDatabaseOverrides,
  isExcluded,
  listInventoryRepositories,
  listOrdinarySources,
} from './server-sources.ts'
import { errors, hasErrorCode, HoldfastError, messageOf } from '../../core/errors.ts'
import { findOutageCause, isOutageError, type OutageKind } from '../../core/outage-causes.ts'
import { newestFirst } from '../../core/points/selection-rules.ts'
import { readRecordedSource } from '../../postgres/dump/database-info.ts'
import { parseConnection } from '../../postgres/connection/conninfo.ts'
import { type DatabaseListing, isResting, listDatabases } from '../../postgres/server/list-databases.ts'
import { formatAddress, isSameServer } from '../../postgres/privileges/login-rights.ts'
import { listUsedSettings } from '../../postgres/backup/table-selection.ts'
import type { Catalog } from '../../repository/catalog/catalog.ts'
import { type InventoryEntry, isRebuilt } from '../../repository/catalog/database-inventory.ts'
import { loadInventories } from './load-inventories.ts'

const LIST_TIMEOUT_MS = 20_000
const COPY_WAIT_MS = 5_000

/** The last answer of each server to this process, by address. A drop came after the time of that request. */
const lastListings = new Map<string, { askedAt: string; existing: string[] }>()

/**
 * The services of a configuration whose `sources` come from `listWrittenSources`, so that a server source has a
 * connection too.
 */
interface DiscoveryServices {
  catalog(repository: string): Promise<Catalog>
  liveConnection(source: string): Promise<string>
}

/**
 * Adds a source for each new database, and marks the databases that were dropped or have come back. Only a server's
 * answer changes its inventory. Safe to run in several processes at once. Never throws.
 *
 * @param isReadDue - If false, the repositories are used only if a server differs from its known inventory.
 * @returns The current configuration, which is `previous` itself if nothing has changed, and a message for each server
 *   that was not checked. `outages` has the server sources among them whose server or repository is unavailable.
 */
export async function discoverDatabases(
  previous: Config,
  services: DiscoveryServices,
  isReadDue = true,
): Promise<{ config: Config; problems: string[]; outages: Record<string, OutageKind> }> {
  let config = isReadDue ? await loadInventories(previous) : previous
  const problems: string[] = []
  const outages: Record<string, OutageKind> = {}
  for (const [name, server] of config.serverSources ?? []) {
    // After a total loss, the server's databases are not back yet.
    if (server.settings.awaitingRecovery) continue
    try {
      const entries = await planInventory(config, services, name, server)
      const { inventory } = server
      const isChanged = !inventory || isRebuilt(inventory) || !isDeepStrictEqual(entries, inventory.databases)
      if (isChanged || isReadDue) config = await saveInventory(config, services, name, isChanged ? entries : undefined)
    } catch (error) {
      if (hasErrorCode(error, 'BUSY')) config = await loadInventories(config)
      else problems.push(`${name}: ${messageOf(error)}`)
      const cause = error instanceof HoldfastError ? findOutageCause(error.code, isOutageError(error)) : undefined
      if (cause?.kind && cause.isCertain) outages[name] = cause.kind
    }
  }
  return { config, problems, outages }
}

/**
 * Records that the database of a source was dropped on purpose, which closes its incident. Idempotent.
 *
 * @throws INPUT_INVALID if no server source has found that the database is dropped.
 */
export async function acceptDrop(
  config: Config,
  services: Pick<DiscoveryServices, 'catalog'>,
  source: string,
  by: { actor: string; reason?: string },
): Promise<void> {
  const found = config.discovered?.get(source)
  if (!found?.droppedAt)
    throw errors.inputInvalid(`${source} is not the source of a dropped database of a server source`, {
      object: source,
      next: 'holdfast status names the dropped databases, up to a minute after the drop',
    })
  if (found.dropAccepted) return
  const dropAccepted = { at: new Date().toISOString(), ...by }
  const entries = config.serverSources?.get(found.server)?.inventory?.databases ?? []
  const changed = entries.map((entry) => (entry.source === source ? { ...entry, dropAccepted } : entry))
  await saveInventory(config, services, found.server, changed)
}

/**
 * Stores `entries`, if given, as the next version of an inventory, and copies the newest version to each repository
 * that lacks it.
 */
async function saveInventory(
  config: Config,
  { catalog }: Pick<DiscoveryServices, 'catalog'>,
  name: string,
  entries?: InventoryEntry[],
) {
  const { settings, inventory: previous } = getConfigEntry(
    'server source',
    Object.fromEntries(config.serverSources ?? []),
    name,
  )
  const inventory = entries
    ? await (await catalog(settings.repository)).appendInventory(name, entries, previous)
    : previous

  // The status reports a repository that fails, and the next discovery repeats the copy. A silent one must not delay
  // the new sources.
  const copy = async (repository: string) => inventory && (await catalog(repository)).copyInventory(inventory)
  const copying = Promise.allSettled(listInventoryRepositories(settings).map(copy))
  await Promise.race([copying, delay(COPY_WAIT_MS, undefined, { ref: false })])
  return entries
    ? expandServerSources(config, new Map(config.serverSources).set(name, { settings, inventory, problem: undefined }))
    : config
}

/** Returns the entries that the inventory of a server source should have now. */
async function planInventory(
  config: Config,
  services: DiscoveryServices,
  name: string,
  server: ServerSource,
): Promise<InventoryEntry[]> {
  const { settings, inventory, problem } = server
  if (problem !== undefined) throw errors.storeUnreachable(problem, { object: name })
  const known = inventory?.databases ?? []
  const connection = await services.liveConnection(name)
  if (inventory && !isRebuilt(inventory) && isResting(connection)) return known
  const fallbacks = known.flatMap(({ database, droppedAt }) => (droppedAt ? [] : database))
  const askedAt = new Date().toISOString()
  const listing = await listDatabases(connection, { fallbacks, signal: AbortSignal.timeout(LIST_TIMEOUT_MS) })
  const databases = [
    ...new Set([
      ...known.map(({ database }) => database),
      ...listing.eligible.filter((found) => !isExcluded(settings, found)),
    ]),
  ]

  // A database takes the name of an ordinary source that backs up all of it. It loses its name only to a source of
  // other data.
  const { listed, unrelated } = await classifyOrdinarySources(config, services, connection, databases)
  const isLost = (source: string) => unrelated.has(source) || (config.discovered?.get(source)?.server ?? name) !== name
  const names = new Map(known.flatMap(({ database, source }) => (isLost(source) ? [] : [[database, source] as const])))
  for (const [source, database] of listed)
    if (listed.get(names.get(database) ?? '') !== database) names.set(database, source)
  for (const [database, source] of names) if ((listed.get(source) ?? database) !== database) names.delete(database)

  const unnamed = databases.filter((database) => !names.has(database))
  const assigned = await nameDatabases(config, services, settings, unnamed)

  const entries = new Map(known.map((entry) => [entry.database, entry]))
  const previous = lastListings.get(formatAddress(connection))
  lastListings.set(formatAddress(connection), { askedAt, existing: listing.existing })
  return databases.map((database) => {
    const lastSeen = previous?.existing.includes(database) && { lastSeenAt: previous.askedAt }
    const source = names.get(database) ?? (assigned.get(database) as string)
    return isMissing(settings, listing, database)
      ? { droppedAt: new Date().toISOString(), ...lastSeen, ...entries.get(database), database, source }
      : { database, source }
  })
}

/**
 * Returns a free source name for each new database of a server source, by database.
 *
 * @param options - With `ignoresErrors`, a name also counts as free if the repository cannot be read.
 */
export function nameDatabases(
  config: Config,
  services: Pick<DiscoveryServices, 'catalog'>,
  settings: LogicalSourceConfig,
  databases: readonly string[],
  { ignoresErrors = false } = {},
): Promise<Map<string, string>> {
  const taken = new Set(listTakenNames(config))
  const isUsed = (source: string, database: string) =>
    hasBackupsOfOtherData(services, buildDatabaseSource(settings, database), source, database).catch(
      (error: unknown) => (ignoresErrors ? false : Promise.reject(error)),
    )
  return assignSourceNames(
    databases,
    async (source, database) => !taken.has(source) && !(await isUsed(source, database)),
  )
}

/**
 * A database with its own connection may be on another server, and a database that awaits its recovery is expected to
 * be absent.
 */
const isMissing = (settings: LogicalSourceConfig, { existing }: DatabaseListing, database: string): boolean => {
  const { connection, awaitingRecovery } = getDatabaseOverrides(settings, database)
  return !existing.includes(database) && connection === undefined && !awaitingRecovery
}

/** Runs and incidents are named after sources, sets and failover groups alike. */
const listTakenNames = ({ sources, sets, failoverGroups, serverSources }: Config): string[] => [
  ...Object.keys({ ...sources, ...sets, ...failoverGroups }),
  ...Array.from(serverSources ?? [], ([name, { inventory }]) => [
    name,
    ...(inventory?.databases ?? []).map(({ source }) => source),
  ]).flat(),
]

/**
 * Finds out which ordinary sources dump one of `databases` as a whole, on the server of `connection`.
 *
 * @returns `listed` has the database of each such source, and `unrelated` the sources that back up other data or only a
 *   part. A source is in neither if this worker lacks its secret.
 */
async function classifyOrdinarySources(
  config: Config,
  services: DiscoveryServices,
  connection: string,
  databases: string[],
) {
  const listed = new Map<string, string>()
  const unrelated = new Set<string>()
  for (const [name, source] of Object.entries(listOrdinarySources(config))) {
    const other =
      isDump(source) && listUsedSettings(source).length === 0
        ? await services.liveConnection(name).catch(() => undefined)
        : ''
    if (other === undefined) continue
    const { user = '', dbname = user } = parseConnection(other)
    if (databases.includes(dbname) && (await isOnServer(connection, other, source.host))) listed.set(name, dbname)
    else unrelated.add(name)
  }
  return { listed, unrelated }
}

/** The address of a source with a `host` may be valid only there, so this worker does not log in with it. */
const isOnServer = async (connection: string, other: string, host: string | undefined): Promise<boolean> =>
  formatAddress(connection) === formatAddress(other) || (host === undefined && isSameServer(connection, other))

/**
 * Returns true if a name has recovery points that are not dumps of this database, such as the backups of a retired
 * source. If the inventory is lost, this check also ensures that each database gets its former name again.
 */
async function hasBackupsOfOtherData(
  services: Pick<DiscoveryServices, 'catalog'>,
  settings: LogicalSourceConfig,
  source: string,
  database: string,
) {
  const catalog = await services.catalog(settings.repository)
  const [newest] = (await catalog.listPoints(source)).toSorted(newestFirst)
  if (!newest) return false
  const { manifest } = await catalog.readManifest(source, newest.id)
  return manifest.driver !== settings.driver || readRecordedSource(manifest).database.name !== database
}
