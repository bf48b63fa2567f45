/** Checks of a table that was created again. One that reads other tables is NOT VALID in an instance that has only this table's rows. */
import { messageOf } from '../core/errors.ts'
import type { Client } from '../drivers/postgres-common/connect.ts'
import { runAsOwner } from './as-owner.ts'
import type { Table } from './tables.ts'

const UNVALIDATED = `select conrelid::regclass::text as table, quote_ident(conname) as name, pg_get_userbyid(relowner) as owner
  from pg_constraint k join pg_class c on c.oid = conrelid
  where contype = 'c' and not convalidated and coninhcount = 0 and to_jsonb(k) ->> 'conenforced' is distinct from 'false'
    and conrelid = any($1::regclass[]) order by 1, 2`

/** Validates them, which holds up no reader or writer; gives a warning, with the statement to run, for each that fails. */
export async function validateChecks(live: Client, { tree }: Table): Promise<string[]> {
  const warnings: string[] = []
  for (const { table, name, owner } of (await live.query<{ table: string; name: string; owner: string }>(UNVALIDATED, [tree])).rows) {
    const validate = `alter table ${table} validate constraint ${name}`
    try {
      await live.query('begin')
      await runAsOwner(live, owner, [validate])
      await live.query('commit')
    } catch (error) {
      await live.query('rollback')
      warnings.push(`the check ${name} of ${table} is NOT VALID: ${messageOf(error)}. To try again: ${validate};`)
    }
  }
  return warnings
}
