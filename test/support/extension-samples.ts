/** Small databases that use PostgreSQL extensions as an application would, and helpers to restore and query them. */
import { join } from 'node:path'
import { queryOnce } from '../../scripts/toolbox/postgres.ts'
import type { LogicalSourceConfig } from '../../src/config/schema.ts'
import { messageOf } from '../../src/core/errors.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { Warning } from '../../src/core/warnings.ts'
import type { DriverRestoreOptions, RestoredInstance } from '../../src/driver-kit/job.ts'
import type { Source } from '../../src/drivers/source.ts'
import { parseConnection } from '../../src/postgres/connection/conninfo.ts'
import { contextFor } from '../conformance/driver.ts'
import { cluster, driverOf, root, source } from './logical-cases.ts'

export interface ExtensionSample {
  /** The major versions of PostgreSQL to test. */
  versions: (17 | 18)[]
  /** The extensions that the sample uses in addition to the one that it is named after. */
  alsoUses?: string[]
  create: string
  /** Statements that write and then read. The rows of the last statement are compared. */
  use: string
  isRestoredInPlace?: boolean
  /** True if pg_dump omits state that `use` needs, so that no restore can answer like the source. */
  isLostByDump?: boolean
}

const dimension = (position: number, name: string) =>
  `<pc:dimension><pc:position>${position}</pc:position><pc:size>4</pc:size><pc:name>${name}</pc:name><pc:interpretation>int32_t</pc:interpretation></pc:dimension>`
const LOAD_AGE = `load 'age'; set search_path = ag_catalog, public;`

