/** Recognizes the failures of pg_dump that a retry would repeat, and names their cause. */
import { errors, hasErrorCode, type HoldfastError, messageOf } from '../../../core/errors.ts'
import { describeConnection, parseConnection } from '../../../postgres/connection/conninfo.ts'
import { quoteIdentifier } from '../../../postgres/sql/quote.ts'
import { sqlPattern } from '../../../core/sql-lexer.ts'

/** The permanent causes, each with a pattern for the message of the server or of pg_dump. */
const PERMANENT_CAUSES: readonly { pattern: RegExp; cause: string; next: string }[] = [
  {
    pattern:
      /invalid memory alloc request size (?:1\d|2[01])\d{8}\b|Cannot enlarge string buffer|string buffer exceeds maximum allowed length/,
    cause: 'pg_dump cannot read a row whose text exceeds 1 GB, such as a bytea above 512 MB',
    next: 'add the table to excludeTables and take physical backups, or split the value, or store it as a large object',
  },
  {
    pattern: /permission denied for large object/,
    cause: 'the backup role may not read a large object',
    next: 'run as a superuser: alter role ROLE set lo_compat_privileges = on',
  },
  {
    pattern: /permission denied for (?:table|sequence|schema|view|materialized view|foreign table)/,
    cause: 'the backup role lacks a privilege',
    next: 'run as a superuser: grant pg_read_all_data to ROLE',
  },
  {
    pattern: /query would be affected by row-level security policy/,
    cause: 'row-level security hides rows from the backup role',
    next: 'run as a superuser: alter role ROLE bypassrls',
  },
  {
    pattern:
      /invalid page in block|(?:missing|unexpected) chunk (?:number|size)|compressed \w* ?data is corrupt|could not access status of transaction|invalid memory alloc request size|invalid byte sequence for encoding/,
    cause: 'the stored data is damaged',
    next: 'find the damage with pg_amcheck, and keep the older recovery points. To back up the rest, add the table to excludeTables',
  },
  {
    pattern: /could not (?:access file|load library) "/,
    cause: 'the server cannot load a library',
    next: 'install the library on the server',
  },
  {
    pattern: /no matching (?:tables|schemas|extensions) were found/,
    cause: 'a configured name matches nothing',
    next: 'correct the name in the source',
  },
  {
    pattern: /server version mismatch/,
    cause: 'pg_dump is older than the server',
    next: 'install the client programs of the same version as the server, or newer',
  },
]

/** Matches the errors of a server that does not know an exported snapshot, before and since PostgreSQL 17. */
const UNKNOWN_SNAPSHOT = /invalid snapshot identifier|snapshot "[\dA-F-]+" does not exist/

/**
 * Returns the error for a backup whose sessions have reached different servers. It is retried, because a failover has
 * the same effect.
 */
export function severalServersError(connection: string, cause?: unknown): HoldfastError {
  const server = describeConnection(connection)
  const message = `Cannot back up ${server}: this address has led to different servers, or the server has ended a session, so the sessions cannot share a snapshot`
  const next =
    "put the address of one server into the source's connection, or make the load balancer keep each client on one server"
  return errors.sourceUnfit(message, { object: server, next, cause, retryable: true })
}

/**
 * Converts a permanent failure of pg_dump to SOURCE_UNFIT, which is not retried, and an unknown snapshot to
 * `severalServersError`. Returns any other error unchanged.
 */
export function translateDumpError(error: unknown, connection: string): unknown {
  if (UNKNOWN_SNAPSHOT.test(messageOf(error))) return severalServersError(connection, error)
  if (!hasErrorCode(error, 'PROCESS_FAILED') || !/pg_dump(?:all)?$/.test(error.object ?? '')) return error
  const stderr = String(error.details?.['stderr'] ?? '')
  const table = sqlPattern(/ommand was: COPY (<qualified>) /).exec(stderr)?.[1]
  // The failed statement is left out, because it may list every table.
  const quoted = stderr
    .replace(/\s*pg_dump\w*: (?:detail|error): (?:The command|Command|Query|query) was: .*/s, '')
    .replace(/\s+/g, ' ')
  return explainPermanentCause(error, { text: stderr, quoted, table, connection }) ?? error
}

/** Converts an error of a session that reads a table, with the same error codes as for a failure of pg_dump. */
export function translateReadError(error: Error & { code?: string }, table: string, connection: string): Error {
  // A lock timeout and a recovery conflict are translated for the whole backup, by these codes.
  if (error.code === '55P03' || error.code === '40001') return error
  const { message } = error
  return (
    explainPermanentCause(error, { text: message, quoted: message, table, connection }) ??
    errors.processFailed(`Cannot read ${table} of ${describeConnection(connection)}: ${message}`, {
      object: table,
      next: "check the server's log and the network, then start the run again",
      cause: error,
    })
  )
}

/** Returns SOURCE_UNFIT if `text` names a permanent cause. Its message has `quoted`. */
function explainPermanentCause(
  cause: unknown,
  { text, quoted, table, connection }: { text: string; quoted: string; table: string | undefined; connection: string },
): HoldfastError | undefined {
  const known = PERMANENT_CAUSES.find(({ pattern }) => pattern.test(text))
  if (!known) return undefined
  const server = describeConnection(connection)
  const role = quoteIdentifier(parseConnection(connection)['user'] ?? 'ROLE')
  return errors.sourceUnfit(`Cannot back up ${table ? `${table} of ` : ''}${server}: ${known.cause}: ${quoted}`, {
    object: table ?? server,
    next: known.next.replace('ROLE', () => role),
    cause,
  })
}
