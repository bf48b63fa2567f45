/**
 * Resolves the configured lenses (the tables that projectors derive from the events) to tables, and finds the tables
 * that no lens covers.
 */
import { globToRegExp } from '../../core/format.ts'
import type { Warning, WarningId } from '../../core/warnings.ts'
import { type Client, queryColumn, queryRows } from '../connection/client.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import type { EventsConfig } from '../dump-config.ts'
import { parseQualifiedName } from '../../core/sql-lexer.ts'

/** An entry of `events.lenses`, with defaults applied. */
export interface Lens {
  name: string
  projectors: string[]
  projections: string[]
  /** Patterns of the form `schema.table`, in which `*` matches any text. */
  patterns: string[]
}

/**
 * Returns the configured lenses. A lens that names neither schemas nor tables consists of the schema with its own name.
 */
export function listLenses({ lenses }: EventsConfig): Lens[] {
  return Object.entries(lenses).map(
    ([name, { projector, projection = [], tables, schemas = tables ? [] : [name] }]) => ({
      name,
      projectors: [projector].flat(),
      projections: [projection].flat(),
      patterns: [...schemas.map((schema) => `${schema}.*`), ...(tables ?? [])],
    }),
  )
}

/** The entry of a manifest's inventory with the patterns of lenses that matched no table at backup time. */
export const MISSING_LENSES_KEY = 'missing lenses'

/** Splits a qualified name such as `g_main."Note"` into its unquoted schema and table. */
export function splitTableName(name: string): [schema: string, table: string] {
  const [schema = '', table = ''] = parseQualifiedName(name)
  return [schema, table]
}

/** Returns true if one of the `schema.table` patterns matches the qualified, SQL-quoted table name. */
export function matchesTable(patterns: readonly string[], name: string): boolean {
  const parts = splitTableName(name)
  return patterns.some((pattern) =>
    pattern.split('.').every((glob, index) => globToRegExp(glob).test(parts[index] ?? '')),
  )
}

/** Converts a pattern for pg_dump, which would otherwise fold it to lower case. */
export const toDumpPattern = (pattern: string): string => pattern.replace(/[^.*]+/g, quoteIdentifier)

/** A table or materialized view. Partitioned tables are listed only as `ancestors`, because they hold no rows. */
export interface CatalogTable {
  /** The qualified name, quoted for SQL if necessary. */
  name: string
  isView: boolean
  isPopulated: boolean
  isExtensionMember: boolean
  /** The tables of which this table is a partition or an inheritance child, directly or indirectly. */
  ancestors: string[]
}

/** Lists all user tables and materialized views by name. Reads only the catalog, and locks no table. */
export const listCatalogTables = (client: Client): Promise<CatalogTable[]> =>
  queryRows(
    client,
    `select format('%I.%I', n.nspname, c.relname) collate "C" as name, c.relkind = 'm' as "isView", c.relispopulated as "isPopulated",
       exists (select from pg_depend where (classid, objid, deptype) = ('pg_class'::regclass, c.oid, 'e')) as "isExtensionMember",
       array(with recursive up (oid) as (
           select inhparent from pg_inherits where inhrelid = c.oid union select inhparent from pg_inherits join up on inhrelid = up.oid)
         select format('%s.%I', p.relnamespace::regnamespace, p.relname) from up join pg_class p using (oid)) as ancestors
     from pg_class c join pg_namespace n on n.oid = c.relnamespace
     where c.relkind in ('r', 'm') and n.nspname !~ '^pg_' and n.nspname <> 'information_schema' order by 1`,
  )

/** Returns true if the patterns match the table or one of its ancestors. */
export const coversTable = (patterns: readonly string[], { name, ancestors }: CatalogTable): boolean =>
  [name, ...ancestors].some((table) => matchesTable(patterns, table))

/** Returns the names of the event log, the outbox and the watermarks table. */
export const listEventTables = ({ table, outbox, watermarks }: EventsConfig): string[] => [
  table,
  outbox.table,
  watermarks.table,
]

/**
 * Describes the partitions and child tables of a lens that its patterns miss. A separate dump of the lens would lack
 * their rows.
 */
export function describeMissedPartitions(
  { name, patterns }: Lens,
  tables: readonly CatalogTable[],
): string | undefined {
  const missed = tables.filter((table) => coversTable(patterns, table) && !matchesTable(patterns, table.name))
  if (missed.length === 0) return undefined
  return `${name} also has rows in ${formatNames(missed.map((table) => table.name))}, which events.lenses.${name} does not name`
}

/**
 * Lists the tables that belong neither to the event log, nor to a lens, nor to `otherTables`. An entire schema is
 * listed as `schema.*`.
 */
export function listUncoveredTables(events: EventsConfig, all: readonly CatalogTable[]): string[] {
  const patterns = [
    ...listEventTables(events),
    ...events.otherTables,
    ...listLenses(events).flatMap((lens) => lens.patterns),
  ]
  const tables = all.filter(({ isView, isExtensionMember }) => !isView && !isExtensionMember)
  return [...Map.groupBy(tables, ({ name }) => splitTableName(name)[0])].flatMap(([schema, group]) => {
    const uncovered = group.filter((table) => !coversTable(patterns, table)).map(({ name }) => name)
    return uncovered.length > 1 && uncovered.length === group.length ? [`${schema}.*`] : uncovered
  })
}

export const UNCOVERED_ADVICE =
  'add derived tables to the schemas or tables of a lens, and all others to events.otherTables'

/**
 * Returns a warning about the tables that no lens covers, or no warning if there are none. `effect` says what the
 * restore did to them.
 */
export function warnOfUncoveredTables(
  events: EventsConfig,
  tables: readonly CatalogTable[],
  id: WarningId,
  effect: string,
): Warning[] {
  const names = listUncoveredTables(events, tables)
  return names.length === 0
    ? []
    : [{ id, message: `no lens covers ${formatNames(names)}, so ${effect}. Next: ${UNCOVERED_ADVICE}` }]
}

const MAX_LISTED_NAMES = 20

/** Formats a list of names for a message, shortened if it is long. */
export function formatNames(names: readonly string[]): string {
  const more = names.length - MAX_LISTED_NAMES
  return `${names.slice(0, MAX_LISTED_NAMES).join(', ') || 'none'}${more > 0 ? ` and ${more} more` : ''}`
}

/**
 * Lists the materialized views to refresh after `relations` have changed, in dependency order: the views among
 * `relations`, and the populated views that read any of them, directly or through other views. The depth limit ends the
 * search if views form a cycle.
 */
export const listViewsToRefresh = (client: Client, relations: readonly string[]): Promise<string[]> =>
  queryColumn(
    client,
    `with recursive reads (reader, input) as (
       select ev_class, refobjid from pg_rewrite r
         join pg_depend on classid = 'pg_rewrite'::regclass and objid = r.oid and refclassid = 'pg_class'::regclass
         where ev_type = '1' and ev_class <> refobjid
       union select inhparent, inhrelid from pg_inherits
     ), changed (oid, depth) as (
       select unnest($1::regclass[]::oid[]), 0 union select reader, depth + 1 from changed join reads on input = changed.oid where depth < 100)
     select format('%s.%I', c.relnamespace::regnamespace, c.relname) from changed join pg_class c using (oid)
     where c.relkind = 'm' and (c.relispopulated or c.oid = any($1::regclass[]::oid[])) group by 1 order by max(depth), 1`,
    relations,
  )
