/**
 * Names the extensions and data types of a database that are known to lose something in a dump. `EXTENSIONS` lists them
 * as `dumpLoss`.
 */
import { formatShortList } from '../../core/format.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { adviceCheck } from '../../driver-kit/checks.ts'
import type { SourcePreflightCheck } from '../../driver-kit/job.ts'
import { type Client, queryColumn, queryRows, withClient } from '../connection/client.ts'
import { EXTENSIONS } from '../extensions.ts'

const ADVICE = 'add physical backups of this server, with a source of the driver postgres-physical'

const COLUMNS_SQL = `with recursive containing (oid, type, "isBaseType") as (
    select t.oid, t.typname::text, t.typtype = 'b' from pg_type t join pg_depend on (classid, objid, deptype) = (t.tableoid, t.oid, 'e')
      join pg_extension e on e.oid = refobjid where extname = $1 and not exists (select from pg_type element where element.typarray = t.oid)
    union select outer_type.oid, containing.type, containing."isBaseType" from containing, lateral (
      select t.oid from pg_type t where containing.oid in (typelem, typbasetype)
      union all select rngtypid from pg_range where rngsubtype = containing.oid
      union all select reltype from pg_attribute join pg_class c on c.oid = attrelid where atttypid = containing.oid) outer_type
    where outer_type.oid <> 0)
  select c.oid::int8::float8 as table, format('%s.%I', c.oid::regclass, attname) as name, containing.type, containing."isBaseType"
  from containing join pg_attribute on atttypid = containing.oid join pg_class c on c.oid = attrelid where relkind = 'r' order by 2, 3`

/**
 * Lists the table columns that contain a type of an extension, also inside an array, domain, range or composite type.
 * `table` is an OID. `isBaseType` is true if the type has its own output function.
 */
export const listExtensionColumns = (client: Client, extension: string) =>
  queryRows<{ table: number; name: string; type: string; isBaseType: boolean }>(client, COLUMNS_SQL, extension)

/**
 * Returns one sentence for each known loss in the session's database.
 *
 * @param isDumped - Returns true if the rows of the table with this OID are in the dump.
 */
async function describeDumpLosses(
  client: Client,
  isDumped: (table: number) => boolean | Promise<boolean>,
): Promise<string[]> {
  const losses: string[] = []
  const known = Object.keys(EXTENSIONS).filter((name) => EXTENSIONS[name]?.dumpLoss)
  for (const name of await queryColumn(
    client,
    'select extname::text from pg_extension where extname = any($1) order by 1',
    known,
  )) {
    const { types, effect } = EXTENSIONS[name]?.dumpLoss ?? {}
    if (types === undefined) {
      losses.push(`a dump does not preserve the extension ${name}: ${effect}`)
      continue
    }

    const columns = await listExtensionColumns(client, name)
    for (const type of types) {
      const names: string[] = []
      for (const column of columns) if (column.type === type && (await isDumped(column.table))) names.push(column.name)
      if (names.length > 0)
        losses.push(`a dump may change values of the type ${type} of ${name}, in ${formatShortList(names)}: ${effect}`)
    }
  }
  return losses
}

/**
 * Returns a failed advice check if a dump of the session's database has a known loss, and otherwise undefined. Reads
 * only catalogs.
 *
 * @param tables - The OIDs of the tables that the backup contains.
 */
export async function checkDumpLosses(
  client: Client,
  tables: readonly number[],
): Promise<SourcePreflightCheck | undefined> {
  const dumped = new Set(tables)
  const losses = await describeDumpLosses(client, (table) => dumped.has(table))
  return losses.length > 0 ? adviceCheck('lossless dump', false, losses.join('; '), ADVICE) : undefined
}

/**
 * Returns a warning for each known loss in a database that was loaded from a dump. Ignores the tables that got no rows.
 */
export function warnAboutDumpLosses(connection: string, signal: AbortSignal): Promise<Warning[]> {
  return withClient(connection, { signal }, async (client) => {
    const hasRows = async (table: number) =>
      (await queryRows(client, 'select where pg_relation_size($1::oid) > 0', table)).length > 0
    const losses = await describeDumpLosses(client, hasRows)
    return toWarnings('restored-differently', ...losses.map((loss) => `${loss}. To avoid this loss, ${ADVICE}`))
  })
}
