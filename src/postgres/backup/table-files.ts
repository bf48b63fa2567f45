/** Reads which file holds the rows of each table. The WAL names only files, and each rewrite of a table changes its file. */
import type { TableFiles } from '../../core/records/table-activity.ts'
import { type Client, queryValue } from '../connection/client.ts'
import { FIRST_USER_OID } from '../restore/dependencies.ts'

const TABLE_FILES_SQL = `select coalesce(json_object_agg(format('%I.%I', n.nspname, c.relname),
    array[c.oid, c.relfilenode, coalesce(h.inhparent, 0)]::int8[]), '{}')
  from pg_class c join pg_namespace n on n.oid = c.relnamespace left join pg_inherits h on h.inhrelid = c.oid and h.inhseqno = 1
  where c.relkind in ('r', 'p') and c.relpersistence = 'p' and c.oid >= ${FIRST_USER_OID}`

/** Lists the tables whose changes are in the WAL. Locks no table. */
export const readTableFiles = (on: Client | string): Promise<TableFiles> => queryValue(on, TABLE_FILES_SQL)
