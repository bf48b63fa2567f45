/** The database and the folder that Holdfast and restic back up, and the changes that are made to them. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { type Cluster, createCluster } from '../toolbox/postgres.ts'
import { type Bench, raceWithAbort } from './bench.ts'
import { addFiles, fillFolder } from './folder.ts'
import { DATABASE } from './names.ts'

/** One row of the comparison. The goals are the highest acceptable ratios of Holdfast to restic. */
export interface Scenario {
  name: string
  bytesGoal: number
  timeGoal: number
}

export interface Workload {
  /** The name of the source in Holdfast's configuration. */
  source: 'dump' | 'folder'
  first: Scenario
  changes: (Scenario & { apply(): Promise<unknown> })[]
  /** Undoes the last change. Idempotent. */
  reset(): Promise<void>
}

/** The `--size` at which the database has 560 MB and the folder has 340 MB. */
const REFERENCE_SIZE = 1e9
const REFERENCE_ROWS = 1_500_000
const REFERENCE_FILES = 20_000
const AVERAGE_FILE_BYTES = 17_000
const TEMPLATE = 'original'

/** Starts a PostgreSQL server with two tables. All changes are made to the smaller table, `orders`. */
export async function createDumpWorkload({ dir, size, say, signal, cleanup }: Bench): Promise<Workload & { cluster: Cluster }> {
  const rows = Math.max(1_000, Math.round((REFERENCE_ROWS * size) / REFERENCE_SIZE))
  say(`filling 2 tables with ${rows} rows each`)
  // Disable background work that would distort the measurements.
  const settings = { autovacuum: 'off', shared_buffers: '128MB', max_wal_size: '4GB', checkpoint_timeout: '1h' }
  const noArchive = { wal_level: 'minimal', max_wal_senders: '0' }
  const cluster = await createCluster({ dir: join(dir, 'cluster'), dbname: TEMPLATE, settings: { ...settings, ...noArchive } })
  cleanup.add(() => cluster.destroy())
  const runAndVacuum = async (sql: string, database: string) => {
    // Otherwise the first reader would have to prune pages and write hint bits.
    for (const statement of [sql, 'vacuum freeze', 'checkpoint']) await raceWithAbort(cluster.query(statement, database), signal)
  }
  await runAndVacuum(createTablesSql(rows), TEMPLATE)
  const [row] = await cluster.query(`select round(pg_database_size('${TEMPLATE}') / 1e6) as mb`)
  say(`the database has ${String(row?.['mb'])} MB`)

  let isOriginal = false
  const reset = async () => {
    if (isOriginal) return
    await cluster.query(`drop database if exists ${DATABASE}`)
    await cluster.query(`create database ${DATABASE} template ${TEMPLATE} strategy file_copy`)
    isOriginal = true
  }
  const change = (name: string, bytesGoal: number, sql: string) => {
    const apply = () => {
      isOriginal = false
      return runAndVacuum(sql, DATABASE)
    }
    return { name, bytesGoal, timeGoal: 0.9, apply }
  }
  const percent = Math.round(rows / 100)
  const changes = [
    change('one row updated', 0.2, `update orders set amount = amount + 1 where id = ${Math.round(rows / 3)}`),
    change('1 % appended', 0.7, `insert into orders ${selectOrdersSql(rows + 1, rows + percent)}`),
    change('oldest 1 % deleted', 1, `delete from orders where id <= ${percent}`),
    change('0.1 % of the rows updated, scattered', 0.2, 'update orders set amount = amount + 1 where hashint8(id) % 1000 = 0'),
  ]
  await reset()
  return { source: 'dump', cluster, first: { name: 'first dump', bytesGoal: 1.02, timeGoal: 0.9 }, changes, reset }
}

const selectOrdersSql = (from: number, to: number) =>
  `select n as id, (random() * 100000)::int as customer, (array['new', 'paid', 'packed', 'sent', 'returned'])[n % 5 + 1] as status,
    round((random() * 1000)::numeric, 2) as amount, md5(n::text) as reference,
    timestamptz '2026-01-01' + (10 * n + (random() * 9)::int) * interval '1 second' as created
  from generate_series(${from}::bigint, ${to}) n`

const createTablesSql = (rows: number) =>
  `select setseed(0.25);
  create table orders as ${selectOrdersSql(1, rows)};
  create table events as
    select n as id, (random() * ${rows})::bigint as order_id, timestamptz '2026-01-01' + (10 * n + (random() * 9)::int) * interval '1 second' as at,
      format('{"type": "%s", "session": "%s", "request": "%s", "milliseconds": %s, "client": "web shop"}',
        (array['viewed', 'added', 'paid'])[n % 3 + 1], md5('session' || n), md5('request' || n), (random() * 2000)::int) as payload
    from generate_series(1::bigint, ${rows}) n;
  alter table orders add primary key (id);
  alter table events add primary key (id);
  analyze`

/** Creates a folder of incompressible files. */
export async function createFolderWorkload({ dir, size, say, signal }: Bench): Promise<Workload & { root: string }> {
  const files = Math.max(200, Math.round((REFERENCE_FILES * size) / REFERENCE_SIZE))
  const shape = { root: join(dir, 'files'), files, averageBytes: AVERAGE_FILE_BYTES }
  say(`writing ${files} files`)
  await fillFolder(shape, signal)
  const added: string[] = []
  const goals = { bytesGoal: 1, timeGoal: 1 }
  return {
    source: 'folder',
    root: shape.root,
    first: { name: `folder of ${files.toLocaleString('en-US')} files, first backup`, ...goals },
    changes: [{ name: 'the folder with 1 % new files', ...goals, apply: async () => added.push(...(await addFiles(shape, signal))) }],
    async reset() {
      for (const path of added.splice(0)) await rm(path)
    },
  }
}
