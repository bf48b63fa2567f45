import { join } from 'node:path'
import { type Cluster, createCluster, type PostgresVersion } from '../toolbox/postgres.ts'
import { type Bench, raceWithAbort } from './bench.ts'
import { fillFolder, rewriteFiles } from './folder.ts'
import { DATABASE } from './names.ts'

/** One row of the comparison. The goals are the highest acceptable ratios of Holdfast to restic. */
export interface Scenario {
  name: string
  timeGoal: number
  /** The goal for stored bytes, if there is one. */
  bytesGoal?: number
  /** The goal for the bytes that the server sends, if there is one. */
  sentGoal?: number
}

interface Change extends Scenario {
  apply(): Promise<unknown>
  /** Runs after the measurement. If absent, the change is kept, and is part of the later deltas of the round. */
  undo?(): Promise<unknown>
}

export interface Workload {
  /** The name of the source in Holdfast's configuration. */
  source: 'dump' | 'embeddings' | 'folder'
  /** The server that has the database, or the path of the folder. */
  data: { cluster: Cluster } | { root: string }
  first: Scenario
  changes: Change[]
  /** Brings the data into its original state. Runs at the start of each round. */
  reset(): Promise<unknown>
  /** Applies the changes of one of the `steps` parts of a day. `step` counts from 1. */
  advanceDay?(step: number, steps: number): Promise<unknown>
}

/** The disk space of one row in each of `orders` and `events`, with their index entries. */
const BYTES_PER_ORDER = 367
/** The disk space of one embedding. A TOAST page holds two. */
const BYTES_PER_EMBEDDING = 4_220
const DIMENSIONS = 768
/** The size of the embeddings relative to `--size`. */
const EMBEDDINGS_SHARE = 0.4
const FIRST_DUMP_GOAL = 1.15
/** The `--size` at which the folder has 340 MB. */
const REFERENCE_SIZE = 1e9
const REFERENCE_FILES = 20_000
const AVERAGE_FILE_BYTES = 17_000

/**
 * Starts a server with an empty database. It is neither restarted nor replaced within a round, because a delta would
 * then skip no pages.
 */
async function startDatabase({ dir, say, signal, cleanup }: Bench, name: string, version?: PostgresVersion) {
  // Disable background work that would distort the measurements.
  const quiet = { autovacuum: 'off', shared_buffers: '128MB', max_wal_size: '4GB', checkpoint_timeout: '1h' }
  const fastFill = {
    wal_level: 'minimal',
    max_wal_senders: '0',
    full_page_writes: 'off',
    maintenance_work_mem: '512MB',
  }
  const settings = { ...quiet, ...fastFill }
  const cluster = await createCluster({
    dir: join(dir, `cluster-${name}`),
    dbname: DATABASE,
    settings,
    ...(version && { version }),
  })
  cleanup.add(() => cluster.destroy())
  const query = (sql: string) => raceWithAbort(cluster.query(sql, DATABASE), signal)
  /** Runs the statements, and then VACUUM. Otherwise the first reader would have to prune pages and write hint bits. */
  const write = async (table: string, sql: string) => {
    for (const statement of [sql, `vacuum freeze ${table}`, 'checkpoint']) await query(statement)
  }
  /** Creates the tables anew from their queries, each in its own session. */
  const fill = async (rows: number, tables: Record<string, string>) => {
    say(`filling ${Object.keys(tables).join(' and ')} with ${rows} rows`)
    const create = ([table, select]: [string, string], at: number) =>
      write(
        table,
        `select setseed(${1 / (at + 4)}); drop table if exists ${table}; create table ${table} as ${select};
        alter table ${table} add primary key (id); analyze ${table}`,
      )
    await Promise.all(Object.entries(tables).map(create))
    const [row] = await query('select round(pg_database_size(current_database()) / 1e6) as mb')
    say(`the database has ${String(row?.['mb'])} MB`)
  }
  return { cluster, query, write, fill }
}

/**
 * Starts a server for a database of `--size` with two tables. The `changes` are made to the smaller table, `orders`.
 */
