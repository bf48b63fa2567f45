/** The files in which a replay records the row versions that some transactions removed and added. */
import type { Warning } from '../../core/warnings.ts'

/** The result of one replay. A step is the position of a transaction in commit order, from 1. */
export interface CapturedChanges {
  /** The ID of a dump with all definitions from before the first step. It has rows only of the tables in `wholeTables`. */
  before: string
  wholeTables: string[]
  tables: CapturedTable[]
  /** The changes of definitions, each as a noun phrase like `the new table public.logs`. Omits dropped tables and columns. */
  definitions: string[]
  warnings: Warning[]
}

/**
 * A table that existed before the first step, and in which a step changed rows. A partitioned table includes its
 * partitions, unless the step dropped them. Each table of an inheritance tree has its own entry. The files have the
 * text format of COPY, and are in the folder of the capture.
 */
export interface CapturedTable {
  /** The qualified name in the dump `before`, normalized by `unquoteKeywords`. A renamed table has its current name. */
  name: string
  /** The SQL names of the columns before the first step, without the generated ones. */
  columns: string[]
  /** The columns that identify a row. Empty if the table has no key. */
  key: string[]
  /** Set if a step has dropped or truncated the table, or has dropped a column or changed its type. */
  ddl?: 'dropped' | 'truncated' | 'altered'
  /** The name of the file with `VERSION_COLUMNS`. */
  versions: string
  /** The name of the file with `LINK_COLUMNS`. */
  links: string
  /** Without a key: the name of the file with `COUNT_COLUMNS`. */
  counts?: string
}

/**
 * A row version that was visible only before the commit of a step, or only after it (`is_added`). A table that is read
 * whole also lists the unchanged rows, on both sides. `fields` has the values of `columns`, with null for a column that
 * no longer exists. `address` is null if the step has replaced the file of the table.
 */
export const VERSION_COLUMNS = 'step int4, is_added bool, relation oid, address tid, fields text[] collate "C"'

/** An update, or a move to another partition, from one row version to the next. Includes versions that were never visible. */
export const LINK_COLUMNS = 'step int4, relation oid, address tid, next_relation oid, next_address tid'

/** The number of equal rows after the last step. `digest` is the result of {@link buildFieldsDigestSql}. */
export const COUNT_COLUMNS = 'digest int8, count int8'

/**
 * Returns an SQL expression for the values of some columns of a table alias, as `text[]`. `concat` calls the output
 * function of a type. Unlike a cast, the owner of a table cannot redefine that.
 */
export const buildFieldsSql = (columns: readonly string[], alias = 't'): string =>
  `(array[${columns.map((name) => `case pg_catalog.num_nulls(${alias}.${name}) when 0 then pg_catalog.concat(${alias}.${name}) collate "C" end`).join(', ')}]::text[])`

/** Returns an SQL expression for a 64-bit hash of an expression of the type `text[]`. */
export const buildFieldsDigestSql = (fields: string): string => `hashtextextended((${fields})::text collate "C", 0)`
