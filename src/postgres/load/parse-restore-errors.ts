/**
 * Parses pg_restore's errors and maps them to the archive entries to retry.
 *
 * Error messages can include row data, and a malicious row could look like an error message with an SQL statement. A
 * statement from a message is therefore only used to look up an archive entry, and is never run.
 */
import { errors } from '../../core/errors.ts'
import type { Client } from '../connection/client.ts'
import { hasInserts, isLoadedDirectly, loadTargetName, qualifiedEntryName, type TocEntry } from '../backup/dump-toc.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import type { Command } from '../../util/process/command.ts'
import { run } from '../../util/process/run.ts'
import { type LoadTarget, withLoadSession } from './load-job.ts'
import { rebuildOwnerStatement } from './restricted-owners.ts'
import { deleteLoadedRows, hasNoLoadedRows, queryByName, type RejectedDefinition } from './retry-failed.ts'
import type { MissingObject } from './load-problems.ts'
import { hideRowValues, isTransientFailure, parseServerError, type ServerError } from './server-errors.ts'
import { sqlPattern, unquoteIdentifier } from '../../core/sql-lexer.ts'

const MESSAGE = /^pg_restore: (?!detail: )/m
const ERROR =
  /^error: (?:(?:could not execute query|COPY failed for table "(?<table>[\s\S]*?)"): [^:\n]+: +)?(?<reason>.*)/
/**
 * Captures the failed statement from an error of pg_restore. Uses the last "Command was" line, because row data earlier
 * in the message could contain the same text.
 */
const COMMAND = /^[\s\S]*\n(?:pg_restore: detail: )?Command was: ([\s\S]*)/
/** Matches a statement that loads rows, and captures the table name. */
const LOAD_STATEMENT = sqlPattern(/^(?:COPY|TRUNCATE ONLY|INSERT INTO) <name>\.(<name>)/)

/** Matches the errors that a retry would repeat: a rejected statement or an unreadable archive. */
const PERMANENT_ERROR =
  /^could not execute query|unsupported version|valid archive|input file is too short|input file: end of file|could not find block|unrecognized data block|unexpected block/

/**
 * Runs pg_restore. Returns `isClean`, which is true if there were no errors, and `refused`, the objects that the server
 * rejected, in archive order. `refused` is unreliable if pg_restore runs parallel jobs.
 *
 * @throws PROCESS_FAILED if pg_restore stops early or hits a transient error.
 */
export async function runPgRestore(
  command: Command,
  signal: AbortSignal,
): Promise<{ isClean: boolean; refused: MissingObject[] }> {
  const { exitCode, stderr, truncated } = await run(command, { signal, accept: [0, 1] })
  if (exitCode === 0) return { isClean: true, refused: [] }
  const refused = stderr.split(MESSAGE).flatMap(parseRejections)
  if (truncated)
    refused.push({ error: { kind: 'other', message: 'the error output of pg_restore was too long and was truncated' } })
  const hasFinished = /pg_restore: warning: errors ignored on restore: \d+\n$/.test(stderr)
  const transient = refused.find(({ error }) => error.kind === 'transient')
  if (hasFinished && !transient) return { isClean: false, refused }
  const reason = (transient?.error.message ?? stderr.replace(/^[\s\S]*?^pg_restore: error: /m, ''))
    .trim()
    .slice(0, 2000)
  throw errors.processFailed(`pg_restore could not restore the whole dump: ${reason}`, {
    object: 'pg_restore',
    retryable: transient !== undefined || !PERMANENT_ERROR.test(reason) || isTransientFailure(reason),
  })
}

function parseRejections(message: string): MissingObject[] {
  const { reason: serverText = 'the server refused it', table } = ERROR.exec(message)?.groups ?? {}
  const error = parseServerError(serverText)
  const statement = COMMAND.exec(message)?.[1]?.trim()
  const rowErrors = table === undefined ? [] : [{ error: hideRowValues(error), table }]
  if (statement === undefined) return table === undefined && ERROR.test(message) ? [{ error }] : rowErrors
  // Ignore a rejected setting from a newer version. The server's default is sufficient.
  if (/^SET \w+ = /.test(statement)) return rowErrors
  // The superuser has created the schemas, and the entries of an archive in an unsupported format cannot be skipped.
  if (/^schema .* already exists$/.test(serverText)) return rowErrors
  const failedTable = LOAD_STATEMENT.exec(statement)?.[1]
  return [
    ...rowErrors,
    failedTable === undefined
      ? { error, statement }
      : { error: hideRowValues(error), table: unquoteIdentifier(failedTable) },
  ]
}

/**
 * Finds the archive entry of each rejected statement. Returns the definitions to retry as `toRetry`, and the errors
 * that match no entry as `unresolved`.
 */
