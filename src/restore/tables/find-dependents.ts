/**
 * Finds the views, foreign keys, policies and other objects that DROP TABLE … CASCADE removed with a table, and builds
 * their SQL.
 */
import type { LostDependents } from '../../contract/results.ts'
import { doubleQuote } from '../../core/shell.ts'
import { type Client, queryColumn, queryRows } from '../../postgres/restore/session-queries.ts'
import type { TocEntry } from '../../postgres/backup/dump-toc.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import { dumpSchema, type SchemaDumpOptions } from './ddl.ts'
import { buildGrantSql, buildRoutineGrantSql, type ObjectPrivileges } from './privileges.ts'
import type { TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { ORPHANS_QUERY_SQL } from './related-tables.ts'
import type { TableInfo } from './table-info.ts'

/**
 * Query for the objects that dropping the tables `$1` with CASCADE would remove, excluding the tables' own indexes,
 * constraints and so on. The names are not localized. If `$2` is false, no definitions are read, because that would
 * lock the tables.
 *
 * @see https://www.postgresql.org/docs/current/catalog-pg-depend.html
 */
const DEPENDENTS_SQL = `with recursive own (oid) as (
    select to_regclass(name)::oid from unnest($1::text[]) name where to_regclass(name) is not null
  ), dropped (classid, objid, objsubid) as (
    select 'pg_class'::regclass::oid, oid, 0 from own
    union select other.* from dropped x, lateral (
      select classid, objid, objsubid from pg_depend where (refclassid, refobjid) = (x.classid, x.objid) and x.objsubid in (0, refobjsubid)
      union all select refclassid, refobjid, refobjsubid from pg_depend
        where (classid, objid, objsubid, deptype) = (x.classid, x.objid, x.objsubid, 'i')) other
  )
  select x.classid as catalog, case x.objsubid when 0 then x.objid end as oid, named.type, named.identity,
    case k.contype when 'f' then format('foreign key %I of %s', k.conname, k.conrelid::regclass)
      else concat_ws(' ', named.type, named.identity) end as name,
    coalesce(named.schema, parent.relnamespace::regnamespace::text) as schema, pg_get_userbyid(parent.relowner) as "tableOwner",
    case when parent.relkind in ('r', 'p') and parent.oid not in (table own) then parent.oid::regclass::text end as table,
    (select oid from pg_rewrite where ev_class = c.oid and rulename = '_RETURN') as "viewRule",
    case when not $2 then null
      when k.conrelid <> 0 then format('alter table %s add constraint %I %s%s', k.conrelid::regclass, k.conname, pg_get_constraintdef(k.oid),
        case when k.convalidated and (k.contype = 'c' or k.contype = 'f' and parent.relkind = 'r') then ' not valid' end)
      when a.oid is not null then format('alter table only %s alter column %I set default %s', a.adrelid::regclass,
        (select attname from pg_attribute where (attrelid, attnum) = (a.adrelid, a.adnum)), pg_get_expr(a.adbin, a.adrelid)) end as definition,
    case when c.relkind = 'm' then 'refresh materialized view ' || named.identity
      when k.convalidated and k.conrelid <> 0 and k.contype in ('c', 'f')
        then format('alter table %s validate constraint %I', k.conrelid::regclass, k.conname) end as completion,
    coalesce(k.convalidated, c.relispopulated, true) as "isComplete",
    exists (select from pg_class where k.contype = 'f' and oid in (k.conrelid, k.confrelid) and relforcerowsecurity) as "forcesPolicies",
    case k.contype when 'f' then ${ORPHANS_QUERY_SQL} end as "orphansQuery"
  from dropped x cross join pg_identify_object(x.classid, x.objid, x.objsubid) named
    left join pg_class c on (x.classid, x.objid, x.objsubid) = ('pg_class'::regclass, c.oid, 0)
    left join pg_constraint k on (x.classid, x.objid) = ('pg_constraint'::regclass, k.oid)
    left join pg_attrdef a on (x.classid, x.objid) = ('pg_attrdef'::regclass, a.oid)
    left join pg_class parent on parent.oid = (select refobjid from pg_depend
      where (classid, objid, objsubid, refclassid, deptype) = (x.classid, x.objid, x.objsubid, 'pg_class'::regclass, 'a') limit 1)
  where not exists (select from pg_depend where (classid, objid, objsubid) = (x.classid, x.objid, 0) and deptype in ('i', 'P'))
    and named.schema is distinct from quote_ident('pg_toast') and named.type <> 'publication excluded relation'
    and not (x.classid = 'pg_class'::regclass and x.objid in (table own))
    and (x.objsubid = 0 or (x.classid, x.objid, 0) not in (table dropped))
    and (parent.oid is null or parent.oid not in (table own) or x.classid = 'pg_publication_rel'::regclass)
  order by name`

interface CatalogObject {
  /** The OIDs of the object's system catalog and of its row. `oid` is null for a column. */
  catalog: number
  oid: number | null
  /** The object type and the qualified name, as `pg_identify_object` returns them. */
  type: string
  identity: string
  /** The name in messages, such as `view public.totals`. */
  name: string
  schema: string | null
  /** The other table that the object is part of, such as the referencing table of a foreign key. */
  table: string | null
  tableOwner: string | null
  /** The OID of a view's query, which pg_dump may store as a separate entry. */
  viewRule: number | null
  /** The statement that creates a constraint or default, which pg_dump may store only as part of CREATE TABLE. */
  definition: string | null
  /**
   * The slow statement that validates a constraint or fills a materialized view. It blocks neither readers nor writers
   * of a table.
   */
  completion: string | null
  /** False for a NOT VALID constraint or an unpopulated materialized view. */
  isComplete: boolean
  /** True if validating a foreign key would be subject to row-level security, even for the owner. */
  forcesPolicies: boolean
  /** For a foreign key, a query that lists the rows that violate it. */
  orphansQuery: string | null
}

/** An object that the live database lacks, with the statements that recreate it. */
export interface Dependent extends CatalogObject, ObjectPrivileges {
  /** The role that owned the object, or its table. */
  owner: string | null
  /** Empty if the object exists and only lacks its `completion`, or if it cannot be recreated, such as a column. */
  statements: string[]
}

/** Lists the objects that dropping `tables` with CASCADE would remove, as `pg_identify_object` names them. */
export const listDependentObjects = (client: Client, tables: readonly string[]) =>
  queryRows<Pick<CatalogObject, 'type' | 'identity' | 'table'>>(client, DEPENDENTS_SQL, tables, false)

/**
 * Returns the objects that depend on `tables` in the restored instance and that the live database lacks, in dependency
 * order.
 */
export async function findLostDependents(
  { restored, live }: TableRestoreSessions,
  tables: readonly TableInfo[],
  options: SchemaDumpOptions,
): Promise<Dependent[]> {
  const allNames = tables.flatMap(({ tree }) => tree)
  // The keys and policies of these tables are recreated with them.
  const droppedTables = await queryColumn(
    live,
    'select name from unnest($1::text[]) name where to_regclass(name) is null',
    allNames,
  )
  const lost = new Map<string, CatalogObject & { exists: boolean }>()
  for (const { tree } of tables) {
    const present = new Map(
      (await queryRows<CatalogObject>(live, DEPENDENTS_SQL, tree, false)).map((object) => [object.name, object]),
    )
    for (const object of await queryRows<CatalogObject>(restored, DEPENDENTS_SQL, tree, true)) {
      const current = present.get(object.name)
      const isLost = current
        ? !current.isComplete && object.completion !== null
        : !droppedTables.includes(object.table ?? '')
      if (isLost) lost.set(object.name, { ...object, exists: current !== undefined })
    }
  }
  if (lost.size === 0) return []
  const dependents: Dependent[] = []
  for (const { object, entries } of matchDumpEntries([...lost.values()], await dumpSchema(restored, [], options))) {
    const { exists, definition, identity, type } = object
    const dumped = entries
      .filter(({ kind }) => definition === null || kind === 'COMMENT')
      .map(({ sql }) => sql.trim().replace(/;$/, ''))
    const statements = exists ? [] : [...(definition === null ? [] : [definition]), ...dumped]
    const relations = !exists && type.endsWith('view') ? [identity] : []
    const routines = !exists && ['function', 'procedure', 'aggregate'].includes(type) ? [identity] : []
    const grants: string[] = []
    for (const name of relations) grants.push(...(await buildGrantSql(restored, name)))
    for (const name of routines) grants.push(...(await buildRoutineGrantSql(restored, name)))
    dependents.push({
      ...object,
      owner: entries[0]?.owner || object.tableOwner,
      statements,
      relations,
      routines,
      grants,
    })
  }
  return dependents
}

/** Pairs each object with its entries in a dump, and sorts it after the objects that these entries depend on. */
function matchDumpEntries<T extends CatalogObject>(
  objects: readonly T[],
  dump: readonly TocEntry[],
): { object: T; entries: TocEntry[] }[] {
  const byOid = Map.groupBy(dump, ({ oid }) => oid)
  const comments = dump.filter(({ kind }) => kind === 'COMMENT')
  const pairs = objects.map((object) => {
    const own = (byOid.get(object.oid ?? -1) ?? []).filter(({ catalog }) => catalog === object.catalog)
    const rule = (byOid.get(object.viewRule ?? -1) ?? []).filter(({ kind }) => kind === 'RULE')
    return {
      object,
      entries: [...own, ...rule, ...comments.filter(({ needs }) => own.some(({ id }) => needs.includes(id)))],
    }
  })
  const byEntryId = new Map(pairs.flatMap((pair) => pair.entries.map(({ id }) => [id, pair] as const)))
  const remaining = new Set(pairs)
  const take = (pair: (typeof pairs)[number] | undefined): typeof pairs =>
    pair && remaining.delete(pair)
      ? [...pair.entries.flatMap(({ needs }) => needs).flatMap((id) => take(byEntryId.get(id))), pair]
      : []
  // The dependencies of objects without an entry are unknown, so they come last.
  return [...pairs.filter(({ entries }) => entries.length > 0), ...pairs].flatMap(take)
}

/** Limits the SQL in the result of a run, because Temporal limits the size of a payload. */
const MAX_SCRIPT_LENGTH = 100_000
/**
 * Matches the credentials that definitions commonly contain: in a dblink connection string, a URL or the header of a
 * webhook.
 */
const CREDENTIALS = /(\bpassword=|\bBearer )(?:''[^']+''|(?:\\ |[^\s'"])+)|(:\/\/[^\s:/@]+:)[^\s/]+(?=@)/g

/**
 * Lists lost objects for the result of a run, with their SQL. Hides credentials, because Temporal stores the result.
 */
export function describeDependents(dependents: readonly Dependent[], { restored }: SchemaDumpOptions): LostDependents {
  if (dependents.length === 0) return {}
  const script = dependents.map(formatScript).join('\n\n').replace(CREDENTIALS, '$1$2[hidden]')
  const rest = `\n-- Truncated. For all definitions, run: pg_dump --schema-only ${doubleQuote(restored)}`
  const dependentsSql = script.length > MAX_SCRIPT_LENGTH ? script.slice(0, MAX_SCRIPT_LENGTH) + rest : script
  return { dependents: dependents.map(({ name }) => name), dependentsSql }
}

function formatScript({
  name,
  type,
  owner,
  statements,
  relations,
  routines = [],
  grants,
  completion,
}: Dependent): string {
  const all = [
    ...statements,
    ...[...relations, ...routines].map(
      (identity) => `alter ${type} ${identity} owner to ${quoteIdentifier(owner ?? '')}`,
    ),
    ...routines.map((identity) => `revoke all on routine ${identity} from public`),
    ...grants,
    ...(completion === null ? [] : [completion]),
  ]
  // A line break in a name would end the comment.
  const heading = `-- ${name.replace(/[\r\n]/g, ' ')}${all.length === 0 ? ': Holdfast cannot recreate it' : ''}`
  return [heading, ...all.map((sql) => `${sql};`)].join('\n')
}
