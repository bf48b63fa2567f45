/**
 * Reports databases that an unfinished DROP DATABASE has made invalid (`datconnlimit = -2`). They accept no
 * connections.
 */
import type { VerificationCheck } from '../../core/records/schemas.ts'
import type { Warning } from '../../core/warnings.ts'
import { type Client, queryRows } from '../../postgres/connection/client.ts'

/** `isBeingDropped` is true if replay has stopped while the transaction that deletes the row was running. */
const INVALID_DATABASES_SQL = `select quote_ident(datname) as name,
    xmax::text <> '0' and age(xmax) <= age(pg_snapshot_xmin(pg_current_snapshot())::xid) as "isBeingDropped"
  from pg_database where datconnlimit = -2 order by 1`

/**
 * Returns one check per invalid database. It fails only if the recovery target is in the middle of the DROP DATABASE. A
 * database that the source has left invalid must not block every restore in place.
 *
 * @param hasTarget - True if WAL was replayed to a target that the operator chose.
 */
export async function checkInvalidDatabases(target: Client | string, hasTarget: boolean): Promise<VerificationCheck[]> {
  const databases = await queryRows<{ name: string; isBeingDropped: boolean }>(target, INVALID_DATABASES_SQL)
  return databases.map(({ name, isBeingDropped }) => {
    const ok = !(hasTarget && isBeingDropped)
    const actual = `the database ${name} is invalid, because DROP DATABASE had begun: recover to an earlier time to get it back, or run: drop database ${name}`
    return {
      id: 'invalid-database',
      object: name,
      name: `database ${name}${ok ? ' (informational)' : ''}`,
      ok,
      expected: 'a valid database',
      actual,
    }
  })
}

/** Returns one warning per invalid database of a restored cluster. */
export const listInvalidDatabaseWarnings = async (target: Client | string): Promise<Warning[]> =>
  (await checkInvalidDatabases(target, false)).map(({ actual }) => ({ id: 'source-damaged', message: actual }))

/** Lists the databases of a cluster, without the invalid ones. */
export const listValidDatabases = (connection: string): Promise<{ name: string; oid: number }[]> =>
  queryRows(
    connection,
    'select d.datname::text as name, d.oid from pg_database d where d.datconnlimit <> -2 order by 1',
  )
