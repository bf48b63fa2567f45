/**
 * Finds the names that a dump leaves unquoted, but that a newer server reads as keywords.
 *
 * @see https://www.postgresql.org/docs/current/sql-keywords-appendix.html
 */
import { type Client, queryColumn } from '../connection/client.ts'

/**
 * The keywords that need quotes as names since PostgreSQL 12 or earlier. Every supported dump has quoted such names, so
 * a word of this list without quotes is syntax, like `integer` or `true`.
 */
const OLD_KEYWORDS = `
  all analyse analyze and any array as asc asymmetric authorization between bigint binary bit boolean both case cast char
  character check coalesce collate collation column concurrently constraint create cross current_catalog current_date current_role
  current_schema current_time current_timestamp current_user dec decimal default deferrable desc distinct do else end except
  exists extract false fetch float for foreign freeze from full grant greatest group grouping having ilike in initially inner
  inout int integer intersect interval into is isnull join lateral leading least left like limit localtime localtimestamp national
  natural nchar none not notnull null nullif numeric offset on only or order out outer overlaps overlay placing position precision
  primary real references returning right row select session_user setof similar smallint some substring symmetric table
  tablesample then time timestamp to trailing treat trim true union unique user using values varchar variadic verbose when where
  window with xmlattributes xmlconcat xmlelement xmlexists xmlforest xmlnamespaces xmlparse xmlpi xmlroot xmlserialize xmltable`

/**
 * Returns the keywords of a server that an older dump may use as unquoted names, such as `system_user` since PostgreSQL 16.
 */
export async function listNewKeywords(on: Client | string): Promise<Set<string>> {
  const sql = `select word from pg_get_keywords() where catcode <> 'U' and word <> all($1)`
  return new Set(await queryColumn(on, sql, OLD_KEYWORDS.trim().split(/\s+/)))
}
