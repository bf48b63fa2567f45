/** Read-only checks that an event store can be backed up and matches its configuration. */
import { type Client, queryColumn, queryRows, withClient } from '../../../postgres/client.ts'
import type { Job, PreflightResult, SourcePreflightCheck } from '../../job.ts'
import { noteCheck, requiredCheck, warningCheck } from '../../kit/checks.ts'
import type { EventsConfig, EventStoreConfig } from '../config.ts'
import { preflightDatabase } from '../preflight.ts'
import { findEventSequence } from './event-log.ts'
import { quoteQualifiedName } from './sql.ts'

export async function preflightEventStore(job: Job<EventStoreConfig>): Promise<PreflightResult> {
  const { events } = job.config
  const result = await preflightDatabase(job)
  await withClient(job.connection, {}, async (client) => {
    const tables = await checkEventTables(client, events)
    result.checks.push(tables, ...(tables.ok ? [await checkEventSequence(client, events)] : []), await checkLensSchemas(client, events))
  })
  return result
}

async function checkEventTables(client: Client, { table, sequence, outbox, watermarks }: EventsConfig): Promise<SourcePreflightCheck> {
  const columns = [
    [table, sequence],
    [outbox.table, outbox.sequence],
    [watermarks.table, watermarks.projector],
    [watermarks.table, watermarks.sequence],
  ] as const
  const findColumn = 'select from pg_attribute where attrelid = to_regclass($1) and attname = $2 and attnum > 0 and not attisdropped'
  const missing: string[] = []
  for (const [name, column] of columns)
    if ((await queryRows(client, findColumn, quoteQualifiedName(name), column)).length === 0) missing.push(`${name}.${column}`)
  const detail = missing.length === 0 ? `${table}, ${outbox.table}, ${watermarks.table}` : `missing columns: ${missing.join(', ')}`
  return requiredCheck('events', missing.length === 0, detail, 'correct the "events" section of the source in holdfast.yaml')
}

async function checkEventSequence(client: Client, events: EventsConfig): Promise<SourcePreflightCheck> {
  const sequence = await findEventSequence(client, events)
  const ok = sequence?.cache === '1' && sequence.increment === '1'
  const detail = ok
    ? 'the event sequence has cache 1 and increment 1'
    : 'Holdfast cannot tell which event numbers are still uncommitted, so it assumes that any gap may be filled later'
  return noteCheck('sequence', ok, detail, `use a sequence with cache 1 and increment 1 for ${events.table}.${events.sequence}`)
}

async function checkLensSchemas(client: Client, events: EventsConfig): Promise<SourcePreflightCheck> {
  const lenses = Object.keys(events.lenses)
  const schemas = await queryColumn(client, 'select nspname::text from pg_namespace')
  const missing = lenses.filter((lens) => !schemas.includes(lens))
  const detail = missing.length === 0 ? lenses.join(', ') || 'none' : `there is no schema ${missing.join(', ')}`
  return warningCheck('lenses', missing.length === 0, detail, 'correct events.lenses of the source')
}
