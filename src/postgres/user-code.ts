/**
 * Detects the tables that cannot be queried without running user-defined code. For every query, the planner inlines or calls the functions
 * in a table's index expressions, index predicates, statistics expressions and partition key, with the privileges and the search path of
 * the reader. COPY of a table is not planned, so it is the safe way to read such a table.
 */

/** Returns an SQL condition that is true if the object `oid` of the system catalog `catalog` uses a function or operator that is not built in. */
export const usesUserCodeSql = (catalog: string, oid: string): string => `exists (select from pg_depend code
  where code.classid = '${catalog}'::regclass and code.objid = ${oid} and code.refclassid in ('pg_proc'::regclass, 'pg_operator'::regclass))`

/** SQL condition that is true if planning a query on the table `pg_class c` may run user-defined code. */
export const PLANS_USER_CODE_SQL = `(${usesUserCodeSql('pg_class', 'c.oid')}
  or exists (select from pg_index i where i.indrelid = c.oid and ${usesUserCodeSql('pg_class', 'i.indexrelid')})
  or exists (select from pg_statistic_ext s where s.stxrelid = c.oid and ${usesUserCodeSql('pg_statistic_ext', 's.oid')}))`
