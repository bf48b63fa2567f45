/** Finds the types, functions and sequences that a restored table needs, and that have changed or are missing. */
import pg from 'pg'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { type Client, queryColumn, queryRows, queryValue } from '../../postgres/restore/session-queries.ts'
import { COLUMN_ELEMENTS_SQL } from '../../postgres/restore/column-types.ts'
import { FIRST_USER_OID } from '../../postgres/restore/dependencies.ts'
import type { TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import type { TableRestorePlan } from './choose-strategy.ts'
import { pickColumns, type TableColumn, type TableInfo } from './table-info.ts'

/** A change of the type of a column since the backup. */
export interface TypeChange {
  /** The name in messages. It can have enum labels, which are part of the schema, but no other value. */
  name: string
  column: string
  /** An SQL condition for the rows `t` that the live type refuses. Undefined if that cannot be predicted. */
  filter?: string
  /** True if the live database lacks the type, so that no table can be created with it. */
  isMissing?: boolean
}

interface TypeDefinition {
  name: string
  /** The base type of a domain, or the attributes of a composite type. */
  parts: string
  labels: string[]
}

const DEFINITION_SQL = `t.oid::regtype::text as name, array(select enumlabel::text from pg_enum where enumtypid = t.oid order by enumsortorder) as labels,
  concat(t.typtype, case t.typtype when 'd' then format_type(t.typbasetype, t.typtypmod) end,
    (select string_agg(attname || ' ' || format_type(atttypid, atttypmod), ',' order by attnum) from pg_attribute
      where attrelid = t.typrelid and attnum > 0 and not attisdropped)) as parts`

/** Query for the user-defined types in each column of the tables `$1`, at any depth. */
const USED_TYPES_SQL = `with recursive used (name, oid) as (
    select quote_ident(attname), atttypid from pg_attribute where attrelid = any($1::text[]::regclass[]) and attnum > 0 and atttypid >= ${FIRST_USER_OID}
    union select name, part from used join pg_type using (oid), lateral (select typbasetype union all select typelem
      union all select atttypid from pg_attribute where attrelid = typrelid union all select rngsubtype from pg_range where rngtypid = used.oid) p (part)
      where part >= ${FIRST_USER_OID})
  select used.name as column, ${DEFINITION_SQL}, e."isArray" from used join pg_type t using (oid)
    left join (${COLUMN_ELEMENTS_SQL}) e on (e.name, e.element) = (used.name, t.oid)
  where t.typcategory <> 'A' or t.typtype = 'd' order by 1, 2`

/** A type that a column uses. `isArray` is null if the type is a domain, or is part of a composite or range type. */
type UsedType = TypeDefinition & { column: string; isArray: boolean | null }

/** Compares the types of the columns of `plan.table` with the live database. */
export async function findTypeChanges({ restored, live }: TableRestoreSessions, plan: TableRestorePlan) {
  const { table } = plan
  const changes: TypeChange[] = []
  const used = await queryRows<UsedType>(restored, USED_TYPES_SQL, [table.name])
  for (const type of used.filter(({ column }) => pickColumns(table, [column]).length > 0)) {
    const change = compareDefinitions(type, await readLiveDefinition(live, type.name))
    if (change) changes.push(change)
  }

  if (plan.way === 'merge')
    for (const column of table.columns)
      for (const now of pickColumns(plan.existing, [column.name])) {
        const filter = now.type === column.type || now.isGenerated ? undefined : buildOverflowFilter(now)
        if (filter)
          changes.push({ name: `the type ${now.type} of ${table.name}.${now.name}`, column: column.name, filter })
      }
  return changes
}

/** Matches by text, because `to_regtype` fails for a role that may not use the schema of the type. */
const readLiveDefinition = (live: Client, name: string) =>
  queryValue<TypeDefinition | undefined>(
    live,
    `select to_json(d) from (select ${DEFINITION_SQL} from pg_type t
       where typname = (select part::name from unnest(parse_ident($1)) with ordinality p (part, at) order by at desc limit 1)) d where name = $1`,
    name,
  )

function compareDefinitions(old: UsedType, now: TypeDefinition | undefined): TypeChange | undefined {
  const { name, column, isArray } = old
  if (!now) return { name: `the type ${name}, which the live database lacks`, column, filter: 'true', isMissing: true }
  if (now.parts !== old.parts) return { name: `the changed definition of the type ${name}`, column }

  const lost = old.labels.filter((label) => !now.labels.includes(label)).map(pg.escapeLiteral)
  if (lost.length === 0) return undefined
  const values = isArray ? `nullif(concat(t.${column}), '')::text[]` : `array[concat(t.${column})]`
  return {
    name: `the enum ${name}, which no longer has the label ${lost.join(', ')}`,
    column,
    filter: isArray === null ? undefined : `num_nulls(t.${column}) = 0 and ${values} && array[${lost.join(', ')}]`,
  }
}

/** Returns an SQL condition for the values that do not fit a type, among the types that a merge converts between. */
function buildOverflowFilter({ name, type }: TableColumn): string | undefined {
  const length = /^character varying\((\d+)\)/.exec(unquoteKeywords(type))?.[1]
  if (length !== undefined) return `length(rtrim(t.${name})) > ${length}`
  const limit = { smallint: 2 ** 15, integer: 2 ** 31 }[unquoteKeywords(type)]
  return limit === undefined ? undefined : `t.${name} not between ${-limit} and ${limit - 1}`
}

/** Query for the functions and shared sequences that the defaults, checks, indexes, triggers and policies of `$1` use. */
const NEEDED_OBJECTS_SQL = `with parts (classid, objid) as (
    select classid, objid from pg_depend where refclassid = 'pg_class'::regclass and refobjid = any($1::regclass[]) and deptype in ('a', 'i'))
  select distinct coalesce('the function ' || p.oid::regprocedure::text, 'the sequence ' || seqrelid::regclass::text) from parts join pg_depend using (classid, objid)
    left join pg_proc p on (refclassid, refobjid) = ('pg_proc'::regclass, p.oid)
    left join pg_sequence on (refclassid, refobjid) = ('pg_class'::regclass, seqrelid) and ('pg_class'::regclass, seqrelid) not in (table parts)
  where num_nonnulls(p.oid, seqrelid) > 0 and refobjid >= ${FIRST_USER_OID}`

/**
 * Returns the functions and sequences without which a dropped table cannot be created, and that the live database
 * lacks. Each is named like `the function public.f(integer)`.
 */
export async function listMissingObjects({ restored, live }: TableRestoreSessions, { tree }: TableInfo) {
  const needed = await queryColumn(restored, NEEDED_OBJECTS_SQL, tree)
  if (needed.length === 0) return []
  const sql = `select unnest($1::text[]) except select 'the function ' || oid::regprocedure::text from pg_proc where oid >= ${FIRST_USER_OID}
    except select 'the sequence ' || seqrelid::regclass::text from pg_sequence order by 1`
  return queryColumn(live, sql, needed)
}