export async function createDumpWorkload(bench: Bench): Promise<Workload & { data: { cluster: Cluster } }> {
  const rows = Math.max(1_000, Math.round(bench.size / BYTES_PER_ORDER))
  const percent = Math.round(rows / 100)
  const { cluster, query, write, fill } = await startDatabase(bench, 'dump')
  const change = (sql: string) => () => write('orders', sql)
  return {
    source: 'dump',
    data: { cluster },
    first: { name: 'first dump', bytesGoal: 1.02, timeGoal: FIRST_DUMP_GOAL },
    // An update or a deletion cannot be undone without writing the pages again, so the change that touches most pages
    // comes last.
    changes: [
      {
        ...{ name: 'one row updated', bytesGoal: 0.2, timeGoal: 0.25 },
        apply: change(`update orders set amount = amount + 1 where id = ${Math.round(rows / 3)}`),
      },
      {
        ...{ name: '1 % appended', bytesGoal: 0.7, timeGoal: 0.25, sentGoal: 0.05 },
        apply: change(`insert into orders ${selectOrdersSql(rows + 1, rows + percent)}`),
        undo: change(`delete from orders where id > ${rows}`),
      },
      {
        name: 'oldest 1 % deleted',
        bytesGoal: 1,
        timeGoal: 0.25,
        apply: change(`delete from orders where id <= ${percent}`),
      },
      {
        ...{ name: '0.1 % of the rows updated, scattered', bytesGoal: 0.2, timeGoal: 0.35 },
        apply: change('update orders set amount = amount + 1 where hashint8(id) % 1000 = 0'),
      },
    ],
    reset: () => fill(rows, { orders: selectOrdersSql(1, rows), events: selectEventsSql(1, rows) }),
    // Over the day, both tables get 1 % more rows, and 0.5 % of their rows are updated at random. That is too little
    // for autovacuum.
    advanceDay(step, steps) {
      const [from, to] = [step - 1, step].map((done) => rows + Math.round((percent * done) / steps)) as [number, number]
      const chosen = `id = any(array(select 1 + floor(random() * ${rows})::bigint from generate_series(1, ${Math.round(percent / 2 / steps)})))`
      return query(`select setseed(${step / steps});
        insert into orders ${selectOrdersSql(from + 1, to)}; insert into events ${selectEventsSql(from + 1, to)};
        update orders set amount = amount + 1 where ${chosen}; update events set at = at + interval '1 second' where ${chosen}`)
    },
  }
}

const selectOrdersSql = (from: number, to: number) =>
  `select n as id, (random() * 100000)::int as customer, (array['new', 'paid', 'packed', 'sent', 'returned'])[n % 5 + 1] as status,
    round((random() * 1000)::numeric, 2) as amount, md5(n::text) as reference,
    timestamptz '2026-01-01' + (10 * n + (random() * 9)::int) * interval '1 second' as created
  from generate_series(${from}::bigint, ${to}) n`

const selectEventsSql = (from: number, to: number) =>
  `select n as id, (random() * ${to})::bigint as order_id, timestamptz '2026-01-01' + (10 * n + (random() * 9)::int) * interval '1 second' as at,
    format('{"type": "%s", "session": "%s", "request": "%s", "milliseconds": %s, "client": "web shop"}',
      (array['viewed', 'added', 'paid'])[n % 3 + 1], md5('session' || n), md5('request' || n), (random() * 2000)::int) as payload
  from generate_series(${from}::bigint, ${to}) n`

/** Starts a server with pgvector for one table of embeddings, which are stored in TOAST. */
export async function createEmbeddingsWorkload(bench: Bench): Promise<Workload> {
  const rows = Math.max(1_000, Math.round((EMBEDDINGS_SHARE * bench.size) / BYTES_PER_EMBEDDING))
  const { cluster, query, write, fill } = await startDatabase(bench, 'embeddings', '18-extensions')
  await query('create extension vector')
  const append = () =>
    write('embeddings', `insert into embeddings ${selectEmbeddingsSql(rows, Math.round(rows / 100))}`)
  return {
    source: 'embeddings',
    data: { cluster },
    first: { name: 'embeddings, first dump', timeGoal: FIRST_DUMP_GOAL },
    changes: [{ name: 'embeddings, 1 % appended', timeGoal: 0.1, sentGoal: 0.05, apply: append }],
    reset: () => fill(rows, { embeddings: selectEmbeddingsSql(0, rows) }),
  }
}

/**
 * Selects unit vectors, each the normalized sum of another pair of random vectors. That needs few calls of `random()`,
 * and neither compression nor deduplication can tell the result from independent random numbers.
 */
function selectEmbeddingsSql(lastId: number, rows: number): string {
  const randomVectors = `select array_agg(random() - 0.5)::vector as v
    from generate_series(1, ${Math.ceil(Math.sqrt(rows))}) n, generate_series(1, ${DIMENSIONS}) dimension group by n`
  return `with a as materialized (${randomVectors}), b as materialized (${randomVectors})
    select ${lastId} + row_number() over () as id, md5(random()::text) as document, l2_normalize(a.v + b.v)::vector(${DIMENSIONS}) as embedding
    from a, b limit ${rows}`
}

/** Creates a folder of incompressible files. */
export async function createFolderWorkload({ dir, size, say, signal }: Bench): Promise<Workload> {
  const files = Math.max(200, Math.round((REFERENCE_FILES * size) / REFERENCE_SIZE))
  const shape = { root: join(dir, 'files'), files, averageBytes: AVERAGE_FILE_BYTES }
  say(`writing ${files} files`)
  await fillFolder(shape, signal)
  return {
    source: 'folder',
    data: { root: shape.root },
    first: { name: `folder of ${files.toLocaleString('en-US')} files, first backup`, bytesGoal: 1, timeGoal: 1 },
    changes: [],
    reset: async () => {},
    // Over the day, 1 % of the files get new contents.
    advanceDay: (step, steps) =>
      rewriteFiles(shape, Math.round((files * step) / steps / 100) - Math.round((files * (step - 1)) / steps / 100)),
  }
}
