/** Resolves the types of columns through domains and arrays, and finds the columns that refer to large objects. */

/**
 * Query for the stored columns of the tables `$1`, with the type that remains without domains and arrays. Its columns
 * are `name` (quoted), `element` (the OID of that type) and `isArray`.
 */
export const COLUMN_ELEMENTS_SQL = `with recursive types (name, element, "isArray") as (
    select quote_ident(attname), atttypid, false from pg_attribute
      where attrelid in (select to_regclass(name) from unnest($1::text[]) name) and attnum > 0 and not attisdropped and attgenerated <> 'v'
    union select name, case typtype when 'd' then typbasetype else typelem end, "isArray" or typtype <> 'd'
      from types join pg_type on oid = element where typtype = 'd' or typcategory = 'A')
  select types.* from types join pg_type on oid = element where typtype <> 'd' and typcategory <> 'A'`

/**
 * Query for the columns of the tables `$1` that refer to large objects: columns of the type `oid`, as for `vacuumlo`,
 * and its domains and arrays. The type `lo` is such a domain.
 *
 * @see https://www.postgresql.org/docs/current/vacuumlo.html
 */
export const LARGE_OBJECT_COLUMNS_SQL = `select name from (${COLUMN_ELEMENTS_SQL}) c where element = 'oid'::regtype`
