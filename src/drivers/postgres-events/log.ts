/** Determines how far the event log is complete and how far each projector has read it, and records both in the manifest. */
import type { Inventory, Manifest } from '../../core/records.ts'
import { HoldfastError } from '../../core/errors.ts'
import type { Client } from '../postgres-common/connect.ts'
import type { EventsConfig } from './config.ts'
import type { SettledSequence } from './horizon.ts'
import { quoteQualifiedName } from './names.ts'

/** An inclusive range of missing event numbers. */
export interface EventGap {
  from: bigint
  to: bigint
}

export interface EventLogState {
  events: number
  max: bigint
  /** Every event up to this number is in the snapshot or will never be committed. */
  settled: bigint
  settledEvents: number
  /** Gaps below `max` that transactions may fill after the snapshot. */
  inFlight: EventGap[]
}

export async function readEventLog(client: Client, events: EventsConfig, boundary: SettledSequence): Promise<EventLogState> {
  const { count, max } = await readLogSize(client, events)
  // Gaps up to the settled number are permanent, so only later gaps count as in flight.
  const from = boundary.unsure === undefined ? boundary.upTo + 1n : boundary.start
  const inFlight = await listGaps(client, events, from)
  const settled = inFlight[0] ? inFlight[0].from - 1n : max
  return { events: count, max, settled, settledEvents: await countEventsUpTo(client, events, settled), inFlight }
}

export async function readLogSize(client: Client, { table, sequence }: EventsConfig): Promise<{ count: number; max: bigint }> {
  const { rows } = await client.query<{ count: string; max: string }>(
    `select count(*)::text as count, coalesce(max(${quoteQualifiedName(sequence)}), 0)::text as max from ${quoteQualifiedName(table)}`,
  )
  return { count: Number(rows[0]?.count), max: BigInt(rows[0]?.max ?? 0) }
}

export async function countEventsUpTo(client: Client, { table, sequence }: EventsConfig, to: bigint): Promise<number> {
  const { rows } = await client.query<{ count: string }>(
    `select count(*)::text as count from ${quoteQualifiedName(table)} where ${quoteQualifiedName(sequence)} <= $1`,
    [String(to)],
  )
  return Number(rows[0]?.count)
}

/** Lists the gaps between `from` and the highest event number. */
async function listGaps(client: Client, { table, sequence }: EventsConfig, from: bigint): Promise<EventGap[]> {
  const column = quoteQualifiedName(sequence)
  const { rows } = await client.query<{ from: string; to: string }>(
    `select (before + 1)::text as from, (number - 1)::text as to from (
       select ${column} as number, coalesce(lag(${column}) over (order by ${column}), $1::bigint - 1) as before
       from ${quoteQualifiedName(table)} where ${column} >= $1) as numbered
     where number > before + 1 order by number`,
    [String(from)],
  )
  return rows.map((row) => ({ from: BigInt(row.from), to: BigInt(row.to) }))
}

const LOG_INVENTORY_KEY = 'event log'
const MAX_LISTED_GAPS = 50

/** Returns the manifest entry for the log. It lists only the first gaps, since the lowest gap determines the settled number. */
export function describeLog({ events, max, settled, settledEvents, inFlight }: EventLogState): Inventory {
  const shown = inFlight.slice(0, MAX_LISTED_GAPS).map(({ from, to }) => (from === to ? `${from}` : `${from}-${to}`))
  return {
    [LOG_INVENTORY_KEY]: {
      events,
      maxSequence: String(max),
      settledTo: String(settled),
      settledEvents,
      inFlight: Number(inFlight.reduce((sum, { from, to }) => sum + to - from + 1n, 0n)),
      ...(shown.length > 0 && { inFlightNumbers: `${shown.join(', ')}${inFlight.length > MAX_LISTED_GAPS ? ', …' : ''}` }),
    },
  }
}

export interface RecordedLog {
  events: number
  max: bigint
  settled: bigint
  settledEvents: number
  inFlightNumbers: string
}

/**
 * Reads the event log entry of a manifest.
 *
 * @throws INTEGRITY if the entry is missing.
 */
export function readRecordedLog(manifest: Manifest): RecordedLog {
  const log = manifest.inventory?.[LOG_INVENTORY_KEY]
  const object = `${manifest.source}/${manifest.id}`
  if (!log) throw new HoldfastError('INTEGRITY', `the manifest of ${object} does not describe its event log`, { object })
  return {
    events: Number(log['events']),
    max: BigInt(log['maxSequence'] ?? 0),
    settled: BigInt(log['settledTo'] ?? 0),
    settledEvents: Number(log['settledEvents']),
    inFlightNumbers: String(log['inFlightNumbers'] ?? ''),
  }
}
