/**
 * Lists what Holdfast knows about PostgreSQL extensions. Supporting another extension takes one entry in `EXTENSIONS`.
 *
 * The SQL in this file runs with only system schemas on the search path, and as a superuser, except for the probes of a
 * restore in place. `@extschema@` stands for the schema of the extension, as in an extension's own scripts.
 */
import type { Manifest } from '../core/records/schemas.ts'
import { type Client, queryRows } from './connection/client.ts'

/** The steps that a restore and a verification need for one extension. */
interface ExtensionSupport {
  /** The library that must be in `shared_preload_libraries` before the extension can be created. */
  preload?: string
  /**
   * If true, the extension can be created without its library, but the first query of a session fails unless the
   * library is loaded.
   */
  needsLibraryInSessions?: boolean
  /**
   * Returns the server settings that a scratch instance needs in order to load `database`. They must not start
   * background jobs.
   */
  scratchSettings?: (database: string) => Record<string, string>
  /** Session settings for pg_dump that make the extension print its values exactly. */
  dumpSettings?: Record<string, string>
  /**
   * The settings that disable the library's background jobs. Without them, a physical restore leaves out a library that
   * has jobs.
   */
  jobsOff?: Record<string, string>
  /**
   * If true, the library makes DROP or TRUNCATE fail in a database without the extension, so it must not be loaded for
   * such a dump.
   */
  breaksOtherDatabases?: boolean
  /**
   * If true, a dump is loaded into the version of the extension that the source had, instead of the server's default
   * version.
   */
  needsSameVersion?: boolean
  /** If true, a dump is loaded with one job. */
  needsSerialLoad?: boolean
  /** SQL to run after a dump has created the extension, and before it loads any rows. */
  beforeLoad?: string
  /**
   * SQL to run in one transaction after a dump is loaded. It must not start background jobs, which could change the
   * unverified data.
   */
  afterLoad?: string
  /** The tables whose rows `afterLoad` changes. A verification compares their row counts, and not their digests. */
  repairedTables?: readonly string[]
  /**
   * Idempotent SQL that starts the background jobs of a database. It runs after a restore in place has ended the
   * database's sessions.
   */
  startJobs?: string
  /**
   * Query for a statement that pauses the user's scheduled jobs in a copy. That statement returns the SQL that resumes
   * them, if any.
   */
  pauseJobsSql?: string
  /** Matches the warnings that pg_dump prints for every healthy database with the extension. */
  harmlessDumpWarning?: RegExp
  /** Set if the extension cannot be created in the staging database of a restore in place, which then omits it. */
  omittedInPlace?: InPlaceOmission
  probe?: ExtensionProbe
  workObjects?: WorkObjects
  /**
   * Query for the relations that the extension's configuration tables refer to, as `oid` and `parent`. A dump with the
   * extension always has their definitions. Their rows are selected and excluded with the relation `parent`, which may
   * be null.
   */
  managedRelationsSql?: string
  /**
   * True if the rows that the extension keeps out of dumps are only statistics or caches, and so are not an omission.
   */
  hasDisposableRows?: boolean
  /**
   * The known loss of the extension in a dump. With `types`, only the values of those types of the extension are affected.
   */
  dumpLoss?: { types?: readonly string[]; effect: string }
  /** True if the text form of the extension's types is known to have their exact values. */
  hasExactText?: boolean
}

/** Describes the objects of an extension that a restore in place omits. */
interface InPlaceOmission {
  schema: string
  /** Matches the names of the dump entries in `schema` that belong to the extension. */
  objects: RegExp
  /** The table with the user's configuration, which can be copied back afterwards. */
  table: string
}

/** Describes the temporary objects of an extension's tool. They are not members of the extension, so a dump has them. */
interface WorkObjects {
  schema: string
  /** Matches the names of the tables, sequences, types and indexes in `schema`. Also used as a PostgreSQL pattern. */
  names: RegExp
  /** The qualified function of the trigger that the tool adds to a user's table. */
  triggerFunction: string
  /** Matches the name of a temporary copy of a user's index, and captures the OID of the original. */
  indexCopy: RegExp
}

/** Read-only queries that use an extension on the restored data. */
export interface ExtensionProbe {
  /** SQL that prepares the probe's transaction. */
  setup?: string
  /**
   * A query that returns one row per object: its description, and a query that uses it. That query must not fail or
   * return false.
   */
  queries: string
}

