import { messageOf } from '../../core/errors.ts'
import { runUserSql } from '../../drivers/postgres-common/user-sql.ts'
import type { ProbeOutcome } from './index.ts'

/** Runs the query in a read-only session. The check passes if it returns a single value `true`. */
export async function checkSql(
  { sql }: { sql: string },
  connection: string,
  signal: AbortSignal,
  timeoutMs: number,
): Promise<ProbeOutcome> {
  try {
    return evaluateRows(await runUserSql(connection, { sql, signal, timeoutMs, applicationName: 'holdfast check' }))
  } catch (error) {
    return { ok: false, detail: messageOf(error) }
  }
}

function evaluateRows(rows: unknown[][]): ProbeOutcome {
  const [row] = rows
  if (rows.length !== 1 || row?.length !== 1)
    return { ok: false, detail: `the query returned ${rows.length} rows with ${row?.length ?? 0} columns instead of one boolean` }
  if (typeof row[0] !== 'boolean') return { ok: false, detail: `the query returned ${JSON.stringify(row[0])} instead of a boolean` }
  return { ok: row[0], detail: String(row[0]) }
}
