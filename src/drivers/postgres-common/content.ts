/**
 * Summarizes a database so that two copies can be compared: a row count and an order-independent digest per table, sequence values, large
 * objects and a schema hash.
 */
import type { DatabaseContent } from '../../core/records.ts'
import type { Client } from './connect.ts'
import { type Relation, listRelations, type TableSelection } from './relations.ts'
import { measureLargeObjects } from './large-objects.ts'
import { hashSchema, type SchemaHashOptions } from './schema-hash.ts'
import { listSequences, readSequenceValues } from './sequences.ts'

export { readSequences } from './sequences.ts'

export interface ContentOptions {
  /** Defaults to the whole database. */
  selection?: TableSelection
  /** `logical` includes unlogged tables. `physical`, the default, skips them because they are empty after recovery. */
  carried?: 'logical' | 'physical'
  /** Additional filter on the selected tables. */
  tables?: (relation: Relation) => boolean
  /** `counts` leaves the row digests empty. */
  depth?: 'counts' | 'digests'
  /** If false, sequences are skipped. */
  sequences?: boolean
  /** Options for `pg_dump --schema-only`. If omitted, the schema hash is empty. */
  schema?: Omit<SchemaHashOptions, 'selection' | 'signal'>
  /** Called for each selected table that is skipped because it is unlogged. */
  onLeftOut?(name: string, why: string): void
  onTable?(done: number, of: number): void
  signal?: AbortSignal
}

/** Settings that make equal values print identically, regardless of server, role and database settings. */
const DIGEST_SETTINGS: Record<string, string> = {
  extra_float_digits: '1',
  DateStyle: 'ISO, YMD',
  TimeZone: 'UTC',
  IntervalStyle: 'postgres',
  bytea_output: 'hex',
  lc_monetary: 'C',
  xmloption: 'content',
  xmlbinary: 'base64',
  search_path: 'pg_catalog',
  row_security: 'off',
  statement_timeout: '0',
  idle_in_transaction_session_timeout: '0',
}

/** Applies `DIGEST_SETTINGS` for the rest of the current transaction. */
export async function applyDigestSettings(client: Client): Promise<void> {
  const entries = Object.entries(DIGEST_SETTINGS)
  await client.query(
    `select ${entries.map((_, index) => `pg_catalog.set_config($${index * 2 + 1}, $${index * 2 + 2}, true)`).join(', ')}`,
    entries.flat(),
  )
}

/** Returns the settings that digests need as `set local` statements for a psql script. */
export function digestSettingsSql(): string {
  return Object.entries(DIGEST_SETTINGS)
    .map(([name, value]) => `set local ${name} = ${name === 'search_path' ? value : `'${value}'`}`)
    .join('; ')
}

/**
 * Reads the content summary of a database, distributing the tables over the given sessions. Read-only.
 *
 * @param clients - Sessions that are each inside a transaction. For a consistent result they must share a snapshot (see `withReaders`).
 */
export async function measureContent(clients: Client | readonly Client[], options: ContentOptions = {}): Promise<DatabaseContent> {
  const readers = Array.isArray(clients) ? (clients as readonly Client[]) : [clients as Client]
  const [first] = readers as readonly [Client, ...Client[]]
  // Resolve the selection first, because unqualified names refer to the user's search path.
  const selectedRelations = await listRelations(first, options.selection)
  const sequences = options.sequences === false ? [] : await listSequences(first, options.selection)
  for (const reader of readers) await applyDigestSettings(reader)
  const relations = selectedRelations.filter((relation) => isInBackup(relation, options) && (options.tables?.(relation) ?? true))
  const [tables, schema] = await Promise.all([
    measureTables(readers, relations, options),
    options.schema
      ? hashSchema({
          ...options.schema,
          selection: options.selection ?? {},
          ...(options.signal ? { signal: options.signal } : {}),
        })
      : '',
  ])
  // pg_dump omits large objects when tables or schemas are selected.
  const whole = !options.selection?.tables?.length && !options.selection?.schemas?.length
  return {
    measure: 'sql-2',
    tables,
    sequences: await readSequenceValues(first, sequences),
    largeObjects: whole ? await measureLargeObjects(first, options.depth) : { count: 0, digest: '' },
    schema,
  }
}

function isInBackup(relation: Relation, { carried = 'physical', onLeftOut }: ContentOptions): boolean {
  if (!relation.populated) return false
  if (carried === 'logical' || !relation.unlogged) return true
  onLeftOut?.(relation.name, 'an unlogged table is empty after a recovery')
  return false
}

async function measureTables(
  readers: readonly Client[],
  relations: Relation[],
  options: ContentOptions,
): Promise<DatabaseContent['tables']> {
  const found: DatabaseContent['tables'] = {}
  const queue = [...relations]
  const read = async (client: Client): Promise<void> => {
    for (let relation = queue.shift(); relation; relation = queue.shift()) {
      options.signal?.throwIfAborted()
      found[relation.name] = await measureTable(client, relation, options.depth)
      options.onTable?.(relations.length - queue.length, relations.length)
    }
  }
  await Promise.all(readers.map(read))
  return Object.fromEntries(Object.entries(found).sort(([a], [b]) => (a < b ? -1 : 1)))
}

type TableContent = DatabaseContent['tables'][string]

/** Avoids `::text`, because the table owner may have defined a cast for the row type, whose function would run in this session. */
const TABLE_DIGEST_SQL = `coalesce(sum(hashtextextended(textin(record_out(holdfast_row.*)) collate "C", 0)), 0)::text`

async function measureTable(client: Client, { kind, name }: Relation, depth: ContentOptions['depth'] = 'digests'): Promise<TableContent> {
  const digest = depth === 'digests' ? TABLE_DIGEST_SQL : `''`
  const { rows } = await client.query<{ rows: string; digest: string }>(
    `select count(*)::text as rows, ${digest} as digest from ${kind === 'table' ? 'only ' : ''}${name} as holdfast_row`,
  )
  return { rows: Number(rows[0]?.rows), digest: rows[0]?.digest ?? '' }
}
