/** Names the SQL scripts that can be made from a PostgreSQL dump. */

/**
 * The SQL scripts that a download can derive from a PostgreSQL dump: everything, only the definitions, or only the
 * rows.
 */
export const SQL_FORMATS = ['plain', 'schema', 'data'] as const
export type SqlFormat = (typeof SQL_FORMATS)[number]
