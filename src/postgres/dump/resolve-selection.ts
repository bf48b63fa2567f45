/**
 * Translates the settings `schemas`, `tables` and `excludeTables` into arguments for pg_dump.
 *
 * pg_dump takes patterns literally: it dumps a partitioned table without its partitions, and a table without the types
 * of its columns. Here, a table stands for all of its descendants, and the definitions that a selected table needs are
 * dumped with it.
 */
import { errors } from '../../core/errors.ts'
import { type Client, queryRows } from '../connection/client.ts'
import {
  CATALOGS,
  collectReachable,
  type DependencyGraph,
  FIRST_USER_OID,
  isInCatalog,
  type ObjectKey,
  readDependencyGraph,
  toObjectKey,
} from '../restore/dependencies.ts'
import { EXTENSIONS } from '../extensions.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import {
  type DumpSelection,
  listUsedSettings,
  schemaCondition,
  selectionCondition,
  type TableSelection,
} from '../backup/table-selection.ts'

/** A table, view or sequence of the source. */
export interface SourceRelation {
  oid: number
  key: ObjectKey
  /** The qualified name, quoted for SQL if necessary. */
  name: string
  /** The unquoted name of the schema. */
  schema: string
  /** The pg_dump pattern that matches this relation. */
  pattern: string
  /** The value of `pg_class.relkind`, such as `r` for a table. */
  kind: string
  isUnlogged: boolean
  /** The extension that the relation is a member of. */
  extension: string | null
  /** The tables whose partition or child this relation is. */
  parents: number[]
  /** True if `schemas` or `tables` selects the relation or an ancestor, or if neither is set. */
  isIncluded: boolean
  /** True if `excludeTables` matches the relation or an ancestor. */
  isExcluded: boolean
}

/** The meaning of a table selection in one snapshot. */
export interface ResolvedSelection {
  /** The OIDs of the tables whose rows `limitRows` has left out. They do not count as an omission. */
  unneededRows?: ReadonlySet<number>
  relations: SourceRelation[]
  /** The exact names to pass to pg_dump. Empty for the whole database. */
  dump: DumpSelection
  /** The tables that are dumped without rows, because another object needs their definitions. */
  emptied: SourceRelation[]
  /** Undefined if nothing is selected or excluded. */
  graph?: DependencyGraph
}

/** Returns true if the configuration asks for the relation and its rows. */
export const isSelected = ({ isIncluded, isExcluded }: SourceRelation): boolean => isIncluded && !isExcluded

/**
 * Resolves a table selection. Reads only the catalogs of PostgreSQL and of extensions, and keeps no lock on a table.
 *
 * @param client - A session in a transaction.
 * @throws CONFIG_INVALID if `schemas` or `tables` selects nothing.
 */
export async function resolveSelection(client: Client, selection: TableSelection): Promise<ResolvedSelection> {
  const relations = await listSourceRelations(client, selection)
  if (listUsedSettings(selection).length === 0) return { relations, dump: {}, emptied: [] }
  const extensions = await listExtensions(client)
  selectDescendants(relations, extensions)
  const graph = await readDependencyGraph(client)
  const isPartial = Boolean(selection.tables?.length || selection.schemas?.length)
  const schemas = await listSchemas(client, selection)
  const used = isPartial ? findUsedExtensions(graph, relations, schemas) : extensions.map(({ key }) => key)
  const needed = findNeededObjects(graph, relations, extensions, used)

  const isKept = (relation: SourceRelation) =>
    relation.extension === null
      ? isSelected(relation) || needed.has(relation.key)
      : !relation.isExcluded && needed.has(graph.findWhole(relation.key))
  const { kept = [], dropped = [] } = Object.groupBy(relations, (relation) => (isKept(relation) ? 'kept' : 'dropped'))
  const emptied = kept.filter(
    (relation) => relation.kind === 'r' && relation.extension === null && !isSelected(relation),
  )
  const resolved = (dump: DumpSelection) => ({
    relations,
    graph,
    emptied,
    dump: { ...dump, excludeRows: toPatterns(emptied) },
  })
  if (!isPartial) return resolved({ excludeTables: toPatterns(dropped) })

  const neededObjects = [...needed].filter(
    (key) => !isInCatalog(key, CATALOGS.relation) && !isInCatalog(key, CATALOGS.schema),
  )
  const names = new Set(kept.filter(({ extension }) => extension === null).map(({ schema }) => schema))
  for (const { key, name, isIncluded } of schemas) if (isIncluded || needed.has(key)) names.add(name)
  // An extension's own table can be selected alone.
  for (const { schema } of kept.filter(isSelected)) names.add(schema)
  const dumpedSchemas = schemas.filter(({ name }) => names.has(name))
  if (dumpedSchemas.length === 0)
    throw errors.configInvalid(`Cannot back up database ${client.database}: the selection matches nothing`, {
      next: 'correct "schemas", "tables" or "excludeTables" in the source',
    })
  if (selection.tables?.length && neededObjects.length === 0)
    return resolved({ tables: toPatterns(kept), schemas: dumpedSchemas.map(({ name }) => quoteIdentifier(name)) })
  // pg_dump can select a type or a function only by its schema, so select whole schemas and exclude their other tables.
  return resolved({
    schemas: toPatterns(dumpedSchemas),
    extensions: extensions.filter(({ key }) => needed.has(key)).map(({ name }) => quoteIdentifier(name)),
    excludeTables: toPatterns(dropped.filter(({ schema, isExcluded }) => isExcluded || names.has(schema))),
  })
}

