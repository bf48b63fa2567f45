import { chmod, mkdtemp, readdir, readFile, writeFile } from 'node:fs/promises'
import { type AddressInfo, createServer } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { createPostgresDir, formatPostgresSettings, openCluster } from '../../../scripts/toolbox/postgres.ts'
import type { LogicalSourceConfig } from '../../../src/config/schema.ts'
import { listPhysicalOmissions } from '../../../src/postgres/backup/table-selection.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openShopCases,
  repository,
  restoreAndAsk,
  roundTrip,
} from '../../support/logical-cases.ts'
import { connect } from '../../support/session.ts'
import { warningsOf } from '../../support/warnings.ts'

beforeAll(openShopCases)
afterAll(closeLogicalCases)

describe('logical backup, restore and verification', () => {
  it('restores a whole database with its settings, comment and roles', async () => {
    const { checks, rows, keys, manifest } = await roundTrip(
      driverOf(),
      `select current_setting('work_mem') as memory, shobj_description((select oid from pg_database where datname = current_database()), 'pg_database') as about,
      (select rolcanlogin from pg_roles where rolname = 'clerk') as clerk`,
    )
    expect(failures(checks)).toEqual([])
    expect(rows).toEqual([{ memory: '5MB', about: 'a shop', clerk: true }])
    expect(keys).toEqual(['chunk-index', 'database.zst.age', 'globals.zst.age', 'settings.zst.age'])
    expect(Object.keys(manifest.content?.tables ?? {})).toContain('sales.events_rest')
  })

  const NAMES = `select string_agg(format('%I', relname), ' ' order by relname) from pg_class c join pg_namespace n on n.oid = relnamespace
    where relkind in ('r', 'S') and nspname !~ '^(pg_|information)'`

  it('supports excluded tables, and creates placeholder roles if globals are not backed up', async () => {
    const { checks, rows } = await roundTrip(
      driverOf({ parts: ['database'], excludeTables: ['sales.events*', 'sales.lines'] }),
      `select rolcanlogin, (${NAMES}) as names from pg_roles where rolname = 'clerk'`,
    )
    expect([failures(checks), rows]).toEqual([
      [],
      [{ rolcanlogin: false, names: '"T.x" "count down" empty orders orders_id_seq' }],
    ])
  })

  it('supports a selection of schemas or tables', async () => {
    const names = async (more: Partial<LogicalSourceConfig>) => {
      const { checks, rows } = await roundTrip(driverOf(more), `select (${NAMES}) as names`)
      expect(failures(checks)).toEqual([])
      return rows[0]?.['names']
    }
    expect(await names({ schemas: ['"Odd Name"', 'public'] })).toBe('"T.x" "count down" empty')
    expect(await names({ schemas: ['public'] })).toBe('empty')
    expect(await names({ tables: ['"Odd Name"."T.x"', 'empty'] })).toBe('"T.x" empty')
  })

  it('supports another encoding, a custom tablespace and the postgres database', async () => {
    const space = await createPostgresDir(join(cluster.dir, 'space'))
    await cluster.query(`create tablespace apart location '${space}'`)
    await cluster.query(
      `create database latin template template0 encoding 'LATIN1' lc_collate 'C' lc_ctype 'C' tablespace apart`,
    )
    const files = await readdir(space, { recursive: true })
    await cluster.query(`create table t as select 'gr\u00fcn' as w`, 'latin')
    const latin = await roundTrip(
      driverOf({}, cluster.connection('latin')),
      `select w, octet_length(w) as bytes, getdatabaseencoding() as encoding from t`,
    )
    expect([failures(latin.checks), latin.rows]).toEqual([[], [{ w: 'gr\u00fcn', bytes: 4, encoding: 'LATIN1' }]])
    expect(await readdir(space)).toEqual(files.filter((name) => !name.includes('/')))
    await cluster.query('drop database latin')
    await cluster.query('drop tablespace apart')
    await cluster.query('create table here as select 1 as x')
    const main = await roundTrip(driverOf({}, cluster.connection('postgres')), 'select x from here')
    expect([failures(main.checks), main.rows]).toEqual([[], [{ x: 1 }]])
  })

  it('restores rows that violate a foreign key, despite read-only settings and event triggers that block DDL', async () => {
    await createDatabase('stubborn')
    await cluster.query(
      `create table a (id int primary key); create table b (a int references a); set session_replication_role = replica; insert into b values (7);
       set session_replication_role = origin; comment on constraint b_a_fkey on b is 'its parent';
       create table t as select 'ten \u20ac' as price, array[null, 'x'] as list; create materialized view n as select count(*)::int as n from b;
       create extension unaccent; create function plain(text) returns text language sql immutable as 'select unaccent($1)'; create index cheap on t (plain(price)); comment on index cheap is 'for the search';
       create function refuse() returns event_trigger language plpgsql as $$begin raise exception 'no %', tg_tag; end$$;
       create event trigger refuse on ddl_command_start execute function refuse();
       alter database stubborn set default_transaction_read_only = on; alter database stubborn set array_nulls = off;
       alter database stubborn set client_encoding = 'LATIN1'`,
      'stubborn',
    )
    const driver = driverOf({}, cluster.connection('stubborn'))
    const { checks, rows, warnings, manifest } = await roundTrip(
      driver,
      'select n, list[1] is null as missing, (select a from b) as a from n, t',
    )
    expect([failures(checks), rows]).toEqual([[], [{ n: 1, missing: true, a: 7 }]])
    expect(warningsOf({ warnings })).toEqual([
      expect.stringContaining('b_a_fkey is NOT VALID'),
      expect.stringContaining('no statistics'),
    ])

    const live = inPlaceOf(driver)
    const confirm = await live.fingerprint()
    await live.check(manifest, confirm)
    await live.stage(manifest)
    expect(await live.commit(manifest, confirm)).toMatchObject({
      warnings: [{ id: 'restored-differently', message: expect.stringContaining('b_a_fkey of public.b is NOT VALID') }],
    })
    expect(await cluster.query('select n from n', 'stubborn')).toEqual([{ n: 1 }])
  })

  it('uses one consistent snapshot during concurrent writes', async () => {
    await cluster.query(
      'create table moved (side text, n int); insert into moved values (1, 1000), (2, 0); create sequence busy',
      'shop',
    )
    const transfer = `begin; update moved set n = n - 1 where side = '1'; select pg_sleep(0.005);
      update moved set n = n + 1 where side = '2'; insert into sales.orders (note) values (nextval('busy')); commit`
    await cluster.query(transfer, 'shop')
    let stop = false
    const writers = Array.from({ length: 3 }, async () => {
      const client = await connect(cluster.connection('shop'))
      while (!stop) await client.query(transfer)
      await client.end()
    })
    const manifest = await takePoint(driverOf(), repository, nextRequest()).finally(() => {
      stop = true
    })
    await Promise.all(writers)
    const { checks, rows } = await restoreAndAsk(
      driverOf(),
      manifest,
      'select sum(n)::int as whole, max(n) filter (where side = $$2$$) > 0 as moved from moved',
    )
    expect([failures(checks), rows]).toEqual([[], [{ whole: 1000, moved: true }]])
    await cluster.query('drop table moved; drop sequence busy', 'shop')
  })

  it('records excluded tables, foreign tables and excluded parts, and the unlogged tables of a physical backup', async () => {
    await createDatabase('omitting')
    await cluster.query(
      `create table kept (x int); create table audit (x int); create unlogged table cache (x int);
       create foreign data wrapper nowhere; create server far foreign data wrapper nowhere; create foreign table remote (x int) server far`,
      'omitting',
    )
    const connection = cluster.connection('omitting')
    const { omissions } = await takePoint(
      driverOf({ excludeTables: ['audit'], rolePasswords: false }, connection),
      repository,
      nextRequest(),
    )
    expect(omissions).toMatchObject([
      { cause: 'configured', reason: 'excluded by the setting excludeTables', names: ['public.audit'] },
      { cause: 'unsupported', names: ['public.remote'] },
      { cause: 'configured', names: ['role passwords'] },
    ])
    expect(await listPhysicalOmissions(connection, contextFor().signal)).toMatchObject([
      { cause: 'unsupported', names: expect.arrayContaining(['omitting.public.cache']) },
    ])
    await cluster.query('drop database omitting with (force)')
  })

  it('backs up a standby server and restores its unlogged tables empty', async () => {
    await cluster.query('create unlogged table fast as select 1 as x', 'shop')
    const dir = await mkdtemp(join(tmpdir(), 'holdfast-replica-'))
    await chmod(dir, 0o755)
    const port = await freePort()
    await cluster.basebackupTo(join(dir, 'data'), ['-R'])
    const replica = openCluster({ dir, address: '127.0.0.1', port })
    await createPostgresDir(join(dir, 'socket'), 0o755)
    await writeFile(
      join(dir, 'data/postgresql.conf'),
      `${await readFile(join(dir, 'data/postgresql.conf'), 'utf8')}\n${formatPostgresSettings({ port: String(port), unix_socket_directories: join(dir, 'socket'), max_standby_streaming_delay: '-1' })}`,
    )
    try {
      await replica.start()
      const driver = driverOf({}, replica.connection('shop'), { minParallelBytes: 8192 })
      expect((await driver.preflight(contextFor())).checks.find(({ name }) => name === 'standby')).toMatchObject({
        ok: false,
        required: false,
        detail: expect.stringContaining('public.fast'),
      })
      const { checks, rows, manifest } = await roundTrip(driver, 'select count(*)::int as n from fast')
      expect(manifest.omissions).toContainEqual(
        expect.objectContaining({ cause: 'unavailable', names: ['public.fast'] }),
      )
      expect([failures(checks), rows]).toEqual([[], [{ n: 0 }]])
      expect(manifest.artifacts.map(({ part }) => part)).toContainEqual(expect.stringContaining('database/data-1'))
    } finally {
      await replica.destroy()
      await cluster.query('drop table fast', 'shop')
    }
  })
})