export function matchRejectedDefinitions(
  entries: readonly TocEntry[],
  refused: readonly MissingObject[],
): { toRetry: RejectedDefinition[]; unresolved: MissingObject[] } {
  const bySql = new Map(entries.map((entry) => [entry.sql.trim(), entry]))
  const toRetry = new Map<TocEntry, RejectedDefinition>()
  const owners: RejectedDefinition[] = []
  const unresolved: MissingObject[] = []
  for (const { statement, error } of refused) {
    if (statement === undefined) continue
    const entry = bySql.get(statement)
    if (entry) toRetry.set(entry, { entry, error, statement: statementWithOwner(entry) })
    else if (error.kind === 'owner-denied') {
      const rebuilt = entries.map((candidate) => rebuildOwnerStatement(candidate, statement)).find(Boolean)
      if (rebuilt) owners.push({ statement: rebuilt, error })
      else unresolved.push({ statement, error })
    } else if (!(SETS_OWNER.test(statement) && lacksObject(error))) unresolved.push({ statement, error })
  }
  return { toRetry: [...toRetry.values(), ...owners], unresolved }
}

const SETS_OWNER = /^ALTER .* OWNER TO /s
const lacksObject = ({ kind }: ServerError): boolean =>
  kind === 'undefined-object' || kind === 'undefined-operator' || kind === 'shell-type'
const DROP_OWNED_OBJECT =
  /^DROP ((?:AGGREGATE|COLLATION|CONVERSION|DOMAIN|EVENT TRIGGER|FOREIGN|FUNCTION|MATERIALIZED VIEW|OPERATOR|PROCEDURAL LANGUAGE|PROCEDURE|PUBLICATION|SCHEMA|SEQUENCE|SERVER|STATISTICS|SUBSCRIPTION|TABLE|TEXT SEARCH|TYPE|VIEW) .*?)(?: CASCADE)?;\s*$/s

/**
 * Returns the SQL that creates an archive entry's object, followed by ALTER … OWNER TO if the object has an owner. The
 * archive does not store the second statement; pg_restore generates it.
 */
function statementWithOwner({ sql, drop = '', owner }: TocEntry): string {
  const object = DROP_OWNED_OBJECT.exec(drop)?.[1]
  return object === undefined || owner === ''
    ? sql.trim()
    : `${sql.trim()}\nALTER ${object} OWNER TO ${quoteIdentifier(owner)};`
}

/**
 * Prepares to reload the tables whose rows pg_restore failed to load, by emptying those tables.
 *
 * @returns `toRetry`, the archive entries to load again, and `unresolved`, the errors that a reload cannot fix.
 */
export async function prepareReload(
  target: LoadTarget,
  entries: readonly TocEntry[],
  refused: readonly MissingObject[],
): Promise<{ toRetry: TocEntry[]; unresolved: MissingObject[] }> {
  const { TABLE: tables = [], 'TABLE DATA': data = [] } = Object.groupBy(entries, ({ kind }) => kind)
  // A missing table has already been reported.
  const alreadyReported = new Set(tables.map(({ schema, name }) => `relation "${schema}.${name}" does not exist`))
  const rowErrors = refused.filter(
    ({ statement, error }) => statement === undefined && !alreadyReported.has(error.message),
  )
  const toRetry = new Set<TocEntry>()
  const unresolved: MissingObject[] = []
  for (const [table, failures] of Map.groupBy(rowErrors, (failure) => failure.table)) {
    // Error messages omit the schema and can contain misleading row data, so the database is queried to find the failed
    // tables.
    const named = data.filter(({ name }) => name === table)
    const found = await withLoadSession(target, (client) => resetFailedTables(client, named, data))
    for (const entry of found) toRetry.add(entry)
    const entry = named.length === 1 ? named[0] : undefined
    // Rejected INSERT statements produce one error each, so report at most one error per table.
    const limit = table === undefined ? failures.length : Math.max(named.length, 1)
    unresolved.push(...failures.slice(found.length, limit).map((failure) => ({ ...failure, entry })))
  }
  return { toRetry: data.filter((entry) => toRetry.has(entry)), unresolved }
}

/**
 * Deletes the partly loaded rows of tables that pg_restore failed to load. Returns the archive entries of the tables
 * that are now empty and can be loaded again.
 *
 * @param named - The table data entries that failed.
 * @param data - All table data entries. If a failed partition was loaded through its parent table, the other partitions
 *   are reset too.
 */
async function resetFailedTables(
  client: Client,
  named: readonly TocEntry[],
  data: readonly TocEntry[],
): Promise<TocEntry[]> {
  const parents = new Set(named.filter((entry) => !isLoadedDirectly(entry)).map(loadTargetName))
  const empty: TocEntry[] = []
  for (const entry of new Set([...named, ...data.filter((other) => parents.has(loadTargetName(other)))])) {
    if (
      (await queryByName(client, 'select where to_regclass($1) is not null', [qualifiedEntryName(entry)])).length === 0
    )
      continue
    if (hasInserts(entry) || !isLoadedDirectly(entry)) await deleteLoadedRows(client, entry)
    if (await hasNoLoadedRows(client, entry)) empty.push(entry)
  }
  return empty
}
