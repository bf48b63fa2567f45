/** Verifies a restored event store: the logical driver's checks, the event log's invariants, and the user's check commands. */
import { parseDurationSeconds } from '../../../core/format.ts'
import { messageOf } from '../../../core/errors.ts'
import type { Manifest, VerificationCheck } from '../../../core/records.ts'
import { run } from '../../../process/run.ts'
import type { RestoredInstance, UserDefinedCheck } from '../../job.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { type Client, parseConnection, pgEnvironment, withClient } from '../../../postgres/client.ts'
import { withTablesOnly } from '../../../postgres/session.ts'
import { verifyDatabase as verifyLogical, type LogicalVerifyOptions } from '../verify.ts'
import { type EventsSourceConfig, type ResolvedEventsConfig, toLogicalConfig } from './config.ts'
import { countEventsUpTo, readRecordedLog, readLogSize } from './event-log.ts'
import { quoteQualifiedName } from './sql.ts'

export async function verifyEventStore(
  config: ResolvedEventsConfig,
  context: DriverContext,
  manifest: Manifest,
  target: RestoredInstance,
  { depth, checks }: LogicalVerifyOptions,
): Promise<VerificationCheck[]> {
  const sqlChecks = checks.filter((one) => 'sql' in one)
  const databaseChecks = await verifyLogical(toLogicalConfig(config), context, manifest, target, { depth, checks: sqlChecks })
  if (databaseChecks.length === 1) return databaseChecks
  const runEventChecks = (client: Client) => withTablesOnly(client, () => checkEventLog(client, config, manifest))
  const eventChecks = await withClient(target.connection, {}, runEventChecks).catch((error: unknown): VerificationCheck[] => [
    { name: 'events', ok: false, expected: 'readable', actual: messageOf(error) },
  ])
  return [...databaseChecks, ...eventChecks, ...(await runCommandChecks(config, context, target, checks))]
}

async function runCommandChecks(
  { baseline }: EventsSourceConfig,
  { signal, onProgress }: DriverContext,
  { connection }: RestoredInstance,
  checks: readonly UserDefinedCheck[],
): Promise<VerificationCheck[]> {
  const results: VerificationCheck[] = []
  for (const { name, run } of checks) {
    if (!Array.isArray(run)) continue
    onProgress({ phase: name })
    results.push(await checkCommand(name, { run: run.map(String) }, connection, signal))
  }
  if (baseline) {
    onProgress({ phase: 'baseline' })
    results.push(await checkCommand('baseline', baselineCommand(baseline), connection, signal))
  }
  return results
}

async function checkEventLog(client: Client, config: EventsSourceConfig, manifest: Manifest): Promise<VerificationCheck[]> {
  const { events } = config
  const { count, max } = await readLogSize(client, events)
  if (manifest.imported) return [uncomparedLogCheck(`${count} events up to ${max}`), ...(await checkInvariants(client, config, max))]
  const log = readRecordedLog(manifest)
  const equal = (name: string, expected: string, actual: string): VerificationCheck => ({ name, ok: expected === actual, expected, actual })
  const describeCount = (number: number, to: bigint) => `${number} events up to ${to}`
  return [
    equal('event log', describeCount(log.events, log.max), describeCount(count, max)),
    equal(
      'settled events',
      describeCount(log.settledEvents, log.settled),
      describeCount(await countEventsUpTo(client, events, log.settled), log.settled),
    ),
    ...(await checkInvariants(client, config, max)),
  ]
}

const uncomparedLogCheck = (actual: string): VerificationCheck => ({
  name: 'event log (not compared: not recorded when it was taken)',
  ok: true,
  expected: 'can be read',
  actual,
})

/** Checks the invariants of any event store: no watermark is past event `max`, and every outbox row has its event. */
export async function checkInvariants(client: Client, { events }: EventsSourceConfig, max: bigint): Promise<VerificationCheck[]> {
  const { outbox, watermarks } = events
  const none = async (name: string, expected: string, sql: string, values: string[] = []): Promise<VerificationCheck> => {
    const { rows } = await client.query<{ one: string }>(`${sql} limit 5`, values)
    return { name, ok: rows.length === 0, expected, actual: rows.length === 0 ? expected : rows.map(({ one }) => one).join(', ') }
  }
  return [
    await none(
      'watermarks',
      'none beyond the log',
      `select format('%s at %s', ${quoteQualifiedName(watermarks.projector)}, ${quoteQualifiedName(watermarks.sequence)}) as one from ${quoteQualifiedName(watermarks.table)} where ${quoteQualifiedName(watermarks.sequence)} > $1`,
      [String(max)],
    ),
    await none(
      'outbox',
      'every row has its event',
      `select format('%s', o.${quoteQualifiedName(outbox.sequence)}) as one from ${quoteQualifiedName(outbox.table)} o
       where not exists (select from ${quoteQualifiedName(events.table)} e where e.${quoteQualifiedName(events.sequence)} = o.${quoteQualifiedName(outbox.sequence)})`,
    ),
  ]
}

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
async function checkCommand(name: string, command: CheckCommand, connection: string, signal: AbortSignal): Promise<VerificationCheck> {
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
