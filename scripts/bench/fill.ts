/**
 * Fills the benchmark database with order tables. Each has two indexes and a mix of compressible text and
 * incompressible hashes.
 */
import type { Cluster } from '../toolbox/postgres.ts'
import { type Bench, raceWithAbort } from './bench.ts'
import { DATABASE } from './names.ts'

/** Approximate disk space of one generated row, including its index entries. */
const BYTES_PER_ROW = 210

export async function fillOrderTables(cluster: Cluster, { size, say, signal }: Bench, tables: number): Promise<void> {
  const rows = Math.max(1_000, Math.round(size / tables / BYTES_PER_ROW))
  say(`filling ${tables} tables with ${rows} rows each`)
  for (let number = 1; number <= tables; number++) {
    await raceWithAbort(cluster.query(createOrdersTableSql(`orders_${number}`, rows), DATABASE), signal)
  }
  // Otherwise the first reader would have to write the hint bits.
  await raceWithAbort(cluster.query('vacuum freeze analyze', DATABASE), signal)
  await cluster.query('checkpoint', DATABASE)
  const [row] = await cluster.query(`select pg_size_pretty(pg_database_size('${DATABASE}')) as size`)
  say(`the database has ${String(row?.['size'])}`)
}

function createOrdersTableSql(table: string, rows: number): string {
  return `create table ${table} as
      select n as id, (random() * 100000)::int as customer, (array['new', 'paid', 'packed', 'sent', 'returned'])[n % 5 + 1] as status,
        round((random() * 1000)::numeric, 2) as amount, md5(n::text) || ' ' || repeat('words of an order, ', (n % 4)::int + 1) as note,
        timestamptz '2026-01-01' + n * interval '1 second' as created
      from generate_series(1, ${rows}::bigint) n;
    alter table ${table} add primary key (id);
    create index on ${table} (customer, created)`
}