/** SQL condition for a table `c` whose rows can be read. A server in recovery rejects queries on unlogged tables. */
const IS_READABLE = `c.relkind in ('r', 'm') and c.relispopulated and (c.relpersistence = 'p' or c.relpersistence = 'u' and not pg_is_in_recovery())`

/**
 * Lists hypertables, chunks, compressed chunks and the parts of continuous aggregates. Rows are read as JSON, because
 * the columns of these catalogs differ between versions.
 */
const TIMESCALE_RELATIONS_SQL = `with named as (
    select c.oid, n.nspname::text as schema, c.relname::text as name from pg_class c join pg_namespace n on n.oid = c.relnamespace
  ), hypertable as (
    select h.id, oid, to_jsonb(h) as fields from _timescaledb_catalog.hypertable h join named on (schema, name) = (h.schema_name, h.table_name))
  select h.oid, parent.oid as parent from hypertable h left join hypertable parent on (parent.fields ->> 'compressed_hypertable_id')::int = h.id
  union all select inhrelid, oid from hypertable join pg_inherits on inhparent = oid
  union all select named.oid, h.oid from _timescaledb_catalog.chunk k join hypertable h on h.id = k.hypertable_id
    join named on (schema, name) = (to_jsonb(k) ->> 'schema_name', to_jsonb(k) ->> 'table_name')
  union all select (to_jsonb(s) ->> 'compress_relid')::regclass::oid, relid::oid from _timescaledb_catalog.compression_settings s
    where to_jsonb(s) ->> 'compress_relid' is not null
  union all select part, nullif(shown.oid, part) from _timescaledb_catalog.continuous_agg a join hypertable h on h.id = a.mat_hypertable_id
    join named shown on (shown.schema, shown.name) = (a.user_view_schema, a.user_view_name)
    join named partial on (partial.schema, partial.name) = (a.partial_view_schema, a.partial_view_name)
    join named direct on (direct.schema, direct.name) = (a.direct_view_schema, a.direct_view_name),
    unnest(array[h.oid, shown.oid, partial.oid, direct.oid]) part`

