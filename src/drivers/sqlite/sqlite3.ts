/** Runs the sqlite3 program and translates its errors. */
import { pathToFileURL } from 'node:url'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { parseDurationMs } from '../../core/format.ts'
import { run } from '../../util/process/run.ts'
import { sandboxedReader } from '../../util/process/sandbox.ts'
import type { Job } from '../../driver-kit/job.ts'
import type { SqliteConfig } from './config.ts'

/** The context of a driver call for a SQLite source, including its configuration and cancellation signal. */
export type SqliteJob = Job<SqliteConfig>

/**
 * Returns a URI that makes SQLite open an existing file read-only, without locks or auxiliary files. Use it only for
 * private copies.
 */
export const immutableUri = (path: string): string => `${pathToFileURL(path).href}?mode=ro&immutable=1`

/** Matches the error for a definition that SQLite cannot parse, because it is damaged or uses newer syntax. */
export const SCHEMA_ERROR = /malformed database schema \(/

/**
 * Runs SQL statements and dot-commands on an existing database over one connection, and returns their output.
 *
 * @param options - `isLive` opens a live database read-write with locks, because read-only access would leave -wal and -shm
 *   files behind. Unless `isStrict` is set, schema objects that this version of SQLite cannot parse are skipped.
 * @throws SOURCE_LOCKED after `busyTimeout`, INTEGRITY if the file is corrupt or not a database, or an error of `run`.
 */
export async function runSqlite(
  job: SqliteJob,
  path: string,
  commands: string[],
  options: { isLive?: boolean; isStrict?: boolean; flags?: string[]; timeoutMs?: number } = {},
): Promise<string> {
  const { config, signal } = job
  const { isLive = false, isStrict, flags = [], timeoutMs } = options
  const uri = isLive ? `${pathToFileURL(path).href}?mode=rw` : immutableUri(path)
  const busyTimeout = `.timeout ${parseDurationMs(config.busyTimeout)}`
  // -init skips ~/.sqliterc. Commands are arguments, because sqlite3 converts CRLF on stdin, even inside a quoted name.
  const args = ['-batch', '-bail', '-init', '/dev/null', ...flags, uri, busyTimeout, ...commands]
  try {
    const command = { program: 'sqlite3', args }
    return (
      await run(isLive ? command : await sandboxedReader(command, path), { signal, timeoutMs, needsAllOutput: true })
    ).stdout.trimEnd()
  } catch (cause) {
    if (!hasErrorCode(cause, 'PROCESS_FAILED') || !cause.details['stderr']) throw cause
    const stderr = String(cause.details['stderr'])
    const message = `sqlite3 failed on ${path}: ${stderr}`
    if (!isStrict && SCHEMA_ERROR.test(stderr)) {
      // The setting also hides other damage, so it is only a fallback. Unlike the pragma, it works in defensive mode,
      // and prints one line.
      const output = await runSqlite(job, path, ['.dbconfig writable_schema on', ...commands], {
        ...options,
        isStrict: true,
      })
      return output.replace(/^.*\n?/, '')
    }
    if (/database is (locked|busy)/.test(stderr))
      throw errors.sourceLocked(message, {
        object: path,
        cause,
        next: 'end the transaction that holds the lock, or raise busyTimeout',
      })
    if (/file is not a database|malformed|unsupported file format/.test(stderr))
      throw errors.integrity(message, {
        object: path,
        cause,
        next: 'check that it is an unencrypted SQLite database, or restore it',
      })
    throw errors.processFailed(message, { object: path, cause })
  }
}

/**
 * Returns the error output of sqlite3 that caused an error of `runSqlite`. Returns undefined for other errors, such as
 * a timeout.
 */
export function getSqliteStderr(error: unknown): string | undefined {
  const cause = error instanceof Error ? error.cause : undefined
  return hasErrorCode(cause, 'PROCESS_FAILED') && cause.details['stderr'] ? String(cause.details['stderr']) : undefined
}
