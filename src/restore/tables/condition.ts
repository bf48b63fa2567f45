/** Evaluates a user's SQL condition on restored rows, read-only and without privileges. It never reaches a live server. */
import { rm } from 'node:fs/promises'
import pg from 'pg'
import { errors } from '../../core/errors.ts'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'
import { grantTemporarySchemaAccess, withOwnerSettings } from '../../postgres/privileges/run-as-owner.ts'
import { generateTempName, withoutUserCode } from '../../postgres/restore/restore-sessions.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import { loadRows, saveRows } from './row-files.ts'
import type { TableInfo } from './table-info.ts'

/** A condition, and a folder for temporary files. */
interface RowCondition {
  where?: string
  dir: string
}

/** Returns an SQL condition for the rows of the alias `t` that `marks` lists in its columns `relation` and `address`. */
export const isMarkedSql = (marks: string): string => `(t.tableoid, t.ctid) in (select relation, address from ${marks})`

/** Every viewer can read the error of a run, so of the quoted parts of a condition it keeps only plain names. */
const hideValues = (message: string): string =>
  message.replace(/"[^"]*"/g, (quoted) => (/^"[a-z_]\w*"$/.test(quoted) ? quoted : '"…"'))

/**
 * Finds the rows that match a condition.
 *
 * @param from - The rows to test, as a FROM clause with the alias `t`. They have the columns of `table`.
 * @returns An SQL condition for the matching rows of `t`, which contains none of the user's SQL.
 * @throws INPUT_INVALID if the server rejects the condition. The message never contains the value of a row.
 */
export async function matchCondition(restored: Client, table: TableInfo, { where, dir }: RowCondition, from: string) {
  if (where === undefined) return 'true'
  const role = generateTempName()
  const select = `select holdfast_relation, holdfast_address from pg_temp.${role} ${quoteIdentifier(table.bareName)} where (\n${where}\n)`
  const call = (sql: string) => `select * from pg_temp.${role}_match(${pg.escapeLiteral(sql)})`
  const refuse = (describe: (error: pg.DatabaseError) => string) => (error: unknown) => {
    if (!(error instanceof pg.DatabaseError) || /^(?:08|5)/.test(error.code ?? '')) throw error
    throw errors.inputInvalid(`Cannot select the rows of ${table.name}: ${describe(error)}`, {
      object: table.name,
      next: `write a condition that is valid for every row, with the columns ${table.columns.map(({ name }) => name).join(', ')}`,
    })
  }

  // The rollback at the end removes the role, and any setting that the condition has changed.
  let path = ''
  await withoutUserCode(restored, async () => {
    // Unlike SET ROLE, a SECURITY DEFINER function cannot switch back to the superuser.
    await restored.query(`create role ${role};
      create view pg_temp.${role} as select t.tableoid as holdfast_relation, t.ctid as holdfast_address, t.* from ${from};
      grant select on pg_temp.${role} to ${role};
      create function pg_temp.${role}_match(text) returns table (relation oid, address tid) language plpgsql security definer
        as 'begin return query execute $1; end';
      alter function pg_temp.${role}_match owner to ${role}`)
    // Without this, the operators of a type like citext would silently be replaced by the operators of text.
    const schemas = await queryColumn(restored, 'select extnamespace::regnamespace::text from pg_extension')
    await grantTemporarySchemaAccess(restored, role, schemas, ['usage'])

    await restored.query('set transaction read only')
    await withOwnerSettings(restored, async () => {
      await restored.query(call(`${select} limit 0`)).catch(refuse(({ message }) => hideValues(message)))
      path = await saveRows(restored, `(${call(select)})`, dir).catch(
        refuse(({ code }) => `the condition fails for a row, with SQLSTATE ${code}`),
      )
    })
  })
  return isMarkedSql(await loadRows(restored, path, 'relation oid, address tid').finally(() => rm(path)))
}
