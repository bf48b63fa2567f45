/** Foreign keys of a table that was created again. Adding one stops the writers of the table it refers to, so each has a short transaction. */
import { messageOf } from '../core/errors.ts'
import { LIVE_LOCK_TIMEOUT, type TableRestoreSessions } from './sessions.ts'
import type { TableInfo } from './tables.ts'

interface ForeignKey {
  table: string
  name: string
  definition: string
  /** An SQL literal. */
  comment: string
  /** Before PostgreSQL 18, a partitioned table does not accept a NOT VALID foreign key. */
  isPartitioned: boolean
}

const FOREIGN_KEYS_SQL = `select k.conrelid::regclass::text as table, quote_ident(k.conname) as name, c.relkind = 'p' as "isPartitioned",
    regexp_replace(pg_get_constraintdef(k.oid), ' NOT VALID$', '') as definition, quote_nullable(obj_description(k.oid, 'pg_constraint')) as comment
  from pg_constraint k join pg_class c on c.oid = k.conrelid
  where k.contype = 'f' and k.conparentid = 0 and k.conrelid = any($1::regclass[]) order by 1, 2`

/**
 * Adds and validates the foreign keys that the live table lacks. Each gets its own short transaction, because adding one blocks writes to
 * the referenced table.
 *
 * @returns A warning for each failure, with the statement to retry.
 */
export async function addForeignKeys({ restored, live }: TableRestoreSessions, { tree }: TableInfo): Promise<string[]> {
  const present = (await live.query<ForeignKey>(FOREIGN_KEYS_SQL, [tree])).rows
  const warnings: string[] = []
  for (const { table, name, definition, comment, isPartitioned } of (await restored.query<ForeignKey>(FOREIGN_KEYS_SQL, [tree])).rows) {
    const add = `alter table ${table} add constraint ${name} ${definition}`
    const validate = `alter table ${table} validate constraint ${name}`
    let isAdded = present.some((key) => key.table === table && key.name === name)
    try {
      if (!isAdded)
        await live.query(`set local statement_timeout = '${LIVE_LOCK_TIMEOUT}'; ${add}${isPartitioned ? '' : ' not valid'};
          comment on constraint ${name} on ${table} is ${comment}`)
      isAdded = true
      if (!definition.endsWith(' NOT ENFORCED')) await live.query(validate)
    } catch (error) {
      const [state, sql] = isAdded ? ['NOT VALID', validate] : ['missing', add]
      warnings.push(`the foreign key ${name} of ${table} is ${state}: ${messageOf(error)}. To try again: ${sql};`)
    }
  }
  return warnings
}