/** The supported extensions, by their name in `pg_extension`. */
export const EXTENSIONS: Readonly<Record<string, ExtensionSupport>> = {
  age: {
    needsLibraryInSessions: true,
    breaksOtherDatabases: true,
    // The catalog identifies a graph by the OID of its schema, which a restore changes
    // (https://github.com/apache/age/issues/2503). The detour through negated values avoids duplicate keys if one graph
    // gets the former OID of another.
    afterLoad: `set local session_replication_role = replica;
      update ag_catalog.ag_graph set graphid = -namespace::oid::int; update ag_catalog.ag_graph set graphid = namespace;
      update ag_catalog.ag_label set graph = -relnamespace::int from pg_class c where c.oid = relation;
      update ag_catalog.ag_label set graph = -graph::int`,
    managedRelationsSql: 'select relation::oid as oid, null as parent from ag_catalog.ag_label',
    repairedTables: ['ag_catalog.ag_graph', 'ag_catalog.ag_label'],
    probe: {
      // A stale OID shows only when a vertex is built, which `count(*)` would skip. The cast loads the library without
      // a superuser.
      setup: `select '1'::ag_catalog.agtype; set local search_path = pg_catalog, ag_catalog, pg_temp`,
      queries: `select format('graph %s', name), format(
          'select (select count(n) from cypher(%L, $$ match (n) return n limit 1 $$) as (n agtype)) = exists (select from %s._ag_label_vertex)::int',
          name, namespace) from ag_graph`,
    },
  },
  citext: { hasExactText: true },
  cube: { hasExactText: true },
  hstore: { hasExactText: true },
  isn: { hasExactText: true },
  ltree: { hasExactText: true },
  mobilitydb: {
    dumpLoss: {
      types: [
        'tfloat',
        'floatset',
        'floatspan',
        'floatspanset',
        'tbox',
        'stbox',
        'npoint',
        'tnpoint',
        'nsegment',
        'npointset',
      ],
      effect: 'MobilityDB 1.3 prints at most 15 decimal places, so small values are rounded',
    },
  },
  pg_cron: {
    preload: 'pg_cron',
    jobsOff: { 'cron.launch_active_jobs': 'off', 'cron.max_running_jobs': '0' },
    scratchSettings: (database) => ({ 'cron.database_name': database }),
    // pg_cron can be created only in the database that `cron.database_name` names.
    omittedInPlace: {
      schema: 'cron',
      objects: /^(?:job|job_run_details|jobid_seq|runid_seq)(?: |$)/,
      table: 'cron.job',
    },
    probe: {
      queries: `select 'the IDs of new jobs', 'select max(jobid) <= (select last_value from cron.jobid_seq) from cron.job'`,
    },
  },
  pg_ivm: { dumpLoss: { effect: 'its views are restored as plain tables, which are no longer updated' } },
  pg_partman: {
    probe: {
      queries: `select format('partition set %s', parent_table), format(
          'select count(*) from @extschema@.show_partitions(%L) where not exists (select from only %I.%I where false)',
          parent_table, split_part(parent_table, '.', 1), split_part(parent_table, '.', 2)) from @extschema@.part_config`,
    },
  },
  // The trigger finds its log by the OID of the table, which a restore changes, and then rejects every write. See
  // `repack_trigger` and `repack_drop` in https://github.com/reorg/pg_repack/blob/master/lib/repack.c
  pg_repack: {
    workObjects: {
      schema: 'repack',
      names: /^(?:log|table|pk|index)_[0-9]+(?:_id_seq|_pkey)?$/,
      triggerFunction: 'repack.repack_trigger',
      indexCopy: /^index_(\d+)$/,
    },
  },
  pg_sphere: {
    dumpLoss: { types: ['sellipse'], effect: 'pgSphere 1.5.2 can dump an ellipse into the wrong hemisphere' },
  },
  pg_stat_statements: { preload: 'pg_stat_statements' },
  pgaudit: { preload: 'pgaudit' },
  pgfaceting: {
    dumpLoss: { effect: 'it stores the OIDs of tables, which a restore changes, so its facets stop working' },
  },
  postgis: {
    // Searches each spatial column for one of its own values, through the column's index if it has one. Empty shapes
    // overlap nothing.
    probe: {
      setup: 'set local enable_seqscan = off',
      queries: `select format('column %s.%I', c.oid::regclass, attname), format(
          'select exists (select from only %1$s searched where searched.%2$I operator(@extschema@.&&) sample.shape)
           from (select %2$I from only %1$s where %2$I operator(@extschema@.&&) %2$I limit 1) sample (shape)', c.oid::regclass, attname)
        from pg_attribute join pg_class c on c.oid = attrelid
        where atttypid in ('@extschema@.geometry'::regtype, '@extschema@.geography'::regtype) and ${IS_READABLE}`,
    },
  },
  postgis_topology: {
    probe: {
      queries: `select format('topology %s', name), format('select count(*) from (select from %1$I.edge join %1$I.node on node_id = start_node limit 1) edge', name)
        from topology.topology union all
        select format('layer %I.%I.%I', schema_name, table_name, feature_column), format(
          'select (%1$I).topology_id = %2$s from %3$I.%4$I where (%1$I).id is not null limit 1', feature_column, topology_id, schema_name, table_name)
        from topology.layer join pg_class c on c.relname = table_name and c.relnamespace = to_regnamespace(quote_ident(schema_name)) where ${IS_READABLE}`,
    },
  },
  rdkit: {
    dumpLoss: {
      types: ['reaction'],
      effect: 'a template from reaction_from_smarts loses its query in a dump, and then matches nothing',
    },
  },
  // See https://docs.timescale.com/self-hosted/latest/backup-and-restore/logical-backup/
  timescaledb: {
    preload: 'timescaledb',
    jobsOff: { 'timescaledb.max_background_workers': '0', 'timescaledb.telemetry_level': 'off' },
    needsSameVersion: true,
    needsSerialLoad: true,
    managedRelationsSql: TIMESCALE_RELATIONS_SQL,
    hasDisposableRows: true,
    // The dump has its own metadata rows. A trigger would merge them with the new ones, but some loads disable
    // triggers.
    beforeLoad: `select @extschema@.timescaledb_pre_restore(); delete from _timescaledb_catalog.metadata where key in ('install_timestamp', 'timescaledb_version', 'exported_uuid')`,
    afterLoad: 'select @extschema@.timescaledb_post_restore(); select _timescaledb_functions.stop_background_workers()',
    startJobs: 'select _timescaledb_functions.restart_background_workers()',
    // `alter_job` would run the job's check function, which is user-defined code.
    pauseJobsSql: `select format($$with paused as (update %s set scheduled = false where scheduled and id >= 1000 returning id)
      select 'select alter_job(id, scheduled => true) from unnest(array[' || string_agg(id::text, ', ') || ']) id' from paused having count(*) > 0$$,
      coalesce(to_regclass('_timescaledb_catalog.bgw_job'), to_regclass('_timescaledb_config.bgw_job')))`,
    harmlessDumpWarning: /circular foreign-key constraints on this table: (?:hypertable|chunk|continuous_agg)$/,
    probe: {
      queries: `select 'the setting timescaledb.restoring', $$select not current_setting('timescaledb.restoring')::bool$$ union all
        select format('hypertable %s', c.oid::regclass), format(
          'select count(*) = %s, exists (select from %s) from @extschema@.show_chunks(%2$L)',
          (select count(*) from pg_inherits join pg_class chunk on chunk.oid = inhrelid where inhparent = c.oid and chunk.relkind = 'r'), c.oid::regclass)
        from timescaledb_information.hypertables join pg_class c on c.oid = to_regclass(format('%I.%I', hypertable_schema, hypertable_name))
        where ${IS_READABLE}`,
    },
  },
  // By default, a value is scaled to a prefix such as `mm`, which changes its last digits.
  unit: { dumpSettings: { 'unit.output_base_units': 'on' }, hasExactText: true },
  vector: {
    // Runs a nearest-neighbour search through each index. The search is approximate, so an empty result is not a
    // failure.
    probe: {
      setup: 'set local enable_seqscan = off; set local enable_sort = off',
      queries: `select format('index %s', indexrelid::regclass), format(
          'select count(*) from (select from only %1$s where %2$s order by (%3$s) operator(@extschema@.%4$s)
             (select %3$s from only %1$s where %2$s and (%3$s) is not null limit 1) limit 1) nearest',
          c.oid::regclass, coalesce(pg_get_expr(indpred, indrelid), 'true'), pg_get_indexdef(indexrelid, 1, false), oprname)
        from pg_index join pg_class c on c.oid = indrelid join pg_opclass class on class.oid = indclass[0]
          join pg_amop on amopfamily = opcfamily and amoppurpose = 'o' join pg_operator o on o.oid = amopopr
          join pg_depend d on d.classid = 'pg_operator'::regclass and d.objid = o.oid and d.deptype = 'e'
        where d.refobjid = (select oid from pg_extension where extname = 'vector') and indisvalid and ${IS_READABLE}`,
    },
  },
}

