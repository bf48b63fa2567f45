/** Preflight checks shared by the PostgreSQL drivers: collation versions, and extensions that are missing on the worker. */
import type { PreflightResult } from '../driver.ts'
import type { Client } from './connect.ts'

/**
 * Compares the recorded collation versions with the versions installed on the server. After a version change, indexes on text may be in the
 * wrong order: queries then miss rows and unique indexes accept duplicates, without any error.
 *
 * Covers the default collation of every database (recorded since PostgreSQL 15) and the collations that indexes of the current database
 * use.
 */
export async function checkCollations(client: Client): Promise<PreflightResult['findings'][number]> {
  const noted = await client.query(`select from pg_attribute where attrelid = 'pg_database'::regclass and attname = 'datcollversion'`)
  const databases = `select format('database %I', datname), 'collation version', datcollversion, pg_database_collation_actual_version(oid)
    from pg_database where datallowconn union all`
  const { rows } = await client.query<{ what: string; version: string; made: string; here: string }>(
    `select * from (${noted.rowCount ? databases : ''}
       select format('collation %I.%I', nspname, collname), 'version', collversion, pg_collation_actual_version(c.oid)
       from pg_collation c join pg_namespace n on n.oid = collnamespace
       where c.oid in (select attcollation from pg_attribute join pg_class i on i.oid = attrelid where relkind = 'i' and i.oid >= 16384)
     ) as collations (what, version, made, here) where made <> here order by 1`,
  )
  const base = { name: 'collations', required: false, ok: rows.length === 0 }
  if (base.ok) return { ...base, detail: 'indexes on text were made with the collation versions of this machine' }
  const changed = rows.map(({ what, made, here }) => `${what} has ${made}, and the machine ${here}`)
  return {
    ...base,
    detail: `indexes on text may be in the wrong order, so that queries miss rows: the collation version changed (${changed.join('; ')})`,
    next: `in each of these databases run: reindex database; ${rows.map(({ what, version }) => `alter ${what} refresh ${version};`).join(' ')}`,
  }
}

/** Runs `checkCollations` on a restored instance, which may be on a different machine than the source. Returns a failure as a warning. */
export async function listCollationWarnings(client: Client): Promise<string[]> {
  const { ok, detail, next } = await checkCollations(client)
  return ok ? [] : [`${detail}. To mend it, ${next}`]
}
