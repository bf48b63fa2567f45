/**
 * Records the last event that each projector has processed, and looks for it in the live log. A rewind, a restore or a
 * failover removes the end of the log. So if that event still exists, a backup of the lens has no removed events.
 */
import type { Inventory, Manifest } from '../../core/records/schemas.ts'
import { type Client, queryRows } from '../connection/client.ts'
import { withTablesOnly } from '../connection/session-settings.ts'
import type { EventsConfig } from '../dump-config.ts'
import { readColumnTypes } from '../restore/live-tables.ts'
import { digestSettingsSql } from '../verify/content-digests.ts'
import { countEventsUpTo, readRecordedLog, readRecordedWatermarks } from './event-log.ts'
import { matchesTable } from './lenses.ts'
import { quoteEventNames } from './sql.ts'

/** The type of each column, by its name as quoted for SQL. */
type ColumnTypes = Record<string, string>

const findLogColumns = ({ table }: EventsConfig, tables: Record<string, ColumnTypes> = {}): ColumnTypes =>
  Object.entries(tables).find(([name]) => matchesTable([table], name))?.[1] ?? {}

/** Returns the last event up to the number `to`, with a digest of the given columns. Must run in a transaction. */
async function readLastEvent(client: Client, events: EventsConfig, columns: ColumnTypes, to: bigint) {
  const { table, sequence } = quoteEventNames(events)
  const values = Object.keys(columns)
    .sort()
    .map((column) => `e.${column}`)
  await client.query(digestSettingsSql())
  const [event] = await queryRows<{ lastEvent: string; lastEventDigest: string }>(
    client,
    `select format('%s', e.${sequence}) as "lastEvent",
       left(encode(sha256(convert_to(format('%s', row(${values.join(', ')})), getdatabaseencoding())), 'hex'), 16) as "lastEventDigest"
     from ${table} e where e.${sequence} <= $1 order by e.${sequence} desc limit 1`,
    String(to),
  )
  return event
}

/** Adds the last processed event to each entry of `readWatermarks`. `client` must read from the backup's snapshot. */
export async function addLastEvents(client: Client, events: EventsConfig, watermarks: Inventory): Promise<Inventory> {
  const columns = findLogColumns(events, await readColumnTypes(client))
  const entries = await Array.fromAsync(Object.entries(watermarks), async ([key, entry]) => {
    const event = await readLastEvent(client, events, columns, BigInt(entry['most'] ?? 0))
    return [key, { ...entry, ...event }]
  })
  return Object.fromEntries(entries)
}

/**
 * Checks that the live log still has the events that a projector had processed in a backup. Read-only.
 *
 * @returns The end of a sentence that says what differs, or undefined.
 */
export async function findRemovedEvent(
  client: Client,
  events: EventsConfig,
  manifest: Manifest,
  projector: string,
): Promise<string | undefined> {
  const recorded = readRecordedWatermarks(manifest, projector)
  if (!recorded || recorded.most === 0n) return undefined
  const { most, lastEvent = most, lastEventDigest } = recorded
  const columns = findLogColumns(events, manifest.content?.columns)
  const { settled, settledEvents } = readRecordedLog(manifest)

  const compare = async () => {
    // After a migration of the log's columns, only the number of the event can be compared.
    const current = findLogColumns(events, await readColumnTypes(client))
    const isComparable = Object.entries(columns).every(([name, type]) => current[name] === type)
    const live = await readLastEvent(client, events, isComparable ? columns : {}, lastEvent)
    if (live?.lastEvent === String(lastEvent))
      return isComparable && lastEventDigest !== undefined && live.lastEventDigest !== lastEventDigest
        ? `the number ${lastEvent} names another event in the live log`
        : undefined

    // Older backups record only the watermark, which need not be the number of an event.
    if (lastEventDigest === undefined && (await countEventsUpTo(client, events, settled)) >= settledEvents)
      return undefined
    return `the live log no longer has the event ${lastEvent}`
  }
  await client.query('begin read only')
  const difference = await withTablesOnly(client, compare)
  await client.query('commit')
  return difference
}