/** If `rowsOf` is set, leaves out the rows of all tables except the tables with these OIDs and extension tables. */
export function limitRows(selection: ResolvedSelection, rowsOf: readonly number[] | undefined): ResolvedSelection {
  if (!rowsOf) return selection
  const { relations, dump } = selection
  const others = relations.filter(
    (table) => table.kind === 'r' && table.extension === null && hasExactPattern(table) && !rowsOf.includes(table.oid),
  )
  const excludeRows = [...(dump.excludeRows ?? []), ...toPatterns(others)]
  return { ...selection, dump: { ...dump, excludeRows }, unneededRows: new Set(others.map(({ oid }) => oid)) }
}

/** Returns the patterns for pg_dump that select `tables` with their partitions and inheritance children. */
export async function addDescendants(client: Client, tables: readonly string[]): Promise<string[]> {
  const relations = await listSourceRelations(client, { tables })
  selectDescendants(relations, [])
  return [...tables, ...toPatterns(relations.filter(({ isIncluded, parents }) => isIncluded && parents.length > 0))]
}

const toPatterns = (objects: readonly { pattern: string }[]): string[] => objects.map(({ pattern }) => pattern)

/**
 * Returns SQL for the pg_dump pattern that matches the name in `column`. Arguments are UTF-8, but pg_dump reads them in
 * the database's encoding. In another encoding, a letter beyond ASCII therefore becomes a character class.
 */
const toPatternSql = (
  column: string,
): string => `'"' || case when getdatabaseencoding() in ('UTF8', 'SQL_ASCII') then replace(${column}, '"', '""')
  else regexp_replace(replace(${column}, '"', '""'), '[^ -~]', '"[^ -~]"', 'g') end || '"'`

/** Returns false if the relation's pattern has a character class, and so may match other relations too. */
export const hasExactPattern = ({ pattern }: SourceRelation): boolean => !pattern.includes('"[^ -~]"')

/**
 * Lists the relations, and matches each against the patterns. Leaves out identity sequences, which pg_dump treats as
 * part of a table.
 */
function listSourceRelations(
  client: Client,
  { schemas, tables, excludeTables = [] }: TableSelection,
): Promise<SourceRelation[]> {
  const values: string[] = []
  const ownDependencies = `pg_depend d where (d.classid, d.objid) = ('pg_class'::regclass, c.oid)`
  return queryRows(
    client,
    `select c.oid, c.tableoid || '/' || c.oid as key, format('%I.%I', n.nspname, c.relname) as name, n.nspname as schema, ${toPatternSql('n.nspname')} || '.' || ${toPatternSql('c.relname')} as pattern,
       c.relkind as kind, c.relpersistence = 'u' as "isUnlogged", array(select inhparent from pg_inherits where inhrelid = c.oid) as parents,
       (select (select extname from pg_extension where oid = d.refobjid) from ${ownDependencies} and d.deptype = 'e') as extension,
       (${selectionCondition({ schemas, tables }, values)}) is true as "isIncluded",
       (${excludeTables.length > 0 ? selectionCondition({ tables: excludeTables }, values) : 'false'}) is true as "isExcluded"
     from pg_class c join pg_namespace n on n.oid = c.relnamespace
     where c.oid >= ${FIRST_USER_OID} and c.relkind in ('r', 'p', 'f', 'v', 'm', 'S') and c.relpersistence <> 't'
       and not (c.relkind = 'S' and exists (select from ${ownDependencies} and d.deptype = 'i')) order by n.nspname, c.relname`,
    ...values,
  )
}

