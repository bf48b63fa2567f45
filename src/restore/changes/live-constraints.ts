/** Reads the constraints of a live table that decide whether a row can be written or removed. */
import { FIRST_USER_OID } from '../../postgres/restore/dependencies.ts'
import { type Client, queryRows } from '../../postgres/restore/session-queries.ts'
import { type LiveForeignKey, listIncomingKeys, listOutgoingKeys } from '../tables/related-tables.ts'
import { rereadTables, type TableInfo } from '../tables/table-info.ts'

/** How the text of a value becomes a value of its column. */
export interface ColumnType {
  name: string
  /** The base type without its modifier, because an explicit cast to `varchar(n)` would shorten a value silently. */
  type: string
  /** True if a cast from text to that type is known to run no user-defined code. */
  isSafe: boolean
  /** True for GENERATED ALWAYS AS IDENTITY, which an UPDATE cannot set. */
  isFixed: boolean
}

/** A unique index or an exclusion constraint. Its expressions have unqualified column names. */
export interface UniqueIndex {
  name: string
  /** Two rows conflict if the operator of each part is true. `type` is null if the operator is polymorphic. */
  parts: { expression: string; operator: string; type: string | null }[]
  predicate: string | null
  /** The columns that the parts and the predicate use. */
  columns: string[]
  /** True for a unique index on columns, without a predicate. */
  isPlain: boolean
  isDeferrable: boolean
  hasUniqueNulls: boolean
}

/** A foreign key, with the table on its other side. */
export type LinkedKey = LiveForeignKey & { other: TableInfo }

/** The result of {@link readLiveConstraints}. */
export interface LiveConstraints {
  types: ColumnType[]
  indexes: UniqueIndex[]
  parents: LinkedKey[]
  children: LinkedKey[]
}

const COLUMN_TYPES_SQL = `with recursive bases (name, identity, oid) as (
    select attname, attidentity, atttypid from pg_attribute where attrelid = $1::regclass and attnum > 0 and not attisdropped
    union all select name, identity, typbasetype from bases join pg_type using (oid) where typtype = 'd')
  select quote_ident(name) as name, format_type(oid, -1) as type, identity = 'a' as "isFixed",
    oid < ${FIRST_USER_OID} or typtype in ('b', 'e') and typelem = 0 and not exists (select from pg_cast join pg_proc f on f.oid = castfunc
      where castsource = 'text'::regtype and casttarget = t.oid and prolang not in (12, 13)) as "isSafe"
  from bases join pg_type t using (oid) where typtype <> 'd'`

/** 3 is the strategy number of equality in a B-tree. */
const UNIQUE_INDEXES_SQL = `select indexrelid::regclass::text as name, pg_get_expr(indpred, indrelid) as predicate,
    indisunique and not indisexclusion and indpred is null and indexprs is null as "isPlain", not indimmediate as "isDeferrable",
    coalesce(to_jsonb(i) ->> 'indnullsnotdistinct' = 'true', false) as "hasUniqueNulls",
    array(select json_build_object('expression', pg_get_indexdef(indexrelid, n, false),
        'operator', format('operator(%s.%s)', oprnamespace::regnamespace, oprname),
        'type', (select format_type(oid, -1) from pg_type where oid = oprleft and typtype <> 'p'))
      from generate_series(1, indnkeyatts) n join pg_opclass c on c.oid = indclass[n - 1] join pg_operator o on o.oid = coalesce(
        (select conexclop[n] from pg_constraint where conindid = indexrelid and conrelid = indrelid and conexclop is not null),
        (select amopopr from pg_amop where (amopfamily, amoplefttype, amoprighttype, amopstrategy) = (opcfamily, opcintype, opcintype, 3)))
      order by n) as parts,
    array(select quote_ident(attname) from pg_attribute where attrelid = indrelid and (attnum = any((indkey::int2[])[0:indnkeyatts - 1])
      or concat(indexprs, indpred) like '%:varattno ' || attnum || ' %') order by attnum) as columns
  from pg_index i where indrelid = $1::regclass and (indisunique or indisexclusion) and indisready order by indisprimary desc, 1`

/** Reads the catalog. The constraints of single partitions are left to the server, except for keys that refer to them. */
export async function readLiveConstraints(live: Client, table: TableInfo): Promise<LiveConstraints> {
  const link = async (keys: LiveForeignKey[], side: 'parent' | 'child') => {
    const others = await rereadTables(
      live,
      keys.map((key) => ({ name: key[side] })),
    )
    return keys.map((key, index) => ({ ...key, other: others[index] as TableInfo }))
  }
  const outgoing = (await listOutgoingKeys(live, table.name)).filter(({ child }) => table.tree.indexOf(child) < 1)
  return {
    types: await queryRows<ColumnType>(live, COLUMN_TYPES_SQL, table.name),
    indexes: await queryRows<UniqueIndex>(live, UNIQUE_INDEXES_SQL, table.name),
    parents: await link(outgoing, 'parent'),
    children: await link(await listIncomingKeys(live, table.name), 'child'),
  }
}
