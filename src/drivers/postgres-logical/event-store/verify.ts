/**
 * Verifies a restored event store. Runs the standard database checks, checks the event log's invariants, and runs the
 * user's commands.
 */
import { messageOf } from '../../../core/errors.ts'
import { parseDurationMs } from '../../../core/format.ts'
import type { Manifest, VerificationCheck } from '../../../core/records/schemas.ts'
import { type Client, prepareConnection, queryColumn, withClient } from '../../../postgres/connection/client.ts'
import { parseConnection, pgEnvironment } from '../../../postgres/connection/conninfo.ts'
import { withTablesOnly } from '../../../postgres/connection/session-settings.ts'
import { run } from '../../../util/process/run.ts'
import type { VerifyJob } from '../../../driver-kit/job.ts'
import { equalCheck, runCheck } from '../../../driver-kit/checks.ts'
import type { EventsConfig, EventStoreConfig } from '../../../postgres/dump-config.ts'
import { verifyDatabase } from '../../../postgres/verify/verify-dump.ts'
import {
  countEventsUpTo,
  hasRecordedLog,
  readLogSize,
  readRecordedLog,
} from '../../../postgres/event-store/event-log.ts'
import { quoteEventNames } from '../../../postgres/event-store/sql.ts'

export async function verifyEventStore(job: VerifyJob<EventStoreConfig>): Promise<VerificationCheck[]> {
  const { events } = job.config
  const { connection } = job.instance
  const results = await verifyDatabase({ ...job, checks: job.checks.filter((check) => 'sql' in check) })
  const isServerDown = results.some(({ id, ok }) => id === 'engine' && !ok)
  if (isServerDown) return results
  try {
    // The backup has reported that it did not find the event tables.
    const hasEventTables = job.manifest.imported || hasRecordedLog(job.manifest)
    const check = (client: Client) => withTablesOnly(client, () => checkEventLog(client, events, job.manifest))
    if (hasEventTables) results.push(...(await withClient(connection, {}, check)))
  } catch (error) {
    results.push({ id: 'event-log', name: 'events', ok: false, expected: 'readable', actual: messageOf(error) })
  }

  const commands: CheckCommand[] = job.checks.flatMap(({ name, run }) =>
    Array.isArray(run) ? [{ name, run: run.map(String) }] : [],
  )
  for (const command of [...commands, ...listBaselineCommands(events)]) {
    job.onProgress({ phase: command.name })
    const expected = `${command.run.join(' ')} exits 0`
    const check = await runCheck(job, 'user-check', command.name, expected, () =>
      runCheckCommand(command, connection, job.signal).then(() => expected),
    )
    results.push({ ...check, object: command.name })
  }
  return results
}

async function checkEventLog(client: Client, events: EventsConfig, manifest: Manifest): Promise<VerificationCheck[]> {
  const describe = (number: number, to: bigint) => `${number} events up to ${to}`
  const { count, max } = await readLogSize(client, events)
  const invariants = await checkInvariants(client, events, max)
  if (manifest.imported) {
    const name = 'event log (not compared: imported without statistics)'
    return [{ id: 'event-log', name, ok: true, expected: 'can be read', actual: describe(count, max) }, ...invariants]
  }
  const log = readRecordedLog(manifest)
  const settledEvents = await countEventsUpTo(client, events, log.settled)
  return [
    equalCheck('event-log', 'event log', describe(log.events, log.max), describe(count, max)),
    equalCheck(
      'settled-events',
      'settled events',
      describe(log.settledEvents, log.settled),
      describe(settledEvents, log.settled),
    ),
    ...invariants,
  ]
}

/**
 * Checks that an event store is consistent. No projector (event consumer) may have recorded progress beyond `max`, the
 * sequence number of the last event, and every row in the outbox table must refer to an existing event.
 */
export async function checkInvariants(client: Client, events: EventsConfig, max: bigint): Promise<VerificationCheck[]> {
  const { table, sequence, outbox, watermarks } = quoteEventNames(events)
  const expectNoRows = async (
    id: string,
    expected: string,
    sql: string,
    ...values: string[]
  ): Promise<VerificationCheck> => {
    const found = await queryColumn(client, `${sql} limit 5`, ...values)
    return { id, name: id, ok: found.length === 0, expected, actual: found.length === 0 ? expected : found.join(', ') }
  }
  const ahead = `select format('%s at %s', ${watermarks.projector}, ${watermarks.sequence}) from ${watermarks.table} where ${watermarks.sequence} > $1`
  const orphans = `select format('%s', o.${outbox.sequence}) from ${outbox.table} o
    where not exists (select from ${table} e where e.${sequence} = o.${outbox.sequence})`
  return [
    await expectNoRows('watermarks', 'none past the last event', ahead, String(max)),
    await expectNoRows('outbox', 'every row has its event', orphans),
  ]
}

interface CheckCommand {
  name: string
  run: readonly string[]
  /** The working directory of the command. */
  cwd?: string
  /** Time limit of the command, as a duration such as `30m`. Defaults to `1h`. */
  timeout?: string
}

/**
 * Returns the configured `baseline` check as a list of zero or one commands. The user supplies this command to test
 * that replaying the restored events produces the expected result.
 */
export const listBaselineCommands = ({ baseline }: EventsConfig): CheckCommand[] =>
  baseline ? [{ name: 'baseline', ...baseline }] : []

/**
 * Runs a user's check command with `PG*` and `DATABASE_URL` pointing to the database. Throws if the command fails or
 * times out.
 */
export async function runCheckCommand(command: CheckCommand, connection: string, signal: AbortSignal): Promise<void> {
  const [program = '', ...args] = command.run
  const prepared = await prepareConnection(connection)
  const env = { ...pgEnvironment(prepared), DATABASE_URL: formatDatabaseUrl(prepared) }
  await run({ program, args, env, cwd: command.cwd }, { signal, timeoutMs: parseDurationMs(command.timeout ?? '1h') })
}

/**
 * Formats a connection string as a `postgresql://` URL. The URL omits the password, which is passed in `PGPASSWORD`.
 */
function formatDatabaseUrl(connection: string): string {
  const {
    user = '',
    host = '',
    hostaddr,
    port = '5432',
    dbname = '',
    holdfast_tunnel: tunnel,
  } = parseConnection(connection)
  const params = new URLSearchParams(
    tunnel ? { host: '127.0.0.1', port: tunnel, user } : { host: hostaddr ?? host, port, user },
  )
  // libpq does not read + as a space.
  return `postgresql:///${encodeURIComponent(dbname)}?${String(params).replaceAll('+', '%20')}`
}
