/**
 * Summarizes a database so that two copies can be compared: a row count and an order-independent digest per table,
 * sequence values, large objects and a schema hash.
 */
import { to as copyTo } from 'pg-copy-streams'
import type { DatabaseContent } from '../../core/records/schemas.ts'
import { type Client, queryRow, queryRows, queryValue } from '../connection/client.ts'
import { listRelations, type Relation } from '../backup/table-selection.ts'
import { RowDigest } from './row-digest.ts'
import { hashSchema, type SchemaHashOptions } from './schema-hash.ts'
import { quoteLiteral } from '../sql/quote.ts'

interface ContentOptions {
  /**
   * The kind of backup that the measurement is for. `logical` includes unlogged tables. `physical`, the default, skips
   * unlogged tables because they are empty after recovery.
   */
  backupKind?: 'logical' | 'physical'
  /** Returns true for each table to measure. By default, all tables are measured. */
  tables?: (relation: Relation) => boolean
  /** The level of detail: row counts only (`counts`), or also row digests (`digests`, the default). */
  depth?: 'counts' | 'digests'
  /**
   * If true, no query on a table is planned. Set it on a live server, whose owners can add user-defined code to a table
   * at any time.
   */
  usesCopy?: boolean
  /** If false, sequences are skipped. */
  sequences?: boolean
  /** Options for `pg_dump --schema-only`. If omitted, the schema hash is empty. */
  schema?: Omit<SchemaHashOptions, 'signal'>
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

/**
 * Returns `set local` statements that fix the output format of values for the rest of a transaction, so that row
 * digests are comparable.
 */
export function digestSettingsSql(): string {
  return Object.entries(DIGEST_SETTINGS)
    .map(([name, value]) => `set local ${name} = ${name === 'search_path' ? value : `'${value}'`}`)
    .join('; ')
}

/**
 * Reads the content summary of a database, distributing the tables over the given sessions. Read-only.
 *
 * @param clients - Sessions that are each inside a transaction. For a consistent result they must share a snapshot (see
 *   `withReaders`).
 */
export async function measureContent(
  clients: Client | readonly Client[],
  options: ContentOptions = {},
): Promise<DatabaseContent> {
  const readers = [clients].flat()
  const [first] = readers as [Client, ...Client[]]
  const allRelations = await listRelations(first)
  const sequences = options.sequences === false ? [] : await listSequences(first, options.backupKind)
  for (const reader of readers) await reader.query(digestSettingsSql())
  const { signal, backupKind = 'physical', tables: filter = () => true } = options
  const relations = allRelations
    .filter(({ populated, unlogged }) => populated && (backupKind === 'logical' || !unlogged))
    // Before PostgreSQL 18, COPY cannot read a materialized view.
    .filter(({ kind, isSafeToQuery }) => kind === 'table' || isSafeToQuery)
    .filter(filter)
  const [tables, schema] = await Promise.all([
    measureTables(readers, relations, options),
    options.schema ? hashSchema({ ...options.schema, signal }) : '',
  ])
  return {
    digestMethod: 'sql-2',
    tables,
    sequences: await readSequenceValues(first, sequences),
    largeObjects: await measureLargeObjects(first, options.depth),
    schema,
  }
}

async function measureTables(readers: readonly Client[], relations: Relation[], options: ContentOptions) {
  const found: DatabaseContent['tables'] = {}
  const queue = [...relations]
  const conditions = options.backupKind === 'logical' ? await readDumpConditions(readers[0] as Client) : undefined
  const read = async (client: Client): Promise<void> => {
    for (let relation = queue.shift(); relation; relation = queue.shift()) {
      options.signal?.throwIfAborted()
      const isSafeToQuery = relation.isSafeToQuery && !options.usesCopy
      found[relation.name] = await measureTable(
        client,
        { ...relation, isSafeToQuery },
        options.depth,
        conditions?.get(relation.oid),
      )
      options.onTable?.(relations.length - queue.length, relations.length)
    }
  }
  await Promise.all(readers.map(read))
  return Object.fromEntries(Object.entries(found).sort(([a], [b]) => (a < b ? -1 : 1)))
}

/**
 * Returns the WHERE clauses by which pg_dump selects the rows of extensions' tables, by table OID. CREATE EXTENSION
 * inserts the others.
 */
async function readDumpConditions(client: Client): Promise<Map<number, string>> {
  const sql = 'select unnest(extconfig)::int8::float8 as oid, unnest(extcondition) as condition from pg_extension'
  return new Map(
    (await queryRows<{ oid: number; condition: string }>(client, sql)).map(({ oid, condition }) => [oid, condition]),
  )
}

/**
 * SQL expression for an order-independent digest of a table's rows. Avoids `::text`, because the table owner may have
 * defined a cast whose function would then run in this session.
 */
const TABLE_DIGEST_SQL = `coalesce(sum(hashtextextended(textin(record_out(holdfast_row.*)) collate "C", 0)), 0)::text`

/** Reads a table with COPY, which runs no user-defined code, and returns the count and digest of its rows. */
export async function digestWithCopy(client: Client, table: string): Promise<RowDigest> {
  const copied = new RowDigest()
  // With this encoding, the server sends the stored bytes without converting or validating them.
  for await (const chunk of client.query(copyTo(`copy ${table} to stdout (encoding 'SQL_ASCII')`)))
    copied.updateFrom(chunk as Buffer)
  return copied
}

async function measureTable(
  client: Client,
  { kind, name, isSafeToQuery }: Relation,
  depth: ContentOptions['depth'] = 'digests',
  condition = '',
) {
  if (!isSafeToQuery && !condition) {
    // The restored table has the same definition, so it gets the same kind of digest.
    const copied = await digestWithCopy(client, name)
    return { rows: copied.rows, digest: depth === 'digests' ? copied.digest() : '' }
  }
  const digest = depth === 'digests' ? TABLE_DIGEST_SQL : `''`
  const rows = `${kind === 'table' ? 'only ' : ''}${name}`
  const sql = `select count(*) as rows, ${digest} as digest from ${condition ? `(select * from ${rows} ${condition})` : rows} as holdfast_row`
  const measured = await queryRow<{ rows: string; digest: string }>(client, sql)
  return { rows: Number(measured.rows), digest: measured.digest }
}

/** Bytes of a large object to read at a time. */
const LARGE_OBJECT_CHUNK_BYTES = 1_048_576
const LARGE_OBJECTS_PER_QUERY = 10_000

const CHUNK_DIGEST_SQL =
  "pg_catalog.hashtextextended(oid::text || ':' || at::text || ':' || pg_catalog.encode(chunk, 'hex') collate \"C\", 0)"

/**
 * Returns the count and a combined digest of all large objects.
 *
 * Does not read the `pg_largeobject` catalog, which requires a superuser and can store equal objects as different
 * pages.
 */
export async function measureLargeObjects(client: Client, depth: ContentOptions['depth'] = 'digests') {
  const count = Number(await queryValue(client, 'select count(*) from pg_catalog.pg_largeobject_metadata'))
  if (count === 0 || depth === 'counts') return { count, digest: '' }
  let sum = 0n
  // The first chunk of each object is read without `lo_open`, which gets slower with each object that a transaction
  // opens.
  for (let after = '0'; ; ) {
    const found = await queryRow<{ digest: string | null; last: string | null; long: string[] }>(
      client,
      `with next as materialized (select oid from pg_catalog.pg_largeobject_metadata where oid > $1::oid order by oid limit ${LARGE_OBJECTS_PER_QUERY})
       select sum(${CHUNK_DIGEST_SQL})::text as digest, max(oid::int8)::text as last,
         coalesce(pg_catalog.array_agg(oid::text) filter (where pg_catalog.length(chunk) = ${LARGE_OBJECT_CHUNK_BYTES}), '{}') as long
       from (select oid, 0 as at, pg_catalog.lo_get(oid, 0, ${LARGE_OBJECT_CHUNK_BYTES}) as chunk from next offset 0) as first`,
      after,
    )
    if (!found.last) return { count, digest: String(sum) }
    sum += BigInt(found.digest ?? 0)
    for (const oid of found.long) sum += await digestRemainingChunks(client, oid)
    after = found.last
  }
}

async function digestRemainingChunks(client: Client, oid: string): Promise<bigint> {
  const { rows } = await client.query<{ digest: string }>(
    `with opened as materialized (select pg_catalog.lo_open($1::oid, 262144) as handle),
       sized as materialized (select pg_catalog.lo_lseek64(handle, 0, 2) as bytes, handle from opened),
       closed as materialized (select bytes, pg_catalog.lo_close(handle) from sized),
       chunks as (select $1::oid as oid, at, pg_catalog.lo_get($1::oid, at, ${LARGE_OBJECT_CHUNK_BYTES}) as chunk
                  from closed, pg_catalog.generate_series(${LARGE_OBJECT_CHUNK_BYTES}::int8, bytes - 1, ${LARGE_OBJECT_CHUNK_BYTES}) as at)
     select coalesce(sum(${CHUNK_DIGEST_SQL}), 0)::text as digest from chunks`,
    [oid],
  )
  return BigInt(rows[0]?.digest ?? 0)
}

type Sequences = DatabaseContent['sequences']

interface SequenceDefinition {
  name: string
  increment: string
}

/**
 * Lists the sequences. An extension's sequences are listed only for a logical backup, and only if the extension
 * registers them for dumps.
 */
function listSequences(client: Client, backupKind = 'physical'): Promise<SequenceDefinition[]> {
  return queryRows(
    client,
    `select format('%I.%I', qn.nspname, q.relname) as name, s.seqincrement::text as increment
     from pg_catalog.pg_sequence s
       join pg_catalog.pg_class q on q.oid = s.seqrelid
       join pg_catalog.pg_namespace qn on qn.oid = q.relnamespace
       left join pg_catalog.pg_depend owned on owned.classid = 'pg_catalog.pg_class'::regclass and owned.objid = q.oid and owned.objsubid = 0
         and owned.refclassid = 'pg_catalog.pg_class'::regclass and owned.refobjsubid > 0 and owned.deptype in ('a', 'i')
     where q.relpersistence <> 't' and qn.nspname !~ '^pg_' and qn.nspname <> 'information_schema'
       and (not exists (select from pg_catalog.pg_depend d where d.classid = 'pg_catalog.pg_class'::regclass and d.objid in (q.oid, owned.refobjid) and d.deptype = 'e')
         or ${backupKind === 'logical'} and q.oid in (select unnest(extconfig) from pg_catalog.pg_extension))
     order by 1`,
  )
}

/**
 * Returns the next value and increment of each sequence, by qualified name. Sequences are not transactional, so these
 * are the current values even inside a snapshot.
 */
export async function readSequences(client: Client): Promise<Sequences> {
  return readSequenceValues(client, await listSequences(client))
}

const SEQUENCES_PER_QUERY = 200

/** Returns for each sequence the value that the next `nextval` call would return. */
async function readSequenceValues(client: Client, sequences: readonly SequenceDefinition[]): Promise<Sequences> {
  const found: Sequences = {}
  for (let at = 0; at < sequences.length; at += SEQUENCES_PER_QUERY) {
    const selects = sequences.slice(at, at + SEQUENCES_PER_QUERY).map(
      ({ name, increment }) => `select ${quoteLiteral(name)}::text as name, '${increment}'::text as increment,
        (last_value::numeric + case when is_called then ${increment} else 0 end)::text as value from ${name}`,
    )
    const rows = await queryRows<SequenceDefinition & { value: string }>(client, selects.join(' union all '))
    for (const { name, value, increment } of rows) found[name] = { value, increment }
  }
  return found
}

/**
 * Merges two readings of the same sequences. Each sequence keeps its `value` from `before`. If the sequence has
 * changed, its value from `after` is added as `endValue`.
 */
export function mergeSequenceReadings(before: Sequences, after: Sequences): Sequences {
  return Object.fromEntries(
    Object.entries(before).map(([name, sequence]) => {
      const endValue = after[name]?.value
      return [name, endValue === undefined || endValue === sequence.value ? sequence : { ...sequence, endValue }]
    }),
  )
}
