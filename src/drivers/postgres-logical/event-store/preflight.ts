/** Read-only checks that an event store can be backed up and matches its configuration. */
import type { PreflightResult } from '../../job.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { type Client, withClient } from '../../../postgres/client.ts'
import { preflightDatabase as preflightLogical } from '../preflight.ts'
import { type EventsSourceConfig, toLogicalConfig, type ResolvedEventsConfig } from './config.ts'
import { findEventSequence } from './event-log.ts'
import { quoteQualifiedName } from './sql.ts'

type PreflightCheck = PreflightResult['checks'][number]

export async function preflight(config: ResolvedEventsConfig, connection: string, context: DriverContext): Promise<PreflightResult> {
  const found = await preflightLogical(toLogicalConfig(config), connection, context)
  const own = await withClient(connection, {}, async (client) => [
    checkParts(config),
    ...(await checkEventTables(client, config)),
    await checkLensSchemas(client, config),
  ])
  return { ...found, checks: [...found.checks.filter(({ name }) => name !== 'parts'), ...own] }
}

function checkParts({ parts }: EventsSourceConfig): PreflightCheck {
  const ok = parts.includes('database') || parts.includes('plain')
  const detail = ok ? parts.join(', ') : `${parts.join(', ')} cannot be restored alone`
  return { name: 'parts', ok, required: true, detail, next: 'add database, or plain, to the parts of the source' }
}

async function checkEventTables(client: Client, { events }: EventsSourceConfig): Promise<PreflightCheck[]> {
  const { outbox, watermarks } = events
  const wanted: [string, string[]][] = [
    [events.table, [events.sequence]],
    [outbox.table, [outbox.sequence]],
    [watermarks.table, [watermarks.projector, watermarks.sequence]],
  ]
  const missing: string[] = []
  for (const [table, columns] of wanted)
    for (const column of columns) if (!(await hasColumn(client, table, column))) missing.push(`${table}.${column}`)
  const tables: PreflightCheck = {
    name: 'events',
    ok: missing.length === 0,
    required: true,
    detail: missing.length === 0 ? wanted.map(([table]) => table).join(', ') : `there is no ${missing.join(', ')}`,
    next: 'correct events of the source in holdfast.yaml',
  }
  return missing.length > 0 ? [tables] : [tables, await checkEventSequence(client, events)]
}

async function hasColumn(client: Client, table: string, column: string): Promise<boolean> {
  const { rowCount } = await client.query(
    'select from pg_attribute where attrelid = to_regclass($1) and attname = $2 and attnum > 0 and not attisdropped',
    [quoteQualifiedName(table), column],
  )
  return rowCount === 1
}

async function checkEventSequence(client: Client, events: EventsSourceConfig['events']): Promise<PreflightCheck> {
  const sequence = await findEventSequence(client, events)
  const ok = sequence?.cache === '1' && sequence.increment === '1'
  return {
    name: 'sequence',
    ok,
    required: false,
    report: 'note',
    detail: ok
      ? 'numbers are given one by one'
      : 'Holdfast cannot know which event numbers are not committed yet, and treats every gap as one that may be filled',
    next: `use a sequence with cache 1 and increment 1 for ${events.table}.${events.sequence}`,
  }
}

async function checkLensSchemas(client: Client, { lenses }: EventsSourceConfig): Promise<PreflightCheck> {
  const { rows } = await client.query<{ lens: string }>(
    'select lens from unnest($1::text[]) lens where not exists (select from pg_namespace where nspname = lens)',
    [Object.keys(lenses)],
  )
  const missing = rows.map(({ lens }) => lens)
  return {
    name: 'lenses',
    ok: missing.length === 0,
    required: false,
    detail: missing.length === 0 ? Object.keys(lenses).join(', ') || 'none' : `there is no schema ${missing.join(', ')}`,
    next: 'correct lenses of the source',
  }
}
