/** Verification checks for a restored PostgreSQL database: user-defined SQL, pg_amcheck, and the comparison with the recorded content. */
import { join } from 'node:path'
import { messageOf } from '../../core/errors.ts'
import type { VerificationCheck } from '../../core/records.ts'
import type { UserDefinedCheck } from '../driver.ts'
import { run } from '../../process/run.ts'
import { withClient } from './connect.ts'
import { NO_EVENT_TRIGGERS, longRunningEnvironment } from './session.ts'
import { databaseArgument } from './words.ts'
import { runUserSql } from './user-sql.ts'

const USER_CHECK_TIMEOUT_MS = 300_000

/**
 * Runs the user-defined SQL checks, each in its own read-only transaction with a timeout of five minutes. A check passes only if its query
 * returns the single value `true`. A query error fails the check and is not thrown.
 */
export async function runUserChecks(
  connection: string,
  assertions: readonly UserDefinedCheck[],
  signal?: AbortSignal,
): Promise<VerificationCheck[]> {
  const results: VerificationCheck[] = []
  for (const assertion of assertions) {
    signal?.throwIfAborted()
    results.push({ name: assertion.name, expected: 'true', ...(await runUserCheck(connection, String(assertion['sql']), signal)) })
  }
  return results
}

async function runUserCheck(connection: string, sql: string, signal?: AbortSignal): Promise<{ ok: boolean; actual: string }> {
  try {
    const rows = await runUserSql(connection, { sql, timeoutMs: USER_CHECK_TIMEOUT_MS, ...(signal && { signal }) })
    const [row] = rows
    if (rows.length !== 1 || row?.length !== 1)
      return { ok: false, actual: `${rows.length} rows of ${row?.length ?? 0} columns instead of one boolean` }
    return { ok: row[0] === true, actual: String(row[0]) }
  } catch (error) {
    if (signal?.aborted) throw error
    return { ok: false, actual: messageOf(error) }
  }
}

/**
 * Checks tables and indexes for corruption with pg_amcheck. If the amcheck extension is not in the database, it is created for the duration
 * of the check.
 *
 * `--heapallindexed` is not used, because the restore has just built all indexes.
 */
export async function runAmcheck({
  connection,
  binDir,
  signal,
}: {
  connection: string
  binDir: string
  signal?: AbortSignal
}): Promise<VerificationCheck> {
  const { before, env } = await withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ present: boolean; available: boolean; dbname: string }>(
      `select exists (select from pg_extension where extname = 'amcheck') as present,
         exists (select from pg_available_extensions where name = 'amcheck') as available, current_database() as dbname`,
    )
    const [found] = rows as [(typeof rows)[number]]
    return { before: found, env: await longRunningEnvironment(client, connection, { writes: true }) }
  })
  const expected = 'no damage'
  if (!before.available) return { name: 'amcheck', ok: false, expected, actual: 'the extension amcheck is not installed on this worker' }
  let dropped = true
  const check = async () => {
    const args = ['--install-missing', '--jobs=2', '--no-password', databaseArgument(before.dbname)]
    return run({ program: join(binDir, 'pg_amcheck'), args, env }, { accept: [0, 1, 2], ...(signal ? { signal } : {}) })
  }
  const result = await check().finally(async () => {
    // If the extension cannot be dropped, corruption has probably crashed the server, so the check fails.
    if (!before.present)
      dropped = await withClient(connection, {}, (client) =>
        client.query(`${NO_EVENT_TRIGGERS}; begin read write; drop extension if exists amcheck; commit`),
      ).then(
        () => true,
        () => false,
      )
  })
  const unchecked = result.stderr.trim() === '' ? parseUncheckedIndexes(result.stdout) : []
  const ok = (result.exitCode === 0 || unchecked.length > 0) && dropped
  const output = `${result.stdout}${result.stderr}`.trim().slice(-1500)
  const successText =
    unchecked.length === 0 ? expected : `${expected}; not checked, because its function needs a search path: ${unchecked.join(', ')}`
  return { name: 'amcheck', ok, expected, actual: ok ? successText : output || 'the server went down during the check' }
}

/**
 * Returns the indexes that pg_amcheck could not check because their function needs the database's search path. Returns an empty list if the
 * report contains any other error.
 */
function parseUncheckedIndexes(report: string): string[] {
  const found = report.split(/^(?=\S)/m).map((entry) => UNCHECKED_INDEX.exec(entry)?.[1])
  return found.every((name) => name !== undefined) ? found : []
}

const UNCHECKED_INDEX = /^btree index "(.*)":\n +ERROR: +(?:function|relation|type|operator) .* does not exist$/m
