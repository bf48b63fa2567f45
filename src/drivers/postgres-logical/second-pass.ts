/**
 * What a server refused is tried once more, in the way that it worked at the source: with the search path of the database, as
 * its owner, and without asking rows to keep a constraint that they break. What still fails is named, and the rest is there.
 */
import { messageOf } from '../../core/errors.ts'
import { type Client, withClient } from '../postgres-common/connect.ts'
import { NO_EVENT_TRIGGERS, withUsersPath } from '../postgres-common/session.ts'
import { identifier } from '../postgres-common/sql.ts'
import type { Entry } from './archive-head.ts'
import type { Refused } from './refused.ts'

export interface Archive {
  /** The file, or the table of contents of a folder. */
  head: string
  /** Empty where the format is not known. */
  entries: readonly Entry[]
}

export interface Place {
  connection: string
  database: string
}

/** Makes definitions as far as the server and the rows allow; gives a warning for each that is not as it was. */
export async function makeAgain(place: Place, archive: Pick<Archive, 'entries'>, refused: readonly Refused[]): Promise<string[]> {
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

export const notValidWarning = (name: string, error: string): string =>
  `${name} is NOT VALID, because rows of the source violate it: ${error}; correct them, then validate the constraint`

/** Of warnings: nothing is missing. */
export const NOT_VALID = / is NOT VALID, because rows /
export const MISSING = /^(?:also )?missing/
export const MISSING_ROWS = /^(?:also )?missing.*[:,] rows of /
const BROKEN = /violates (?:foreign key|check) constraint|is violated by some row/
/** Trying an index over a large table once more would only take time. */
const FINAL = /could not create unique index/

async function makeOne(client: Client, { statement = '', error }: Refused, owner: string): Promise<{ error?: string; warning?: string }> {
  // A statement in another encoding has lost letters on its way here.
  if (FINAL.test(error) || statement.includes('\uFFFD')) return { error }
  if (BROKEN.test(error)) {
    const failure = await addNotValid(client, statement)
    const name = /ADD CONSTRAINT ("(?:[^"]|"")+"|\S+)/.exec(statement)?.[1] ?? 'a constraint'
    return failure === undefined ? { warning: notValidWarning(name, error) } : { error: failure }
  }
  const asOwner = owner === '' ? [] : [`set role ${identifier(owner)}; ${withUsersPath(statement)}; set role none`]
  let failure: string | undefined
  for (const way of [statement, ...asOwner, withUsersPath(statement)]) {
    failure = await tried(client, way)
    if (failure === undefined) return {}
  }
  return { error: failure ?? error }
}

/** Before PostgreSQL 18 a partitioned table takes no foreign key that is NOT VALID: each of its partitions gets it then. */
async function addNotValid(client: Client, statement: string): Promise<string | undefined> {
  const notValid = statement.replace(/(?: NOT VALID)?;$/, ' NOT VALID;')
  const failure = await tried(client, notValid)
  const [, table, addition] = /^ALTER TABLE (.+)(\n +ADD CONSTRAINT [\s\S]*)$/.exec(notValid) ?? []
  if (table === undefined || !failure?.includes('NOT VALID foreign key on partitioned table')) return failure
  const { rows } = await client.query<{ name: string }>('select relid::text as name from pg_partition_tree($1) where isleaf', [table])
  return tried(client, rows.map(({ name }) => `ALTER TABLE ${name}${addition}`).join('\n'))
}

/** All statements of one query are one transaction: a role that was taken is given back. */
export const tried = (client: Client, sql: string): Promise<string | undefined> => client.query(sql).then(() => undefined, messageOf)

export interface Lacking {
  entry?: Entry | undefined
  statement?: string
  error: string
}

/** Most errors say only that something else is missing: those come in one line. */
export function missing(lacking: readonly Lacking[]): string[] {
  const follows = ({ error }: Lacking) => / does not exist$/.test(error)
  const [roots, others] = lacking.every(follows) ? [lacking, []] : [lacking.filter((one) => !follows(one)), lacking.filter(follows)]
  const names = [...new Set(others.map(nameOf))]
  const more = names.length > 10 ? ` and ${names.length - 10} more` : ''
  return [
    ...roots.map((one) => `missing: ${nameOf(one)}: ${one.error}; ${adviceOn(one)}`),
    ...(names.length > 0 ? [`also missing, because it needs something that is: ${names.slice(0, 10).join(', ')}${more}`] : []),
  ]
}

function nameOf({ entry, statement = '' }: Lacking): string {
  if (!entry) return statement.split('\n')[0]?.slice(0, 100) ?? ''
  const { kind, schema, name } = entry
  return `${kind === 'TABLE DATA' ? 'rows of' : kind.toLowerCase()} ${schema === '' ? '' : `${schema}.`}${name}`
}

function adviceOn({ statement = '', error }: Lacking): string {
  if (/^CREATE EXTENSION /.test(statement)) return 'install this extension where the restored server runs, then restore again'
  if (/^could not (?:access file|load library)/.test(error))
    return 'install this library where the restored server runs, then restore again'
  if (FINAL.test(error)) return 'remove the duplicate rows, then create it again'
  return 'to add it by hand, get the dump as a file: holdfast restore --offline'
}
