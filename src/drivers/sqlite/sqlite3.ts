/** Runs the sqlite3 program and translates its errors. */
import { pathToFileURL } from 'node:url'
import { errors, hasErrorCode } from '../../core/errors.ts'
import { parseDurationSeconds } from '../../core/format.ts'
import { run } from '../../process/run.ts'
import { sandboxedReader } from '../../process/sandbox.ts'
import type { Job } from '../job.ts'
import type { SqliteConfig } from './config.ts'

/** The context of a driver call for a SQLite source, including its configuration and cancellation signal. */
export type SqliteJob = Job<SqliteConfig>

/** Returns a URI that makes SQLite open an existing file read-only, without locks or auxiliary files. Use it only for private copies. */
export const immutableUri = (path: string): string => `${pathToFileURL(path).href}?mode=ro&immutable=1`

/**
 * Runs SQL statements and dot-commands on an existing database over one connection, and returns their output.
 *
 * @param options - `isLive` opens a live database read-write with locks, because read-only access would leave -wal and -shm files behind.
 * @throws SOURCE_LOCKED after `busyTimeout`, INTEGRITY if the file is corrupt or not a database, or an error of `run`.
 */
export async function runSqlite(
  { config, signal }: SqliteJob,
  path: string,
  commands: string[],
  { isLive = false, flags = [], timeoutMs }: { isLive?: boolean; flags?: string[]; timeoutMs?: number } = {},
): Promise<string> {
  const uri = isLive ? `${pathToFileURL(path).href}?mode=rw` : immutableUri(path)
  const busyTimeout = `.timeout ${parseDurationSeconds(config.busyTimeout) * 1000}`
  // -init skips ~/.sqliterc. Commands are arguments, because sqlite3 converts CRLF on stdin, even inside a quoted name.
  const args = ['-batch', '-bail', '-init', '/dev/null', ...flags, uri, busyTimeout, ...commands]
  try {
    const command = { program: 'sqlite3', args }
    return (await run(isLive ? command : await sandboxedReader(command, path), { signal, timeoutMs })).stdout.trimEnd()
  } catch (cause) {
    if (!hasErrorCode(cause, 'PROCESS_FAILED') || !cause.details['stderr']) throw cause
    const message = `sqlite3 failed on ${path}: ${cause.details['stderr']}`
    if (/database is (locked|busy)/.test(message))
      throw errors.sourceLocked(message, { object: path, cause, next: 'end the transaction that holds the lock, or raise busyTimeout' })
    if (/file is not a database|malformed|unsupported file format/.test(message))
      throw errors.integrity(message, { object: path, cause, next: 'check that it is an unencrypted SQLite database, or restore it' })
    throw errors.processFailed(message, { object: path, cause })
  }
}
