/**
 * Changes rows in a restored instance without giving a superuser's rights to the code of their table: its checks,
 * domains, generated columns and indexes. All functions need a session of `withRestoredSession`, in an open transaction.
 *
 * The statements reach the tables through temporary views of the superuser. So their role needs no privileges on the
 * tables, and row security does not apply.
 */
import { pipeline } from 'node:stream/promises'
import { from as copyFrom } from 'pg-copy-streams'
import { fireDeferredTriggers, runAsOwner } from '../privileges/run-as-owner.ts'
import { isSafeToWriteSql, SUPERUSERS_SQL } from '../privileges/user-code.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import { generateTempName } from './restore-sessions.ts'
import { type Client, queryColumn, queryValue } from './session-queries.ts'

/** A statement, and the views that it uses. */
interface UnprivilegedStatement {
  /** The SQL name of the table whose owner runs the statement. A role without privileges replaces a superuser. */
  ownerOf: string
  /** The query of each view. */
  views: readonly string[]
  /** Receives the names of the views. */
  build(views: string[]): string
}

const OWNER_SQL = `select pg_get_userbyid(relowner) from pg_class where oid = $1::regclass and relowner not in ${SUPERUSERS_SQL}`

/** Runs a statement without a superuser's rights, and returns its row count. Throws the server's error. */
export async function runUnprivileged(restored: Client, { ownerOf, views, build }: UnprivilegedStatement) {
  const owner = await queryValue<string | undefined>(restored, OWNER_SQL, ownerOf)
  const role = owner ?? generateTempName()
  if (owner === undefined) await restored.query(`create role ${role}`)

  const names = views.map(() => `pg_temp.${generateTempName()}`)
  for (const [index, name] of names.entries())
    await restored.query(
      `create view ${name} as ${views[index]}; grant select, insert, delete on ${name} to ${quoteIdentifier(role)}`,
    )

  const count = await runAsOwner(restored, role, [build(names)])
  await fireDeferredTriggers(restored, role, {})

  // The statement ran with the settings of an application.
  await restored.query(`set timezone = 'UTC'; set row_security = off; drop view ${names.join(', ')} cascade`)
  if (owner === undefined) await restored.query(`drop owned by ${role}; drop role ${role}`)
  return count
}

/** Rows in the text format of COPY, and their destination. All names are SQL. */
interface CopiedRows {
  table: string
  /** The table whose owner runs the code of `table`. Differs from `table` if that is a temporary copy. */
  ownerOf: string
  /** The columns of the text. Those that the table lacks, or generates, are skipped. */
  columns: readonly string[]
  /** The options of COPY, in parentheses. */
  format?: string
  text: AsyncIterable<Buffer>
}

const WRITABLE_COLUMNS_SQL = `select name from unnest($2::text[]) name where exists (select from pg_attribute
  where attrelid = $1::regclass and attname = (parse_ident(name))[1] and attnum > 0 and attgenerated = '')`

/** Returns true if the table can be written and analyzed as a superuser. Its triggers must be disabled. */
export const isSafeToWrite = (restored: Client, table: string): Promise<boolean> =>
  queryValue<boolean>(restored, `select ${isSafeToWriteSql('array[$1::regclass]')}`, table)

const formatColumnList = (columns: readonly string[]): string => (columns.length > 0 ? `(${columns.join(', ')})` : '')

/**
 * Loads rows into a table that has no active triggers or rules. Throws the server's error, after which the session is
 * unusable.
 */
export async function copyIntoRestored(restored: Client, { table, ownerOf, columns, format = '', text }: CopiedRows) {
  const copyInto = (target: string) =>
    pipeline(text, restored.query(copyFrom(`copy ${target} ${formatColumnList(columns)} from stdin ${format}`)))
  const writable = await queryColumn(restored, WRITABLE_COLUMNS_SQL, table, columns)
  const isSafe = await isSafeToWrite(restored, table)
  if (isSafe && writable.length === columns.length) return copyInto(table)

  // COPY cannot run inside the function that drops the privileges, so the rows first go into a table of text.
  const staged = `pg_temp.${generateTempName()}`
  await restored.query(`create table ${staged} (${columns.map((name) => `${name} text`).join(', ')})`)
  await copyInto(staged)

  // The text of a row is converted as a whole, because that applies each type's input function, as COPY does.
  const list = writable.join(', ')
  await runUnprivileged(restored, {
    ownerOf,
    views: [`select ${list} from only ${table}`, `select textin(record_out(row(${list}))) as line from ${staged}`],
    build: ([target, lines]) => `insert into ${target} ${formatColumnList(writable)} overriding system value
      select (r).* from (select line::${target} as r from ${lines} offset 0) parsed`,
  })
  await restored.query(`drop table ${staged}`)
}
