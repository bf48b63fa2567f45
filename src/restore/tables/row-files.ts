/** Keeps rows in files next to a restored instance, because a session on the instance must never commit. */
import { createReadStream, createWriteStream } from 'node:fs'
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { pipeline } from 'node:stream/promises'
import { to as copyTo } from 'pg-copy-streams'
import { type Client, queryColumn } from '../../postgres/restore/session-queries.ts'
import { generateTempName } from '../../postgres/restore/restore-sessions.ts'
import { copyIntoRestored, isSafeToWrite } from '../../postgres/restore/write-restored.ts'

/**
 * Creates a temporary table in the restored instance, and returns its name. The transaction stays open, because an
 * instance with a committed change does not expire.
 *
 * @param definition - The part of CREATE TABLE after the name.
 */
export async function createTempTable(restored: Client, definition: string): Promise<string> {
  const name = `pg_temp.${generateTempName()}`
  await restored.query(`begin; create table ${name} ${definition}`)
  return name
}

/**
 * Writes rows as COPY text to a new file in `dir`, and returns its path.
 *
 * @param source - A query in parentheses, or a table with a column list.
 * @param format - The options of COPY.
 */
export async function saveRows(client: Client, source: string, dir: string, format = ''): Promise<string> {
  await mkdir(dir, { recursive: true, mode: 0o700 })
  const path = join(dir, generateTempName())
  const file = createWriteStream(path, { flags: 'wx', mode: 0o600 })
  await pipeline(client.query(copyTo(`copy ${source} to stdout ${format}`)), file)
  return path
}

/**
 * Loads a file of {@link saveRows} into a new temporary table with these column definitions, and returns its name.
 *
 * @param ownerOf - The table from which the types of the columns come. Its owner runs the checks of their domains.
 */
export async function loadRows(restored: Client, path: string, definitions: string, ownerOf?: string): Promise<string> {
  const table = await createTempTable(restored, `(${definitions})`)
  const columnsSql =
    'select quote_ident(attname) from pg_attribute where attrelid = $1::regclass and attnum > 0 order by attnum'
  const columns = await queryColumn(restored, columnsSql, table)
  await copyIntoRestored(restored, { table, ownerOf: ownerOf ?? table, columns, text: createReadStream(path) })
  await analyzeTempTable(restored, table)
  return table
}

/** Analyzes a temporary table, unless that could run code as its owner, the superuser: a range type has such a function. */
export async function analyzeTempTable(restored: Client, table: string): Promise<void> {
  if (await isSafeToWrite(restored, table)) await restored.query(`analyze ${table}`)
}
