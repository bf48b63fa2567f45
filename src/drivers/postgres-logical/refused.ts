/**
 * Parses pg_restore's errors and maps them to the archive entries to retry.
 *
 * Error messages quote rows, and a row can imitate a message. Statements from messages are therefore only looked up in the archive, and
 * never run.
 */
import { HoldfastError } from '../../core/errors.ts'
import type { Command } from '../../process/command.ts'
import { run } from '../../process/run.ts'

export interface RestoreRejection {
  error: string
  /** The rejected statement. Undefined if table data was rejected. */
  statement?: string
  /** Unqualified name of the table whose data was rejected. */
  table?: string
}

const MESSAGE = /^pg_restore: (?!detail: )/m
const ERROR = /^error: (?:(?:could not execute query|COPY failed for table "(?<table>[\s\S]*?)"): ERROR: +)?(?<error>.*)/
/** Matches the last "Command was", because the real one follows any quoted rows. */
const COMMAND = /^[\s\S]*\n(?:pg_restore: detail: )?Command was: ([\s\S]*)/
/** Statements that load rows. */
const LOAD_STATEMENT = /^(?:COPY|TRUNCATE ONLY|INSERT INTO) (?:"(?:[^"]|"")+"|[^".]+)\.(?:"(?<quoted>(?:[^"]|"")+)"|(?<plain>[^\s;]+))/
/** Errors of the server or host, which are unrelated to the object and may be gone by the next attempt. */
export const TRANSIENT_ERROR =
  /No space left on device|could not extend file|terminating connection|server closed the connection|no connection to the server|out of (?:shared )?memory|is (?:shutting down|in recovery mode)|canceling statement|too many clients/

/** Errors that a retry would repeat: a rejected statement or an unreadable archive. */
const PERMANENT_ERROR =
  /^could not execute query|unsupported version|valid archive|input file is too short|input file: end of file|could not find block|unrecognized data block|unexpected block/

/**
 * Runs pg_restore and returns the server's rejections in archive order. With parallel jobs, only `isClean` is reliable.
 *
 * @throws PROCESS_FAILED if pg_restore stops early or hits a transient error.
 */
export async function runPgRestore(command: Command, signal: AbortSignal): Promise<{ isClean: boolean; refused: RestoreRejection[] }> {
  const { exitCode, stderr, truncated } = await run(command, { signal, accept: [0, 1] })
  if (exitCode === 0) return { isClean: true, refused: [] }
  const refused = stderr.split(MESSAGE).flatMap(parseRejections)
  if (truncated) refused.push({ error: 'pg_restore reported more errors than can be read' })
  const hasFinished = /pg_restore: warning: errors ignored on restore: \d+\n$/.test(stderr)
  const transient = refused.find(({ error }) => TRANSIENT_ERROR.test(error))
  if (hasFinished && !transient) return { isClean: false, refused }
  const reason = (transient?.error ?? stderr.replace(/^[\s\S]*?^pg_restore: error: /m, '')).trim().slice(0, 2000)
  throw new HoldfastError('PROCESS_FAILED', `pg_restore could not restore the whole dump: ${reason}`, {
    object: command.program,
    retryable: transient !== undefined || !PERMANENT_ERROR.test(reason) || TRANSIENT_ERROR.test(reason),
  })
}

function parseRejections(message: string): RestoreRejection[] {
  const { error = 'the server refused it', table } = ERROR.exec(message)?.groups ?? {}
  const statement = COMMAND.exec(message)?.[1]?.trim()
  const ofRows = table === undefined ? [] : [{ error, table }]
  if (statement === undefined) return table === undefined && ERROR.test(message) ? [{ error }] : ofRows
  // Ignore a rejected setting from a newer version. The server's default is sufficient.
  if (/^SET \w+ = /.test(statement)) return ofRows
  const { quoted, plain } = LOAD_STATEMENT.exec(statement)?.groups ?? {}
  const unfilled = quoted?.replaceAll('""', '"') ?? plain
  return [...ofRows, unfilled === undefined ? { error, statement } : { error, table: unfilled }]
}