/** Returns the `dumpSettings` of the named extensions. */
export const mergeDumpSettings = (names: readonly string[]): Record<string, string> =>
  Object.assign({}, ...names.map((name) => EXTENSIONS[name]?.dumpSettings))

/** An extension, with its entry in `EXTENSIONS`. The entry of an unknown extension is empty. */
interface UsedExtension extends ExtensionSupport {
  name: string
  version: string
}

/** Lists the extensions that the source had when the recovery point was taken. */
export const listRecordedExtensions = ({ versions }: Pick<Manifest, 'versions'>): UsedExtension[] =>
  Object.entries(versions).flatMap(([key, version]) => {
    const name = /^extension (.+)$/.exec(key)?.[1]
    return name === undefined ? [] : [{ ...EXTENSIONS[name], name, version }]
  })

/** An extension that exists in a database. */
export interface InstalledExtension extends UsedExtension {
  /** The schema of the extension, quoted for SQL. */
  schema: string
  /** The tables and sequences that belong to the extension, as qualified names. */
  state: string[]
}

/** Lists the extensions of the session's database, sorted by name. */
export async function listInstalledExtensions(client: Client): Promise<InstalledExtension[]> {
  const rows = await queryRows<InstalledExtension>(
    client,
    `select extname as name, extversion as version, extnamespace::regnamespace::text as schema, array(
       select c.oid::regclass::text from pg_depend join pg_class c on c.oid = objid
       where classid = 'pg_class'::regclass and refobjid = e.oid and deptype = 'e' and relkind in ('r', 'p', 'm', 'S') order by 1) as state
     from pg_extension e order by 1`,
  )
  return rows.map((row) => ({ ...EXTENSIONS[row.name], ...row }))
}

/** Returns SQL from `EXTENSIONS` with the extension's schema filled in. */
export const withExtensionSchema = (sql: string, { schema }: InstalledExtension): string =>
  sql.replaceAll('@extschema@', () => schema)