interface SourceSchema {
  key: ObjectKey
  name: string
  pattern: string
  isIncluded: boolean
}

function listSchemas(client: Client, { schemas = [], tables = [] }: TableSelection): Promise<SourceSchema[]> {
  const values: string[] = []
  const isIncluded = tables.length === 0 && schemas.length > 0 ? schemaCondition(schemas, values) : 'false'
  const sql = `select n.tableoid || '/' || n.oid as key, n.nspname as name, ${toPatternSql('n.nspname')} as pattern, ${isIncluded} as "isIncluded"
    from pg_namespace n where n.nspname !~ '^pg_' and n.nspname <> 'information_schema'`
  return queryRows(client, sql, ...values)
}

interface SourceExtension {
  key: ObjectKey
  name: string
  /** The result of `ExtensionSupport.managedRelationsSql`. */
  managed: { oid: number; parent: number | null }[]
}

async function listExtensions(client: Client): Promise<SourceExtension[]> {
  const sql = `select tableoid || '/' || oid as key, extname as name from pg_extension`
  const extensions = await queryRows<SourceExtension>(client, sql)
  await client.query('savepoint extensions')
  for (const extension of extensions) {
    const managedSql = EXTENSIONS[extension.name]?.managedRelationsSql
    extension.managed = managedSql ? await queryRows(client, managedSql) : []
  }
  // Releases the locks on the extensions' tables.
  await client.query('rollback to extensions')
  return extensions
}

/**
 * Makes each inclusion and exclusion apply to the partitions, inheritance children and extension-managed parts of its
 * table.
 */
function selectDescendants(relations: readonly SourceRelation[], extensions: readonly SourceExtension[]): void {
  const links = [
    ...relations.flatMap(({ oid, parents }) => parents.map((parent) => ({ oid, parent }))),
    ...extensions.flatMap(({ managed }) => managed),
  ]
  const children = Map.groupBy(links, ({ parent }) => parent)
  for (const flag of ['isIncluded', 'isExcluded'] as const) {
    const matched = relations.filter((relation) => relation[flag]).map(({ oid }) => oid)
    const all = collectReachable(matched, (parent) => children.get(parent)?.map(({ oid }) => oid) ?? [])
    for (const relation of relations) relation[flag] = all.has(relation.oid)
  }
}

/**
 * Returns the extensions that are in a selected schema, or that a selected object uses. pg_dump leaves them out of a
 * partial dump.
 */
function findUsedExtensions(
  graph: DependencyGraph,
  relations: readonly SourceRelation[],
  schemas: readonly SourceSchema[],
): ObjectKey[] {
  const selected = new Set(
    [...relations.filter(isSelected), ...schemas.filter(({ isIncluded }) => isIncluded)].map(({ key }) => key),
  )
  const isRelation = new Set(relations.map(({ key }) => key))
  const used = [...selected].map(graph.findWhole)
  for (const [object, needs] of graph.needs) {
    const isInSelected = needs.some(
      ({ key, isAttached }) => selected.has(key) && (isAttached || isInCatalog(key, CATALOGS.schema)),
    )
    if (isRelation.has(object) ? selected.has(object) : isInSelected) used.push(object, ...needs.map(({ key }) => key))
  }
  return used.filter((key) => isInCatalog(key, CATALOGS.extension))
}

/**
 * Returns the selected tables and the `used` extensions, with all objects that must exist before they can be created
 * and filled.
 */
function findNeededObjects(
  graph: DependencyGraph,
  relations: readonly SourceRelation[],
  extensions: readonly SourceExtension[],
  used: readonly ObjectKey[],
): Set<ObjectKey> {
  const tables = relations.filter((relation) => isSelected(relation) && ['r', 'p'].includes(relation.kind))
  const managed = new Map(
    extensions.map(({ key, managed }) => [key, managed.map(({ oid }) => toObjectKey(CATALOGS.relation, oid))]),
  )
  return collectReachable([...used, ...tables.map(({ key }) => graph.findWhole(key))], (object) => [
    ...(graph.needs.get(object) ?? []).map(({ key }) => key),
    ...(managed.get(object) ?? []),
  ])
}
