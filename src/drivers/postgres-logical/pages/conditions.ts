/**
 * Locks the large tables of a backup, and reads the conditions under which an unchanged page has the same COPY text as in an earlier backup.
 * A table that is not known to meet them is read whole.
 */
import { hash } from 'node:crypto'
import { join } from 'node:path'
import { type Client, closeSession, queryRow, queryRows } from '../../../postgres/client.ts'
import { FIRST_USER_OID } from '../../../postgres/dependencies.ts'
import { readSystemId } from '../../../postgres/login-rights.ts'
import { isBehindPooler } from '../../../postgres/poolers.ts'
import { readProgramVersion } from '../../../postgres/programs.ts'
import { openReader } from '../../../postgres/snapshot-readers.ts'
import { listRelations } from '../../../postgres/table-selection.ts'
import { IS_SAFE_TO_QUERY_SQL } from '../../../postgres/user-code.ts'
import { getSplitSizes } from '../config.ts'
import { countAllowedReaders, MIN_PARALLEL_BYTES } from '../dump/parallel-limits.ts'
import type { DumpJob } from '../dump/pg-dump.ts'
import { hasExactPattern, isSelected, type SourceRelation } from '../dump/resolve-selection.ts'
import type { IndexedTable, PageIndex } from './page-index.ts'

export interface PagedTable {
  relation: SourceRelation
  pages: number
  conditions: IndexedTable['conditions']
}

/** A session in the backup's snapshot that has locked `tables`. */
export interface PageSession {
  client: Client
  horizon: string
  /** The conditions that all tables have in common. */
  shared: IndexedTable['conditions']
  tables: PagedTable[]
  /** The reason why a large table is read whole, by its name. */
  readWhole: Map<string, string>
}

/** The extensions whose types are printed from the stored value alone. */
const PLAIN_EXTENSIONS = ['citext', 'cube', 'hstore', 'ltree', 'postgis', 'vector']

/** Citus keeps the rows of a distributed table on other servers, and PostgreSQL Anonymizer replaces values as they are read. */
const UNSAFE_EXTENSIONS = ['citus', 'anon']

/** Lists the types of the columns of `pg_class c`, and the types that they consist of. */
const USED_TYPES_SQL = `with recursive used (oid) as (
    select atttypid from pg_attribute where attrelid = c.oid and attnum > 0 and not attisdropped
    union select part from used join pg_type t using (oid), lateral (values (t.typbasetype), (t.typelem)
      union all select atttypid from pg_attribute where attrelid = t.typrelid and attnum > 0 and not attisdropped
      union all select rngsubtype from pg_range where t.oid in (rngtypid, rngmultitypid)) parts (part) where part <> 0)`

const describeColumns = (relation: string) => `array(select row(attnum, attname, atttypid, atttypmod, attgenerated, attmissingval::text)
  from pg_attribute where attrelid = ${relation} and attnum > 0 order by attnum)`

/** Values of the types `reg…` and `aclitem` are printed as the current names of other objects. */
const TABLES_SQL = `select c.oid::int8::float8 as oid, pg_relation_filenode(c.oid)::text as file,
    (pg_relation_size(c.oid) / current_setting('block_size')::int)::float8 as pages,
    row(c.oid::regclass, pg_get_userbyid(relowner), relpersistence, relpartbound, ${describeColumns('c.oid')},
      array(select inhparent from pg_inherits where inhrelid = c.oid order by 1))::text as definition, types,
    case when relam <> (select oid from pg_am where amname = 'heap') then 'it has another access method'
      when not ${IS_SAFE_TO_QUERY_SQL} then 'a query could run user-defined code'
      when row_security_active(c.oid) then 'row security applies to it'
      when not has_table_privilege(c.oid, 'select') then 'the role may not read its system columns'
      else 'the text of the type ' || unknown || ' can change without a write' end as obstacle
  from pg_class c, lateral (${USED_TYPES_SQL}
    select string_agg(row(t.oid, typtype, ${describeColumns('typrelid')},
        array(select row(e.oid, enumlabel) from pg_enum e where enumtypid = t.oid order by e.oid))::text, '' order by t.oid) as types,
      min(typname::text) filter (where case when t.oid < ${FIRST_USER_OID} then typname ~ '^(reg|aclitem)'
        else typtype = 'b' and typcategory <> 'A' and not exists (select from pg_depend join pg_extension x on x.oid = refobjid
          where (classid, objid, deptype) = (t.tableoid, t.oid, 'e') and extname = any($2)) end) as unknown
    from used join pg_type t using (oid)) described
  where c.oid = any($1)`

