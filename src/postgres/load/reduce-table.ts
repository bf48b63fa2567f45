/**
 * Creates a table that the server has rejected in a reduced form, so that its rows can be loaded. A column whose type
 * is missing becomes text. A default, collation, generated column or CHECK constraint that the server rejects is left
 * out.
 */
import { type Client, queryValue } from '../connection/client.ts'
import type { TocEntry } from '../backup/dump-toc.ts'
import { joinTableDefinition, splitTableDefinition } from '../sql/sql-text.ts'
import { type LoadJob, withLoadSession } from './load-job.ts'
import { trySql } from './retry-failed.ts'
import type { Loss } from './load-problems.ts'
import { sqlPattern } from '../../core/sql-lexer.ts'

/** Captures the name and type of a column. pg_dump prints both in lower case or in quotes. */
const COLUMN = sqlPattern(
  /^(?![A-Z])(<name>) ((?:<quoted>|[^"])+?)(?: (?:COLLATE|CONSTRAINT|DEFAULT|GENERATED|NOT NULL)\b|$)/,
)

/**
 * Returns a column with only a type that exists, or an empty string for a constraint or a generated column, which the
 * rows do not need.
 */
async function reduceElement(client: Client, element: string): Promise<string> {
  const [, name, type] = COLUMN.exec(element) ?? []
  if (name === undefined || element.includes(' GENERATED ALWAYS AS (')) return ''
  const hasType = await queryValue<boolean>(client, 'select to_regtype($1) is not null', type).catch(() => false)
  return `${name} ${hasType ? type : 'text'}${element.endsWith(' NOT NULL') ? ' NOT NULL' : ''}`
}

/**
 * Returns a problem for each part of the table that was left out, or undefined if the server also rejects the reduced
 * table.
 */
async function reduceTable(client: Client, entry: TocEntry): Promise<Loss[] | undefined> {
  const table = splitTableDefinition(entry.sql)
  if (!table) return undefined
  const formatSql = (elements: string[]) => joinTableDefinition({ ...table, elements: elements.filter(Boolean) })
  const tryElements = async (elements: string[]) => {
    await client.query('begin')
    return trySql(client, formatSql(elements)).finally(() => client.query('rollback'))
  }

  let accepted: string[] = []
  for (const element of table.elements) accepted.push(await reduceElement(client, element))
  if ((await tryElements(accepted)) !== undefined) return undefined

  // Put back each element that the server accepts.
  const problems: Loss[] = []
  for (const [index, element] of table.elements.entries()) {
    const error = element === accepted[index] ? undefined : await tryElements(accepted.with(index, element))
    const [, part = ''] = sqlPattern(/^(?:CONSTRAINT )?(<name>)/).exec(element) ?? []
    if (error === undefined) accepted = accepted.with(index, element)
    else problems.push({ kind: 'missing-table-part', entry, part, replacement: accepted[index] ?? '', error })
  }
  return (await trySql(client, formatSql(accepted))) === undefined ? problems : undefined
}

/**
 * Creates the rejected tables in a reduced form. Returns the entries of the tables that now exist, and a problem for
 * each part that they lack.
 */
export function reduceTables(load: LoadJob, rejected: readonly TocEntry[]) {
  return withLoadSession(load, async (client) => {
    const created = new Set<TocEntry>()
    const problems: Loss[] = []
    for (const entry of rejected.filter(({ kind }) => kind === 'TABLE')) {
      const lacking = await reduceTable(client, entry)
      if (lacking) created.add(entry)
      problems.push(...(lacking ?? []))
    }
    return { created, problems }
  })
}
