/**
 * Turns each server source, which is an entry of `sources` with `allDatabases`, into one ordinary source per database.
 * Performs no I/O: the databases come from the inventory in the repository.
 */
import { appendDatabase } from '../../postgres/connection/conninfo.ts'
import type { InventoryEntry } from '../../repository/catalog/database-inventory.ts'
import { RESERVED_NAMES } from '../../repository/catalog/layout.ts'
import { findInventoryError, getMemberName, listSourceRepositories } from '../lookup.ts'
import { type Config, isDump, type LogicalSourceConfig, type ServerSource, type SourceConfig } from '../schema.ts'
import { globToRegExp } from '../../core/format.ts'

/** Moves the server sources of a parsed configuration from `sources` to `serverSources`. */
export function separateServerSources(config: Config): Config {
  const sources: Config['sources'] = {}
  const serverSources = new Map<string, ServerSource>()
  for (const [name, source] of Object.entries(config.sources)) {
    if (isDump(source) && source.allDatabases) serverSources.set(name, { settings: source })
    else sources[name] = source
  }
  return serverSources.size > 0 ? { ...config, sources, serverSources } : config
}

/** Returns the sources that the configuration file lists one by one. */
export const listOrdinarySources = ({ sources, discovered }: Config): Config['sources'] =>
  Object.fromEntries(Object.entries(sources).filter(([name]) => !discovered?.has(name)))

/**
 * Returns `sources` as the configuration file has it: with the server sources, and without the sources of their
 * databases.
 */
export const listWrittenSources = (config: Config): Record<string, SourceConfig> => ({
  ...listOrdinarySources(config),
  ...Object.fromEntries(Array.from(config.serverSources ?? [], ([name, { settings }]) => [name, settings])),
})

/** Returns the settings with which one database overrides its server source. */
export const getDatabaseOverrides = (
  { allDatabases }: LogicalSourceConfig,
  database: string,
): Partial<LogicalSourceConfig> => new Map(Object.entries(allDatabases?.settings ?? {})).get(database) ?? {}

/** Returns true if the user has excluded a database from a server source. */
export const isExcluded = ({ allDatabases }: LogicalSourceConfig, database: string): boolean =>
  (allDatabases?.exclude ?? []).some((pattern) => globToRegExp(pattern).test(database))

/** Returns the settings of the source of one database. */
export function buildDatabaseSource(server: LogicalSourceConfig, database: string): LogicalSourceConfig {
  const overrides = getDatabaseOverrides(server, database)
  const { allDatabases: _, ...settings } = { ...server, ...overrides }
  // A database with its own connection may be on another server.
  if (overrides.connection !== undefined && overrides.walSource === undefined) delete settings.walSource
  return { ...settings, connection: appendDatabase(settings.connection, database) }
}

/**
 * Returns the repositories that store the inventory: the server source's own first, then all others that one of its
 * databases uses.
 */
export function listInventoryRepositories(server: LogicalSourceConfig): [string, ...string[]] {
  const overridden = Object.keys(server.allDatabases?.settings ?? {}).map((database) =>
    buildDatabaseSource(server, database),
  )
  const others = new Set([server, ...overridden].flatMap(listSourceRepositories))
  others.delete(server.repository)
  return [server.repository, ...others]
}

/** Returns a configuration with these server sources, and with a source for each database of their inventories. */
export function expandServerSources(config: Config, serverSources = config.serverSources): Config {
  if (!serverSources) return config
  const sources = listOrdinarySources(config)
  const discovered = new Map<string, InventoryEntry & { server: string }>()
  for (const [server, { settings, inventory }] of serverSources)
    for (const entry of inventory?.databases ?? []) {
      // The inventory names a database after the ordinary source that backs it up, if there is one.
      if (Object.hasOwn(sources, entry.source) || isExcluded(settings, entry.database)) continue
      const source = buildDatabaseSource(settings, entry.database)
      sources[entry.source] = entry.droppedAt ? { ...source, freshness: 'off', objectives: undefined } : source
      discovered.set(entry.source, { ...entry, server })
    }
  return { ...config, sources, serverSources, discovered }
}

/** Throws STORE_UNREACHABLE if the databases of a server source are unknown, so that `sources` is incomplete. */
export function requireInventories(config: Config): void {
  const error = findInventoryError(config)
  if (error) throw error
}

/** Returns true if a server source has found that the database of this source no longer exists. */
export const isDropped = ({ discovered }: Config, source: string): boolean =>
  discovered?.get(source)?.droppedAt !== undefined

/**
 * Assigns each database a valid source name that `isFree` accepts. A database whose own name is valid has the first
 * claim to it.
 *
 * @returns The source names, by database.
 */
export async function assignSourceNames(
  databases: readonly string[],
  isFree: (source: string, database: string) => boolean | Promise<boolean>,
): Promise<Map<string, string>> {
  const names = new Map<string, string>()
  const taken = new Set(RESERVED_NAMES)
  const isInvalid = (database: string) => Number(toSourceName(database) !== database)
  for (const database of databases.toSorted((a, b) => isInvalid(a) - isInvalid(b))) {
    const plain = toSourceName(database)
    let source = plain
    for (let count = 2; taken.has(source) || !(await isFree(source, database)); count++)
      source = `${plain.slice(0, 58)}-${count}`
    taken.add(source)
    names.set(database, source)
  }
  return names
}

function toSourceName(name: string): string {
  const plain = name
    .normalize('NFKD')
    .replaceAll(/\p{M}/gu, '')
    .toLowerCase()
    .replaceAll(/[^a-z0-9_-]+/g, '-')
    .replace(/^[-_]+|-+$/g, '')
  return plain.slice(0, 63) || 'database'
}

/**
 * Lists the settings that name a source that does not exist. With a server source, the validation of the file cannot
 * know that.
 */
export function listUnknownSourceReferences(config: Config): string[] {
  const list = <T>(section: string, entries: Record<string, T>, getNames: (entry: T) => (string | undefined)[]) =>
    Object.entries(entries).flatMap(([key, entry]) =>
      getNames(entry).flatMap((name) =>
        name === undefined || Object.hasOwn(config.sources, name) ? [] : `${section}.${key} names ${name}`,
      ),
    )
  return [
    ...list('sets', config.sets, ({ sources }) => sources.map(getMemberName)),
    ...list('drills', config.drills, (drill) => ('source' in drill ? [drill.source] : [])),
    ...list('servers', config.servers, ({ sqlFiles }) => Object.keys(sqlFiles)),
  ]
}
