/**
 * Lists the table definitions that are known to run no user-defined code. Everything that is not listed counts as
 * unsafe.
 *
 * For every query, the planner evaluates parts of a table's index expressions, index predicates, statistics
 * expressions, partition key and virtual columns, with the privileges of the reader. COPY of a table is not planned, so
 * it is the safe way to read any other table.
 */
import { type Client, queryValue } from '../connection/client.ts'
import { FIRST_USER_OID } from '../restore/dependencies.ts'

/** The kinds of node in a stored expression that only call the functions and use the types that they name. */
const SAFE_NODES = `VAR CONST FUNCEXPR OPEXPR SCALARARRAYOPEXPR DISTINCTEXPR NULLIFEXPR BOOLEXPR NULLTEST BOOLEANTEST ARRAYEXPR COALESCEEXPR
  CASEEXPR CASEWHEN CASETESTEXPR COLLATEEXPR RELABELTYPE COERCEVIAIO ARRAYCOERCEEXPR SQLVALUEFUNCTION`

/** Built-in functions in C that compute a value from their arguments alone, and the usual column defaults. */
const SAFE_FUNCTION_SQL = `p.oid < ${FIRST_USER_OID} and prolang = 12
  and (provolatile = 'i' and 'oid'::regtype <> all(proargtypes) or proname in ('nextval', 'now', 'clock_timestamp', 'gen_random_uuid'))`

/** Built-in types, base types, enums and arrays of these. Only a superuser can create a base type. */
const isSafeTypeSql = (oid: string): string => `(${oid} < ${FIRST_USER_OID} or exists (select from pg_type t
  left join pg_type e on e.oid = t.typelem where t.oid = ${oid} and coalesce(e.typtype, t.typtype) in ('b', 'e')))`

/** Returns an SQL condition that is true if no column of the table with this OID has a type that can run code. */
export const hasOnlySafeTypesSql = (table: string): string =>
  `not exists (select from pg_attribute where attrelid = ${table} and not ${isSafeTypeSql('atttypid')})`

/**
 * Returns an SQL condition that is true if the text of a `pg_node_tree` is null, or has only safe nodes, functions and
 * types. Its operators must be built in, because the planner may replace an operator with a related one.
 */
export const isSafeExpressionSql = (tree: string): string => `not exists (
  select from regexp_matches(${tree}, '[{](\\w+)|funcid (\\d+)|type(?:id)? (\\d+)|opno (\\d+)', 'g') m
  where (m[1] = any('{${SAFE_NODES.split(/\s+/)}}') or ${isSafeTypeSql('m[3]::oid')} or m[4]::oid < ${FIRST_USER_OID}
    or exists (select from pg_proc p where p.oid = m[2]::oid and ${SAFE_FUNCTION_SQL})) is not true)`

const INDEX_EXPRESSIONS = 'concat(indexprs, indpred)'
/** The column is missing before PostgreSQL 14. */
const STATISTICS_EXPRESSIONS = `to_jsonb(s) ->> 'stxexprs'`

/**
 * SQL condition that is true if planning a query on only the relation `pg_class c` is known to run no user-defined
 * code.
 */
export const IS_SAFE_TO_QUERY_SQL = `(c.relkind in ('r', 'm', 'p') and ${isSafeExpressionSql(`concat(
  (select string_agg(${INDEX_EXPRESSIONS}, '') from pg_index where indrelid = c.oid),
  (select string_agg(${STATISTICS_EXPRESSIONS}, '') from pg_statistic_ext s where stxrelid = c.oid),
  (select partexprs from pg_partitioned_table where partrelid = c.oid),
  (select string_agg(adbin::text, '') from pg_attrdef join pg_attribute on (attrelid, attnum) = (adrelid, adnum) where adrelid = c.oid and attgenerated = 'v'))`)})`

/**
 * Returns true if planning a query on only the table `oid` is known to run no user-defined code now. Call it directly
 * before each query, because a reader's lock does not keep the owner from adding an index or statistics.
 *
 * @param on - A connection string, or a session outside a transaction. The planner uses the current catalog, which an
 *   older snapshot does not show.
 */
export const isSafeToQuery = async (on: Client | string, oid: number): Promise<boolean> =>
  (await queryValue<boolean | undefined>(
    on,
    `select ${IS_SAFE_TO_QUERY_SQL} from pg_class c where c.oid = $1`,
    oid,
  )) === true

/**
 * SQL for a superuser's transaction that hides the indexes and statistics that are not known to be safe. It must be
 * rolled back.
 */
export const HIDE_USER_CODE_SQL = `set local session_replication_role = replica;
  update pg_index set indisvalid = false where not ${isSafeExpressionSql(INDEX_EXPRESSIONS)};
  do $$ declare name text; begin
    for name in select format('%s.%I', stxnamespace::regnamespace, stxname) from pg_statistic_ext s where not ${isSafeExpressionSql(STATISTICS_EXPRESSIONS)}
    loop execute 'drop statistics ' || name; end loop; end $$`

/**
 * Returns a WITH clause whose query `family` lists the OIDs of `tables`, an SQL array, and of all tables related to
 * them by inheritance.
 */
export const withFamilySql = (
  tables: string,
): string => `with recursive family (oid) as (select unnest(${tables})::oid union
  select case oid when inhparent then inhrelid else inhparent end from pg_inherits join family on oid in (inhparent, inhrelid))`

export const SUPERUSERS_SQL = '(select oid from pg_roles where rolsuper)'

/** SQL condition that is true if all functions and domains of the database belong to superusers. */
export const HAS_ONLY_TRUSTED_CODE_SQL = `not exists (select from pg_proc where proowner not in ${SUPERUSERS_SQL}
  union all select from pg_type where typtype = 'd' and typowner not in ${SUPERUSERS_SQL})`

/**
 * SQL condition that is true if a superuser may query anything in the database, because no other role has code in it:
 * in a function, domain, operator, view or index.
 */
export const IS_SAFE_DATABASE_SQL = `(${HAS_ONLY_TRUSTED_CODE_SQL} and not exists (
  select from pg_operator where oprowner not in ${SUPERUSERS_SQL} union all
  select from pg_class c where relkind in ('r', 'm', 'p', 'v', 'f') and relowner not in ${SUPERUSERS_SQL} and not ${IS_SAFE_TO_QUERY_SQL}))`

/**
 * Returns an SQL condition that is true if writing to `tables`, an SQL array of `regclass`, is known to run no code of
 * a role without superuser rights. The caller must disable the triggers of these tables.
 */
export const isSafeToWriteSql = (tables: string): string => `(${withFamilySql(tables)}
  select bool_and(relowner in ${SUPERUSERS_SQL}) and ${HAS_ONLY_TRUSTED_CODE_SQL} or bool_and(${IS_SAFE_TO_QUERY_SQL} and not relhasrules
    and ${isSafeExpressionSql(`concat((select string_agg(conbin::text, '') from pg_constraint where conrelid = c.oid),
      (select string_agg(adbin::text, '') from pg_attrdef where adrelid = c.oid))`)}
    and ${hasOnlySafeTypesSql('c.oid')} and not exists (
      select from pg_trigger where tgrelid = c.oid and not tgisinternal and tgparentid = 0 and (tgrelid <> all(${tables}) or tgqual is not null)
      union all select from pg_constraint where confrelid = c.oid and conrelid not in (table family) and concat(confdeltype, confupdtype) !~ '^[ar]+$'
      union all select from pg_event_trigger join pg_proc p on p.oid = evtfoid where proowner not in ${SUPERUSERS_SQL}))
  from family join pg_class c using (oid))`