describe('a dump of a database whose name looks like a pattern or connection string, on a server not in UTC', () => {
  const name = 'host=My.Shop'
  let restored: Awaited<ReturnType<typeof roundTrip>>
  let visits = 0
  const elsewhere = createServer((socket) => {
    visits += 1
    socket.destroy()
  })

  beforeAll(async () => {
    await new Promise<void>((resolve) => elsewhere.listen(0, '127.0.0.1', resolve))
    const { port } = elsewhere.address() as AddressInfo
    await cluster.query(`alter system set timezone to 'Europe/Berlin'`)
    await cluster.query('select pg_reload_conf()')
    const partitionsAndInheritance = `create type size as enum ('s', 'm', 'l', 'xl');
      create table shirts (size size, n int) partition by hash (size);
      create table shirts_0 partition of shirts for values with (modulus 2, remainder 0);
      create table shirts_1 partition of shirts for values with (modulus 2, remainder 1);
      insert into shirts select s, n from unnest(enum_range(null::size)) s, generate_series(1, 100) n;
      create table things (a int); create table books (pages int) inherits (things); insert into books values (1, 2);
      alter table things add b float8 default 0.1;
      create table late (b float8, a int); insert into late values ('nan', 3); alter table late inherit things`
    const indexThatNeedsRights = `create role counter; create schema tools; grant usage on schema tools to counter;
      create function tools.flat(t text) returns text language sql immutable as $$select translate($1, 'é', 'e')$$;
      create function flat(t text) returns text language plpgsql immutable as 'begin return tools.flat(t); end';
      create table t (i int, n text) partition by range (i); create table t1 partition of t for values from (0) to (50);
      create table t2 partition of t default; insert into t select i, 'é' || i from generate_series(1, 100) i;
      create index t_n on t (flat(n)); comment on index t_n is 'search'; alter table t owner to counter;
      alter table t1 owner to counter; alter table t2 owner to counter`
    // Since 15.20, a server adds the pg_attver option itself. An older one gets it here.
    const momentAndServerNotes = `create table moments (at timestamptz check (at > '2024-07-01 12:00+00'), noted int, mixed int);
      insert into moments values ('2025-01-01 00:00+00', 1, 1); alter table moments alter mixed set (n_distinct = 5);
      update pg_attribute set attoptions = array_append(attoptions, 'pg_attver=33') where attrelid = 'moments'::regclass and attname in ('noted', 'mixed')
        and coalesce(attoptions::text, '') not like '%pg_attver=%'`
    const materializedViews = `create table items (w text); insert into items values ('one');
      create function n_items() returns bigint language sql stable as 'select count(*) from items';
      create materialized view by_path as select n_items() as n; create extension postgres_fdw;
      create server there foreign data wrapper postgres_fdw options (host '127.0.0.1', port '${cluster.port}', dbname 'shop');
      create user mapping for postgres server there options (user 'postgres', password 'x');
      create foreign table far (id int) server there options (schema_name 'sales', table_name 'orders');
      create materialized view by_server as select * from far; alter server there options (set port '${port}')`
    await createDatabase(name)
    for (const sql of [partitionsAndInheritance, indexThatNeedsRights, momentAndServerNotes, materializedViews])
      await cluster.query(sql, name)
    // The restored server may add a pg_attver of its own, which has another value.
    const optionsOf = (column: string) =>
      `(select array_agg(o) from pg_attribute, unnest(attoptions) o
        where attname = '${column}' and (o = 'pg_attver=33' or o not like 'pg_attver=%')) as ${column}`
    restored = await roundTrip(
      driverOf({}, cluster.connection(`'${name}'`)),
      `select (select count(*)::int from shirts) as shirts, (select count(*)::int from t) as indexed, (select n::int from by_path) as by_path,
         ${optionsOf('mixed')}, ${optionsOf('noted')}`,
    )
  })
  afterAll(async () => {
    elsewhere.close()
    await cluster.query('alter system reset timezone')
    await cluster.query('select pg_reload_conf()')
  })

  it('passes verification with inherited tables and timestamps in definitions', () => {
    expect(failures(restored.checks)).toEqual([])
  })

  it('restores the rows of partitions that are hashed on an enum', () => {
    expect(restored.rows).toMatchObject([{ shirts: 400 }])
    expect(restored.manifest.content?.tables['public.shirts']?.rows).toBe(400)
  })

  it('restores a partitioned table whose index function needs privileges granted to the owner', () => {
    expect(restored.rows).toMatchObject([{ indexed: 100 }])
  })

  it('restores column options, except pg_attver', () => {
    expect(restored.rows).toMatchObject([{ mixed: ['n_distinct=5'], noted: null }])
  })

  it('refreshes a materialized view that needs a search path, and skips a view on a foreign table with a warning', () => {
    expect(restored.rows).toMatchObject([{ by_path: 1 }])
    expect(warningsOf(restored)).toEqual([expect.stringContaining('public.by_server is empty')])
    expect(visits).toBe(0)
  })
})
