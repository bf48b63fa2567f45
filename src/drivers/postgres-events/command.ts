import { parseDurationSeconds } from '../../core/duration.ts'
import { messageOf } from '../../core/errors.ts'
import type { VerificationCheck } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import { parseConnection, pgEnvironment } from '../postgres-common/connect.ts'
import type { EventsSourceConfig } from './config.ts'

export type BaselineConfig = NonNullable<EventsSourceConfig['baseline']>

const COMMAND_TIMEOUT_MS = 3_600_000

export interface CheckCommand {
  run: readonly string[]
  cwd?: string
  timeoutMs?: number
}

/** Runs a user's command with `PG*` and `DATABASE_URL` pointing to the database. Throws if it fails or times out. */
export async function runCheckCommand(
  { run: [program = '', ...args], cwd, timeoutMs = COMMAND_TIMEOUT_MS }: CheckCommand,
  connection: string,
  signal: AbortSignal,
): Promise<void> {
  const env = { ...pgEnvironment(connection), DATABASE_URL: formatDatabaseUrl(connection) }
  await run({ program, args, env, ...(cwd !== undefined && { cwd }) }, { signal, timeoutMs })
}

export const baselineCommand = (baseline: BaselineConfig): CheckCommand => ({
  run: baseline.run,
  cwd: baseline.in,
  timeoutMs: parseDurationSeconds(baseline.timeout) * 1000,
})

/** Runs the command, and reports a failure as a failed check instead of throwing. */
export async function checkCommand(
  name: string,
  command: CheckCommand,
  connection: string,
  signal: AbortSignal,
): Promise<VerificationCheck> {
  const expected = `${command.run.join(' ')} exits 0`
  try {
    await runCheckCommand(command, connection, signal)
    return { name, ok: true, expected, actual: expected }
  } catch (error) {
    if (signal.aborted) throw error
    return { name, ok: false, expected, actual: messageOf(error) }
  }
}

/** Omits the password, which is passed in `PGPASSWORD`. */
function formatDatabaseUrl(connection: string): string {
  const { user = '', host = '', hostaddr, port = '5432', dbname = '' } = parseConnection(connection)
  const params = new URLSearchParams({ host: hostaddr ?? host, port, user })
  return `postgresql:///${encodeURIComponent(dbname)}?${params}`
}
