/**
 * Finds the extensions that only a provider of managed PostgreSQL can install, and the entries of a dump that need
 * them. The dump keeps these entries, so that they can be restored at the provider. A restore on the worker skips them.
 */
import { globToRegExp } from '../../core/format.ts'
import { type Client, queryColumn, queryRows } from '../connection/client.ts'
import { listMissingExtensions } from '../backup/collations-and-extensions.ts'
import {
  CATALOGS,
  collectReachable,
  type ObjectKey,
  readDependencyGraph,
  toObjectKey,
} from '../restore/dependencies.ts'
import { detectProvider, type Provider } from '../server/providers.ts'
import type { LogicalSourceConfig } from '../dump-config.ts'
import type { TocEntry } from '../backup/dump-toc.ts'
import { sqlPattern } from '../../core/sql-lexer.ts'

/** The extensions of a database that a restore on the worker skips. */
interface ProviderExtensions {
  /** Undefined if the server is not at a known provider. */
  provider: Provider | undefined
  names: string[]
  /** Returns true if the object is one of the extensions, a member of one, or depends on one. */
  hasObject(key: ObjectKey): boolean
  /** The qualified names of the extensions' members, without quotes and argument lists. */
  members: ReadonlySet<string>
}

interface ExtensionSearch {
  config: Pick<LogicalSourceConfig, 'acceptOmissions'>
  binDir: string
  /** The OIDs of the selected tables that belong to no extension. */
  tables: readonly number[]
  signal: AbortSignal
}

/**
 * Finds the extensions that the worker lacks, and that belong to the provider or match `acceptOmissions`. An extension
 * that a selected table needs is never among them, because a verification must not pass without that table's rows.
 * Locks no user table.
 */
export async function findProviderExtensions(
  client: Client,
  { config, binDir, tables, signal }: ExtensionSearch,
): Promise<ProviderExtensions> {
  const provider = await detectProvider(client)
  const none = { provider, names: [], hasObject: () => false, members: new Set<string>() }
  const accepted = (config.acceptOmissions ?? []).map(globToRegExp)
  if (!provider && accepted.length === 0) return none
  const all = await queryRows<{ oid: number; name: string }>(
    client,
    'select oid, extname as name from pg_extension order by 2',
  )
  const isOptional = (name: string) =>
    provider?.extensions.includes(name) || accepted.some((pattern) => pattern.test(`extension ${name}`))
  const missing = await listMissingExtensions(binDir, all.map(({ name }) => name).filter(isOptional), signal)
  if (!missing?.length) return none

  const graph = await readDependencyGraph(client)
  const links = [...graph.needs].flatMap(([object, needs]) => needs.map(({ key }) => ({ object, key })))
  const dependents = Map.groupBy(links, ({ key }) => key)
  const toKey = ({ oid }: { oid: number }) => toObjectKey(CATALOGS.extension, oid)
  const objects = new Set<ObjectKey>()
  for (const extension of all.filter(({ name }) => missing.includes(name))) {
    const reached = collectReachable(
      [toKey(extension)],
      (key) => dependents.get(key)?.map(({ object }) => object) ?? [],
    )
    if (!tables.some((oid) => reached.has(toObjectKey(CATALOGS.relation, oid))))
      for (const key of reached) objects.add(key)
  }
  const skipped = all.filter((extension) => objects.has(toKey(extension)))
  const members = await queryColumn<string | null>(
    client,
    `select (pg_identify_object(classid, objid, 0)).identity from pg_depend
     where refclassid = 'pg_extension'::regclass and refobjid = any($1) and deptype = 'e'`,
    skipped.map(({ oid }) => oid),
  )
  return {
    provider,
    names: skipped.map(({ name }) => name),
    hasObject: (key) => objects.has(graph.findWhole(key)),
    members: new Set(members.map((identity) => toPlainName(identity ?? ''))),
  }
}

const toPlainName = (name: string): string => name.replace(/\(.*/s, '').replaceAll('"', '')

/** Returns the entries of an archive that cannot be restored without the extensions. */
export function findProviderEntries(
  entries: readonly TocEntry[],
  { names, hasObject, members }: ProviderExtensions,
): TocEntry[] {
  if (names.length === 0) return []
  const ids = new Set(entries.map(({ id }) => id))
  const needsExtension = ({ catalog, oid, kind, schema, name, needs }: TocEntry): boolean => {
    // The rows and the row security of a table have its OID, and no catalog.
    if (oid) return hasObject(toObjectKey(catalog || CATALOGS.relation, oid))
    // Privileges and sequence values have only a name, like `FUNCTION resolve(query text)`. A member has no entry that
    // they could refer to.
    if (needs.some((id) => ids.has(id))) return false
    const object = kind === 'SEQUENCE SET' ? name : name.replace(/^(?:[A-Z]+ )+/, '')
    const member = name.startsWith('COLUMN ') ? object.replace(sqlPattern(/\.<name>$/), '') : object
    return members.has(toPlainName(schema === '' ? member : `${schema}.${member}`))
  }
  return listWithDependents(entries, needsExtension)
}

/** Returns the entries that match, and all entries that depend on them, directly or indirectly. */
export function listWithDependents(entries: readonly TocEntry[], matches: (entry: TocEntry) => unknown): TocEntry[] {
  const links = entries.flatMap((entry) => entry.needs.map((id) => ({ id, entry })))
  const dependents = Map.groupBy(links, ({ id }) => id)
  return [...collectReachable(entries.filter(matches), ({ id }) => dependents.get(id)?.map(({ entry }) => entry) ?? [])]
}
