/**
 * Retries definitions and rows that the server rejected during a load.
 *
 * A retry reproduces the conditions at the source: the database's search path and the object's owner. Constraints that existing rows
 * violate are added as NOT VALID. Objects that still fail become warnings.
 */
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Client } from '../postgres-common/connect.ts'
import { withUserSearchPath } from '../postgres-common/session.ts'
import { quoteIdentifier } from '../postgres-common/sql.ts'
import type { TocEntry } from './archive-head.ts'
import { type LoadTarget, withLoadSession } from './load-session.ts'

export interface ArchiveToc {
  /** Path of the archive file, or of `toc.dat` for the directory format. */
  head: string
  /** Empty if the archive format is unsupported. */
  entries: readonly TocEntry[]
}

export interface RejectedDefinition extends MissingObject {
  /** Always taken from the dump, never from an error message. */
  statement: string
}

/** Retries rejected definitions. Returns a warning for each that is still missing or was added as NOT VALID. */
export async function retryDefinitions(target: LoadTarget, definitions: readonly RejectedDefinition[]): Promise<string[]> {
  if (definitions.length === 0) return []
  return withLoadSession(target, async (client) => {
    const notValid: string[] = []
    // Definitions may depend on each other, so repeat until a round makes no progress.
    for (let waiting = definitions; ; ) {
      const left: RejectedDefinition[] = []
      for (const one of waiting) {
        const { error, warning } = await retryDefinition(client, one)
        if (warning !== undefined) notValid.push(warning)
        if (error !== undefined) left.push({ ...one, error })
      }
      if (left.length === 0 || left.length === waiting.length) return [...notValid, ...formatMissingWarnings(left)]
      waiting = left
    }
  })
}

export const notValidWarning = (name: string, error: string): string =>
  `${name} is NOT VALID, because rows of the source violate it: ${error}; correct them, then validate the constraint`

/** Patterns that classify load warnings. A NOT VALID warning does not mean that an object is missing. */
export const NOT_VALID_WARNING = / is NOT VALID, because rows /
export const MISSING_WARNING = /^(?:also )?missing/
export const MISSING_ROWS_WARNING = /^(?:also )?missing.*[:,] rows of /
const CONSTRAINT_VIOLATION = /violates (?:foreign key|check) constraint|is violated by some row/
/** Not retried, because the duplicates remain and building an index can be slow. */
const UNIQUE_INDEX_FAILURE = /could not create unique index/

async function retryDefinition(
  client: Client,
  { statement, error: first, entry }: RejectedDefinition,
): Promise<{ error?: string; warning?: string }> {
  // U+FFFD means that the statement was not UTF-8 and lost characters in decoding, so it must not run.
  if (statement.includes('\uFFFD')) return { error: first }
  const asOwner = entry?.owner ? [`set role ${quoteIdentifier(entry.owner)}; ${withUserSearchPath(statement)}; set role none`] : []
  let error = first
  for (const variant of [statement, ...asOwner, withUserSearchPath(statement)]) {
    if (UNIQUE_INDEX_FAILURE.test(error) || CONSTRAINT_VIOLATION.test(error)) break
    const failure = await trySql(client, variant)
    if (failure === undefined) return {}
    error = failure
  }
  if (!CONSTRAINT_VIOLATION.test(error)) return { error }
  const failure = await addNotValid(client, statement)
  const name = /ADD CONSTRAINT ("(?:[^"]|"")+"|\S+)/.exec(statement)?.[1] ?? 'a constraint'
  return failure === undefined ? { warning: notValidWarning(name, error) } : { error: failure }
}

/**
 * Adds the constraint as NOT VALID. Before PostgreSQL 18 a partitioned table cannot have a NOT VALID foreign key, so it is added to each
 * partition instead.
 */
async function addNotValid(client: Client, statement: string): Promise<string | undefined> {
  const notValid = statement.replace(/(?: NOT VALID)?;$/, ' NOT VALID;')
  const failure = await trySql(client, notValid)
  const [, table, addition] = /^ALTER TABLE (.+)(\n +ADD CONSTRAINT [\s\S]*)$/.exec(notValid) ?? []
  if (table === undefined || !failure?.includes('NOT VALID foreign key on partitioned table')) return failure
  const { rows } = await client.query<{ name: string }>('select relid::text as name from pg_partition_tree($1) where isleaf', [table])
  return trySql(client, rows.map(({ name }) => `ALTER TABLE ${name}${addition}`).join('\n'))
}

/** SQLSTATEs that are unrelated to the object: disk full, out of memory, lock timeout, statement cancelled. */
const TRANSIENT_SQLSTATES = new Set(['53100', '53200', '55P03', '57014'])

/**
 * Runs `sql` and returns the server's error message, or undefined on success. All statements run in one transaction, so a failure also
 * undoes `set role`.
 *
 * @throws PROCESS_FAILED if the error is transient.
 */
export async function trySql(client: Client, sql: string): Promise<string | undefined> {
  try {
    await client.query(sql)
    return undefined
  } catch (cause) {
    if (!TRANSIENT_SQLSTATES.has((cause as { code?: string }).code ?? '')) return messageOf(cause)
    throw new HoldfastError('PROCESS_FAILED', `Cannot finish the restore of database ${client.database}: ${messageOf(cause)}`, {
      cause,
      next: 'correct what the message names, then restore again',
    })
  }
}

export interface MissingObject {
  entry?: TocEntry | undefined
  statement?: string
  /** Table name, for rejected rows that match no entry. */
  table?: string
  error: string
}

/** Formats warnings for missing objects. Errors that only result from another missing object are combined into one line. */
export function formatMissingWarnings(objects: readonly MissingObject[]): string[] {
  const isFollowOnError = ({ error }: MissingObject) => / does not exist$/.test(error)
  const [roots, others] = objects.every(isFollowOnError)
    ? [objects, []]
    : [objects.filter((one) => !isFollowOnError(one)), objects.filter(isFollowOnError)]
  const names = [...new Set(others.map(describeObject))]
  const more = names.length > 10 ? ` and ${names.length - 10} more` : ''
  return [
    ...roots.map((one) => `missing: ${describeObject(one)}: ${one.error}; ${suggestFix(one)}`),
    ...(names.length > 0 ? [`also missing, because it needs something that is: ${names.slice(0, 10).join(', ')}${more}`] : []),
  ]
}

function describeObject({ entry, statement, table }: MissingObject): string {
  if (!entry) return statement?.split('\n')[0]?.slice(0, 100) ?? (table === undefined ? 'a part of the dump' : `rows of ${table}`)
  const { kind, schema, name } = entry
  return `${kind === 'TABLE DATA' ? 'rows of' : kind.toLowerCase()} ${schema === '' ? '' : `${schema}.`}${name}`
}

function suggestFix({ statement = '', error }: MissingObject): string {
  if (/^CREATE EXTENSION /.test(statement)) return 'install this extension where the restored server runs, then restore again'
  if (/^could not (?:access file|load library)/.test(error))
    return 'install this library where the restored server runs, then restore again'
  if (UNIQUE_INDEX_FAILURE.test(error)) return 'remove the duplicate rows, then create it again'
  return 'to add it by hand, get the dump as a file: holdfast restore --offline'
}