/**
 * Transaction IDs are used again if a disk snapshot was rolled back, or a crash has lost asynchronous commits. After the crash of a backend,
 * the postmaster keeps running, and only the reset of the statistics shows the restart.
 */
const SERVER_SQL = `select row(extract(epoch from pg_postmaster_start_time()), pg_is_in_recovery(),
    (select extract(epoch from stats_reset) from pg_stat_get_archiver()))::text as start,
  (select oid::text from pg_database where datname = current_database()) as database,
  row(version(), current_setting('lc_monetary'))::text as software`

/** The settings of pg_dump's session, and further settings that make the planner read ranges of pages in order, with one process. */
const SESSION_SQL = Object.entries({
  ...{ timezone: 'UTC', bytea_output: 'hex', extra_float_digits: '3', IntervalStyle: 'postgres', synchronize_seqscans: 'off' },
  ...{ enable_seqscan: 'off', enable_indexscan: 'off', enable_indexonlyscan: 'off', enable_bitmapscan: 'off', enable_tidscan: 'on' },
  ...{ row_security: 'off', enable_memoize: 'off', max_parallel_workers_per_gather: '0', jit: 'off' },
})
  .map(([name, value]) => `set local ${name} = '${value}'`)
  .join('; ')

const digest = (value: unknown): string => hash('sha256', JSON.stringify(value)).slice(0, 32)

async function openAndLock(job: DumpJob, tables: readonly SourceRelation[], waiting: '' | 'nowait'): Promise<Client> {
  const { signal, applicationName, snapshot, config } = job
  const client = await openReader(job.connection, { signal, applicationName, snapshot, lockWaitMs: config.lockWaitMs })
  try {
    await client.query(`${SESSION_SQL}; lock table ${tables.map(({ name }) => `only ${name}`).join(', ')} in access share mode ${waiting}`)
    return client
  } catch (error) {
    await closeSession(client)
    throw error
  }
}

/**
 * Opens further sessions to scan `tables`, up to `jobs` in all. Does without a session that gets no connection or would wait for a lock,
 * because it would wait for a statement that waits for the first session.
 */
export async function openScanSessions(first: Client, job: DumpJob, tables: readonly PagedTable[]): Promise<Client[]> {
  const { jobs, minParallelBytes = MIN_PARALLEL_BYTES } = job.config
  const useful = Math.floor(tables.reduce((sum, { pages }) => sum + pages * 8192, 0) / minParallelBytes)
  if (useful < 2 || isBehindPooler(job.connection)) return []
  const wanted = Math.min(useful, await countAllowedReaders(first, jobs))
  const relations = tables.map(({ relation }) => relation)
  const opened = await Promise.allSettled(Array.from({ length: wanted - 1 }, () => openAndLock(job, relations, 'nowait')))
  return opened.flatMap((result) => (result.status === 'fulfilled' ? result.value : []))
}

/**
 * Locks the large tables, before pg_dump does. Returns undefined if there are none. The caller closes the session.
 *
 * @param monitor - A session outside the snapshot, because the server prints values with the current catalog.
 */
