/**
 * What a server refused is tried once more, in the way that it worked at the source: with the search path of the database, as
 * its owner, and without asking rows to keep a constraint that they break. What still fails is named, and the rest is there.
 */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { messageOf } from '../../core/errors.ts'
import type { Command } from '../../process/command.ts'
import { type Client, withClient } from '../postgres-common/connect.ts'
import { NO_EVENT_TRIGGERS, withUsersPath } from '../postgres-common/session.ts'
import { identifier } from '../postgres-common/sql.ts'
import { type Entry, sqlNameOf } from './archive-head.ts'
import { correctArchive } from './correct-archive.ts'
import { type Refused, runRestore } from './refused.ts'

export interface Archive {
  /** The file, or the table of contents of a folder. */
  head: string
  /** Empty where the format is not known. */
  entries: readonly Entry[]
}

interface Place {
  connection: string
  database: string
}

/** Makes definitions as far as the server and the rows allow; gives a warning for each that is not as it was. */
export async function makeAgain(place: Place, archive: Archive, refused: readonly Refused[]): Promise<string[]> {
  const definitions = refused.filter(({ statement }) => statement !== undefined)
  if (definitions.length === 0) return []
  const entries = new Map(archive.entries.map((entry) => [entry.sql.trim(), entry]))
  return withClient(place.connection, { database: place.database }, async (client) => {
    await client.query(`set default_transaction_read_only = off; ${NO_EVENT_TRIGGERS}`)
    const notValid: string[] = []
    // One may need another.
    for (let waiting = definitions; ; ) {
      const left: Refused[] = []
      for (const one of waiting) {
        const { error, warning } = await makeOne(client, one, entries.get(one.statement ?? '')?.owner ?? '')
        if (warning !== undefined) notValid.push(warning)
        if (error !== undefined) left.push({ ...one, error })
      }
      if (left.length === 0 || left.length === waiting.length)
        return [...notValid, ...missing(left.map((one) => ({ ...one, entry: entries.get(one.statement ?? '') })))]
      waiting = left
    }
  })
}

/** Of warnings: nothing is missing. */
export const NOT_VALID = / is NOT VALID, because rows /
export const MISSING = /^(?:also )?missing/
export const MISSING_ROWS = /^(?:also )?missing.*[:,] rows of /
const BROKEN = /violates (?:foreign key|check) constraint|is violated by some row/
/** Trying an index over a large table once more would only take time. */
const FINAL = /could not create unique index/

async function makeOne(client: Client, { statement = '', error }: Refused, owner: string): Promise<{ error?: string; warning?: string }> {
  if (FINAL.test(error)) return { error }
  if (BROKEN.test(error)) {
    const failure = await tried(client, statement.replace(/(?: NOT VALID)?;$/, ' NOT VALID;'))
    const name = /ADD CONSTRAINT ("(?:[^"]|"")+"|\S+)/.exec(statement)?.[1]
    return failure === undefined ? { warning: `${name} is NOT VALID, because rows of the source violate it: ${error}` } : { error: failure }
  }
  const asOwner = owner === '' ? [] : [`set role ${identifier(owner)}; ${withUsersPath(statement)}; set role none`]
  let failure: string | undefined
  for (const way of [statement, ...asOwner, withUsersPath(statement)]) {
    failure = await tried(client, way)
    if (failure === undefined) return {}
  }
  return { error: failure ?? error }
}

/** All statements of one query are one transaction: a role that was taken is given back. */
const tried = (client: Client, sql: string): Promise<string | undefined> => client.query(sql).then(() => undefined, messageOf)

export interface Rows extends Place {
  archive: Archive
  /** The same restore of chosen entries only, without triggers. */
  restore(list: string, role: string): Command
  /** For a file of our own. */
  dir: string
  signal: AbortSignal
}