export const SAMPLES = {
  age: {
    versions: [17, 18],
    isRestoredInPlace: true,
    create: `create extension age; ${LOAD_AGE} select create_graph('people'), create_graph('empty');
      select * from cypher('people', $$ create (:Person {name: 'Ann'})-[:KNOWS]->(:Person {name: 'Bob'}) $$) as (v agtype)`,
    use: `${LOAD_AGE} select drop_graph('empty', true), create_graph('third');
      select * from cypher('people', $$ match (b {name: 'Bob'}) create (b)-[:OWNS]->(:Dog {name: 'Rex'}) $$) as (v agtype);
      select * from cypher('people', $$ match (a)-[e]->(b) return a.name, type(e), b.name order by a.name $$) as (a agtype, e agtype, b agtype)`,
  },
  timescaledb: {
    versions: [17, 18],
    isRestoredInPlace: true,
    create: `create extension timescaledb; create table devices as select generate_series(0, 2) as id; alter table devices add primary key (id);
      create table m (t timestamptz, d int references devices, primary key (d, t)); select create_hypertable('m', 't');
      insert into m select '2026-01-01Z'::timestamptz + n * interval '1 day', n % 3 from generate_series(1, 20) n`,
    use: `insert into m values ('2026-01-02 12:00Z', 1), ('2026-06-01Z', 2); select drop_chunks('m', '2026-01-08Z'::timestamptz);
      select count(*), count(distinct time_bucket('7 days', t)) as weeks, count(distinct tableoid) as chunks,
        (select count(*) from only m) as outside_chunks, (select count(*) from pg_constraint where confrelid = 'devices'::regclass) as keys from m`,
  },
  vector: {
    versions: [17, 18],
    create: `create extension vector; create table items (id int, v vector(3));
      insert into items select n, array[n, n % 7, 1] from generate_series(1, 50) n; insert into items values (0, null);
      create index on items using hnsw (v vector_l2_ops); create index on items using ivfflat (v vector_ip_ops) with (lists = 2);
      create index on items using hnsw ((v::halfvec(3)) halfvec_cosine_ops) where id > 10;
      create index on items using hnsw ((binary_quantize(v)::bit(3)) bit_hamming_ops)`,
    use: `insert into items values (99, '[7.1, 0, 1]'); set enable_seqscan = off; select id from items order by v <-> '[7, 0, 1]' limit 2`,
  },
  postgis: {
    versions: [17, 18],
    alsoUses: ['postgis_topology'],
    create: `create extension postgis; create extension postgis_topology;
      insert into spatial_ref_sys select 990001, 'own', 1, srtext, proj4text from spatial_ref_sys where srid = 4326;
      create table places (id int generated always as identity primary key, g geography(point, 990001)); create index on places using gist (g);
      insert into places (g) values ('SRID=990001;POINT EMPTY'), ('SRID=990001;POINT(1 2)'); create view near as select id from places;
      create table sample as select 'POINT(1 2)'::geometry as site;
      create table visits (place int references places); insert into visits values (2);
      select topology.createtopology('map', 4326); create table roads (id int);
      select topology.addtopogeometrycolumn('map', 'public', 'roads', 'shape', 'LINE');
      insert into roads values (1, topology.totopogeom('SRID=4326;LINESTRING(0 0, 2 2)'::geometry, 'map', 1))`,
    use: `insert into places (g) values ('SRID=990001;POINT(1 2.001)');
      insert into roads values (2, topology.totopogeom('SRID=4326;LINESTRING(2 2, 3 0)'::geometry, 'map', 1));
      select id, (select count(*) from map.edge) as edges from places join near using (id) where st_dwithin(g, 'SRID=990001;POINT(1 2)', 200) order by 1`,
  },
  pg_partman: {
    versions: [17, 18],
    create: `create schema partman; create extension pg_partman schema partman; create table events (id bigint not null) partition by range (id);
      select partman.create_parent('public.events', 'id', '10'); insert into events select generate_series(1, 25)`,
    use: `select partman.run_maintenance(); insert into events values (65); select tableoid::regclass::text, count(*) from events group by 1 order by 1`,
  },
  pg_cron: {
    versions: [17, 18],
    create: `create extension pg_cron; select cron.schedule('0 0 29 2 *', 'select 1')`,
    use: `select cron.schedule('0 0 29 2 *', 'select 2'); select jobid, command from cron.job order by 1`,
  },
  hll: {
    versions: [18],
    create: `create extension hll; create table visitors as select hll_add_agg(hll_hash_integer(n)) as seen from generate_series(1, 100) n`,
    use: `update visitors set seen = seen || hll_hash_integer(0); select hll_cardinality(seen) from visitors`,
  },
  periods: {
    versions: [17],
    create: `create extension periods cascade; create table prices (id int primary key, cents int);
      select periods.add_system_time_period('prices'); select periods.add_system_versioning('prices'); insert into prices values (1, 100)`,
    use: 'update prices set cents = 200; select cents from prices_with_history order by 1',
  },
  pg_ivm: {
    versions: [18],
    isLostByDump: true,
    create: `create extension pg_ivm; commit; create table sales as select 1 as shop; select pgivm.create_immv('totals', 'select shop, count(*) from sales group by shop')`,
    use: 'insert into sales values (1); select count from totals',
  },
  pgq: {
    versions: [18],
    create: `create extension pgq; select pgq.create_queue('mail'); select pgq.register_consumer('mail', 'sender')`,
    use: `select pgq.create_queue('sms'); select pgq.register_consumer('sms', 'gateway'); select queue_name, consumer_name from pgq.get_consumer_info() order by 1`,
  },
  pointcloud: {
    versions: [18],
    create: `create extension pointcloud; insert into pointcloud_formats values (1, 0,
        '<?xml version="1.0"?><pc:PointCloudSchema xmlns:pc="http://pointcloud.org/schemas/PC/1.1">${dimension(1, 'X')}${dimension(2, 'Y')}</pc:PointCloudSchema>');
      create table points (p pcpoint(1) default '01010000000100000002000000'); insert into points values (pc_makepoint(1, array[3, 4]))`,
    use: 'insert into points default values; select pc_astext(p) from points order by 1',
  },
  rum: {
    versions: [18],
    create: `create extension rum; create table notes as select to_tsvector('simple', 'backups need restores') as words; create index on notes using rum (words)`,
    use: `insert into notes values (to_tsvector('simple', 'restores')); set enable_seqscan = off;
      select words::text from notes where words @@ 'restores' order by words <=> 'restores'::tsquery, 1`,
  },
  unit: {
    versions: [18],
    create: `create extension unit; insert into unit_units values ('brick', '9.6 mm'); create table walls as select '3 brick'::unit as height`,
    use: `insert into walls values ('4 brick'); select height @ 'brick' as bricks from walls where height in ('3 brick', '4 brick') order by height`,
  },
} satisfies Record<string, ExtensionSample>

/** The settings of a server that can create every extension of the samples. */
export const EXTENSION_SERVER_SETTINGS = {
  shared_preload_libraries: 'timescaledb,pg_cron',
  'cron.database_name': 'pg_cron',
  'timescaledb.telemetry_level': 'off',
  max_worker_processes: '24',
}

/** Returns the logical driver for a database of the shared cluster, with that cluster's programs. */
export const driverFor = (database: string, more: Partial<LogicalSourceConfig> = {}): Source =>
  driverOf({ binDir: cluster.binDir, ...more }, cluster.connection(database))

/** Runs statements as an application would. Returns the rows of the last statement, or the server's error message. */
export function answerOf(connection: string, sql: string): Promise<unknown> {
  const { host, port, user, dbname: database } = parseConnection(connection)
  return queryOnce({ host, port: Number(port), user, database }, sql).catch(messageOf)
}

/** Restores a recovery point to a new instance, which exists while `use` runs. */
export async function withRestored<T>(
  driver: Source,
  manifest: Manifest,
  use: (target: RestoredInstance, warnings: Warning[]) => Promise<T>,
  options?: DriverRestoreOptions,
): Promise<T> {
  const dir = join(root, manifest.id)
  try {
    const { target, warnings = [] } = await driver.restore(contextFor(), manifest, source(), { dir, options })
    return await use(target, warnings)
  } finally {
    await driver.destroy({ dir })
  }
}