export async function openPageSession(
  monitor: Client,
  job: DumpJob,
  relations: readonly SourceRelation[],
): Promise<PageSession | undefined> {
  const { config, info } = job
  const minBytes = getSplitSizes(config).own
  const isPlain = (table: SourceRelation) => table.kind === 'r' && table.extension === null && !(info.replica && table.isUnlogged)
  const byOid = new Map(relations.filter((table) => isPlain(table) && isSelected(table)).map((table) => [table.oid, table]))
  const sizes = await listRelations(monitor, {}, [...byOid.keys()])
  const large = sizes.flatMap(({ oid, bytes }) => (bytes >= minBytes && byOid.get(oid)) || [])
  if (large.length === 0) return undefined

  const client = await openAndLock(job, large, '')
  const { horizon } = await queryRow<{ horizon: string }>(client, 'select pg_snapshot_xmin(pg_current_snapshot())::text as horizon')
  const server = await queryRow<{ start: string; database: string; software: string }>(monitor, SERVER_SQL)
  const shared = {
    'the server was restarted or replaced': digest([await readSystemId(monitor), info.timeline, server.start]),
    // A copy of a template has the template's OIDs, files and transaction IDs.
    'the database was created again': server.database,
    'the server, pg_dump or an extension was updated': digest([
      server.software,
      info.extensions,
      await readProgramVersion(join(job.binDir, 'pg_dump')),
    ]),
  }
  type Row = { oid: number; file: string; pages: number; definition: string; types: string; obstacle: string | null }
  const rows = await queryRows<Row>(
    monitor,
    TABLES_SQL,
    large.map(({ oid }) => oid),
    PLAIN_EXTENSIONS,
  )
  const session: PageSession = { client, horizon, shared, tables: [], readWhole: new Map() }
  for (const { oid, file, pages, definition, types, obstacle } of rows) {
    const relation = byOid.get(oid) as SourceRelation
    const own = {
      'it was rewritten': file,
      'its definition has changed': digest(definition),
      'one of its types has changed': digest(types),
    }
    const extension = UNSAFE_EXTENSIONS.find((name) => name in info.extensions)
    const naming = hasExactPattern(relation) ? undefined : 'its name is not ASCII, and the database is not UTF8'
    const reason = obstacle ?? naming ?? (extension && `the database uses the extension ${extension}`)
    if (reason) session.readWhole.set(relation.name, reason)
    else session.tables.push({ relation, pages, conditions: { ...shared, ...own } })
  }
  return session
}

/** Transaction IDs of 32 bits can be compared only within 2^31 of each other. */
const MAX_TRANSACTIONS = 1_000_000_000n

/** Returns the entry of a table in an earlier index, or the reason why the rule does not hold for it. */
export function matchIndex(
  index: PageIndex,
  { horizon, shared }: PageSession,
  { relation, conditions }: PagedTable,
): IndexedTable | string {
  const indexed = index.tables.find(({ oid }) => oid === relation.oid)
  const findChange = (now: PagedTable['conditions'], before = now) => Object.keys(now).find((reason) => now[reason] !== before[reason])
  if (!indexed && index.candidates.includes(relation.oid)) return 'the full backup could not map its rows to pages'
  if (!indexed) return findChange(shared, index.tables[0]?.conditions) ?? 'the full backup has no page index for it'
  const changed = findChange(conditions, indexed.conditions)
  const distance = BigInt(horizon) - BigInt(index.horizon)
  return changed ?? (distance > MAX_TRANSACTIONS ? 'the full backup is a billion transactions old' : indexed)
}

/** Returns true if a new full backup would let later deltas skip most of the pages that `index` does not. */
export function isIndexOutdated(index: PageIndex, session: PageSession): boolean {
  const wasRefused = (oid: number) => index.candidates.includes(oid) && !index.tables.some((table) => table.oid === oid)
  const isOutdated = (table: PagedTable) => typeof matchIndex(index, session, table) === 'string' && !wasRefused(table.relation.oid)
  return session.tables.reduce((sum, table) => sum + (isOutdated(table) ? table.pages : -table.pages), 0) > 0
}