/** Loads rows with functions that need the search path of the database: those of a generated column, or of a check. */
export async function loadAgain({ archive, restore, dir, signal, ...place }: Rows, refused: readonly Refused[]): Promise<string[]> {
  const tables = refused.filter(({ table }) => table !== undefined)
  if (tables.length === 0) return []
  // In the place of the empty one that pg_dump has every reader set.
  await correctArchive(archive.head, (sql, kind) => kind === 'SEARCHPATH' && sql.fill(' ').write('RESET search_path;'))
  const warnings: string[] = []
  const left: Lacking[] = []
  for (const { table, error } of tables)
    for (const entry of await emptyOnes(place, archive, table)) {
      const list = join(dir, `rows-${entry.id}`)
      await writeFile(list, `${entry.id};\n`)
      const load = async () => (await runRestore(restore(list, entry.owner), signal))[0]?.error
      const outcome = BROKEN.test(error) ? await withoutChecks(place, entry, load) : { error: await load() }
      warnings.push(...(outcome.warnings ?? []))
      if (outcome.error !== undefined) left.push({ entry, error: outcome.error })
    }
  return [...warnings, ...missing(left)]
}

/** pg_restore names a table without its schema: of several, it is one without rows. */
async function emptyOnes({ connection, database }: Place, { entries }: Archive, table: string | undefined): Promise<Entry[]> {
  const called = entries.filter(({ kind, name }) => kind === 'TABLE DATA' && name === table)
  if (called.length < 2) return called
  return withClient(connection, { database }, async (client) => {
    const empty: Entry[] = []
    for (const entry of called) if ((await client.query(`select from only ${sqlNameOf(entry)} limit 1`)).rowCount === 0) empty.push(entry)
    return empty
  })
}

/** A check may have changed its mind since the rows came in: it comes back after them, and is valid where it can be. */
async function withoutChecks(
  { connection, database }: Place,
  entry: Entry,
  load: () => Promise<string | undefined>,
): Promise<{ error?: string | undefined; warnings?: string[] }> {
  const table = sqlNameOf(entry)
  return withClient(connection, { database }, async (client) => {
    await client.query(`set default_transaction_read_only = off; ${NO_EVENT_TRIGGERS}`)
    const { rows: checks } = await client.query<{ name: string; definition: string; comment: string }>(
      `select pg_catalog.quote_ident(conname) as name, pg_catalog.pg_get_constraintdef(oid) as definition,
         pg_catalog.quote_nullable(pg_catalog.obj_description(oid, 'pg_constraint')) as comment
       from pg_catalog.pg_constraint where conrelid = $1::pg_catalog.regclass and contype = 'c' and coninhcount = 0`,
      [table],
    )
    for (const check of checks) await client.query(`alter table ${table} drop constraint ${check.name}`)
    const error = await load()
    const warnings: string[] = []
    for (const check of checks) {
      const valid = /NOT VALID$/.test(check.definition)
      await client.query(`alter table ${table} add constraint ${check.name} ${check.definition}${valid ? '' : ' NOT VALID'}`)
      await client.query(`comment on constraint ${check.name} on ${table} is ${check.comment}`)
      const failure = valid ? undefined : await tried(client, withUsersPath(`alter table ${table} validate constraint ${check.name}`))
      if (failure !== undefined) warnings.push(`${check.name} is NOT VALID, because rows of the source violate it: ${failure}`)
    }
    return { error, warnings }
  })
}

interface Lacking {
  entry?: Entry | undefined
  statement?: string
  error: string
}

/** Most errors say only that something else is missing: those come in one line. */
function missing(lacking: readonly Lacking[]): string[] {
  const follows = ({ error }: Lacking) => / does not exist$/.test(error)
  const [roots, others] = lacking.every(follows) ? [lacking, []] : [lacking.filter((one) => !follows(one)), lacking.filter(follows)]
  const names = [...new Set(others.map(nameOf))]
  const more = names.length > 10 ? ` and ${names.length - 10} more` : ''
  return [
    ...roots.map((one) => `missing: ${nameOf(one)}: ${one.error}${adviceOn(one)}`),
    ...(names.length > 0 ? [`also missing, because it needs something that is: ${names.slice(0, 10).join(', ')}${more}`] : []),
  ]
}

function nameOf({ entry, statement = '' }: Lacking): string {
  if (!entry) return statement.split('\n')[0]?.slice(0, 100) ?? ''
  const { kind, schema, name } = entry
  return `${kind === 'TABLE DATA' ? 'rows of' : kind.toLowerCase()} ${schema === '' ? '' : `${schema}.`}${name}`
}

const adviceOn = ({ statement = '' }: Lacking): string =>
  /^CREATE EXTENSION /.test(statement) ? '; install this extension where the restored server runs, then restore again' : ''
