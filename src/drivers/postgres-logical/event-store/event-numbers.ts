/**
 * Lets a restored event store continue after the highest number that the replaced database has handed out. A consumer
 * outside the database would skip a new event with an old number.
 */
import { messageOf } from '../../../core/errors.ts'
import type { Manifest } from '../../../core/records/schemas.ts'
import { type Client, queryRow, queryValue, withClient } from '../../../postgres/connection/client.ts'
import { withDatabase } from '../../../postgres/connection/conninfo.ts'
import { withTablesOnly } from '../../../postgres/connection/session-settings.ts'
import type { EventsConfig, EventStoreConfig } from '../../../postgres/dump-config.ts'
import { findColumnProblems } from '../../../postgres/event-store/configured-names.ts'
import { findEventSequence, hasRecordedLog, readRecordedLog } from '../../../postgres/event-store/event-log.ts'
import { quoteEventNames } from '../../../postgres/event-store/sql.ts'
import { connectToServer, findDatabaseOid, locateTarget } from '../../../postgres/restore/restore-target.ts'
import type { RestoreJob } from '../../../driver-kit/job.ts'

type NumberingJob = Omit<RestoreJob<EventStoreConfig>, 'dir'>

/** The highest event number that is known to be used. `doubt` says why a higher one may have been handed out. */
interface HighestNumber {
  value: bigint
  doubt?: string
}

/** Returns the sentence that event numbers may be reused, with advice. */
const describeReuse = ({ table, sequence }: EventsConfig, doubt: string): string =>
  `event numbers may be reused, because ${doubt}. A consumer outside the database would skip such events. Before the writers start, set it back, or make ${table}.${sequence} continue after the last number that it has seen`

/** Returns the sequence of the event log, if it exists and the login has the privilege. */
async function findUsableSequence(client: Client, events: EventsConfig, privilege: string) {
  const hasTable = await queryValue<boolean>(
    client,
    'select to_regclass($1) is not null',
    quoteEventNames(events).table,
  )
  const oid = hasTable ? (await findEventSequence(client, events))?.oid : undefined
  if (oid === undefined) return undefined
  const isAllowed = await queryValue<boolean>(client, 'select has_sequence_privilege($1::oid, $2)', oid, privilege)
  return isAllowed ? oid : undefined
}

async function readHighestNumber(live: Client, events: EventsConfig, manifest: Manifest): Promise<HighestNumber> {
  const { table, sequence } = quoteEventNames(events)
  const [problem] = await findColumnProblems(live, [[events.table, [events.sequence]]])
  const oid = await findUsableSequence(live, events, 'select, usage')

  // An application can also insert its own numbers.
  const inLog = problem ? 'null' : `(select max(${sequence}) from ${table})`
  const sql = `select format('%s', greatest(pg_sequence_last_value($1::oid), ${inLog}, 0)) as value`
  const row = await withTablesOnly(live, () => queryRow<{ value: string }>(live, sql, oid ?? null))
  const value = BigInt(row.value)

  if (oid === undefined)
    return { value, doubt: `${events.table} has no sequence that can be read in the live database` }
  if (hasRecordedLog(manifest) && value < readRecordedLog(manifest).max)
    return { value, doubt: `the sequence of ${events.table} was reset in the live database` }
  return { value }
}

/** Returns a sentence if a restore in place could not prevent the reuse of event numbers now. Read-only. */
export async function findNumberReuse(request: NumberingJob): Promise<string | undefined> {
  const { config, manifest, signal } = request
  const { server, live, isCopy } = await locateTarget(await connectToServer(request))
  if (isCopy) return undefined

  // The WAL has the sequence as it was at the drop.
  if ((await findDatabaseOid(server, live)) === undefined)
    return manifest.consistency.endsAtDrop
      ? undefined
      : describeReuse(config.events, 'the live database is missing, and with it the highest number that it handed out')

  const read = async (client: Client) => {
    await client.query('set lock_timeout = 10000')
    return (await readHighestNumber(client, config.events, manifest)).doubt
  }
  const doubt = await withClient(withDatabase(server, live), { signal }, read).catch((error: unknown) => {
    if (signal.aborted) throw error
    return `the live database cannot be read (${messageOf(error)})`
  })
  return doubt && describeReuse(config.events, doubt)
}

/**
 * Advances the sequence of the staging database beyond the numbers of the live database. Never lowers it.
 *
 * @param live - The only session of the live database, so that no writer can take another number.
 * @param staging - A connection string to the staging database.
 * @returns A note with the next number, or a warning if numbers may be reused.
 */
export async function continueNumbering(
  { config: { events }, manifest }: NumberingJob,
  live: Client,
  staging: string,
): Promise<{ note?: string; warning?: string }> {
  const { value, doubt } = await readHighestNumber(live, events, manifest).catch((error: unknown) => ({
    value: 0n,
    doubt: `the live database cannot be read (${messageOf(error)})`,
  }))
  const isSet = await withClient(staging, {}, async (client) => {
    const oid = await findUsableSequence(client, events, 'update')
    const sql =
      'select setval($1::oid::regclass, $2::int8) where $2::int8 > coalesce(pg_sequence_last_value($1::oid), 0)'
    if (oid !== undefined) await client.query(sql, [oid, String(value)])
    return oid !== undefined
  })
  if (doubt || !isSet)
    return { warning: describeReuse(events, doubt ?? `the restored ${events.table} has no sequence that can be set`) }
  return { note: `new events get numbers after ${value}, the highest that the replaced database had handed out` }
}
