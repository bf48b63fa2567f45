/** A database with the tables and settings that pg_dump treats specially, for a comparison with Holdfast's reader. */
import { expect } from 'vitest'
import { compareReader } from '../../scripts/applications/compare-reader.ts'
import type { Cluster } from '../../scripts/toolbox/postgres.ts'

const SHAPES = String.raw`create role "Ünö"; create schema "Odd ""Schema"; create extension hstore;
  create type mood as enum ('a', 'b'); create type pair as (a int, b text); create domain short as text check (length(value) < 9);
  create table kinds (at timestamptz, day date, span interval, bytes bytea, ratio float8, price money, doc xml, tags hstore,
    mood mood, pair pair, short short, list int[], stay tstzrange, data jsonb);
  insert into kinds values ('2020-02-03 04:05:06+07', '2020-02-03', '1 year -2 days 3 hours', '\x00ff5c0a', 0.1::float8 + 0.2, 1234.5,
    '<?xml version="1.0"?><a>é</a>', 'a=>b', 'a', (1, 'x"y'), 'é', '{1,null}', '[2020-01-01,2021-01-01)', '{"a": "\n"}');
  insert into kinds default values;

  create table "Odd ""Schema"."T.*(" (u int, "a, b)" text, "select" int, "system_user" int, "json" int, "é" text, "two
lines" int); alter table "Odd ""Schema"."T.*(" owner to "Ünö";
  insert into "Odd ""Schema"."T.*(" values (1, e'tab\t, line\n, return\r', 2, 3, 4, '\.', 5);
  create table "json" as select '\.' as only_column union all values (''), (null), ('\N');

  create table altered (gone int, id int generated always as identity, twice int generated always as (id * 2) stored, note text);
  insert into altered (note) select md5(n::text) from generate_series(1, 3000) n; delete from altered where id between 200 and 900;
  alter table altered drop gone, add later text default 'missing'; update altered set note = 'moved' where id % 7 = 0;
  create table long_rows as select string_agg(md5(n::text), e'\n') from generate_series(1, 60000) n group by n % 3;

  create table parent (a int, "json" text); create table child (c int) inherits (parent); alter table parent add b int;
  insert into parent values (1, 'p', 2); insert into child values (1, 'c', 3, 2);
  create table parted (a int, b text) partition by list (a); create table part (b text, a int);
  alter table parted attach partition part default; insert into parted values (1, 'x');
  create unlogged table cache as select 1 as n; create table nothing (n int);

  create table moods (mood mood) partition by hash (mood); create table moods_0 partition of moods for values with (modulus 1, remainder 0);
  create table names as select 'kinds'::regclass; create table no_columns as select; create table nested (list nothing[]);
  insert into moods values ('a')`

/** The owner of a database may choose all of these. */
const DEFAULTS = Object.entries({
  ...{ DateStyle: 'German', IntervalStyle: 'iso_8601', timezone: 'Asia/Tokyo', extra_float_digits: '-5' },
  ...{ bytea_output: 'escape', client_encoding: 'LATIN1', synchronize_seqscans: 'on', enable_seqscan: 'off' },
})

/** Creates the database `shapes`, and compares the reader with the pg_dump in `binDir`. */
export async function expectSameBytes(server: Cluster, binDir = server.binDir): Promise<void> {
  await server.query('create database shapes')
  await server.query(SHAPES, 'shapes')
  const [{ version } = {}] = await server.query(`select current_setting('server_version_num')::int as version`)
  if (Number(version) >= 180_000)
    await server.query('alter table altered add thrice int generated always as (id * 3) virtual', 'shapes')
  for (const [name, value] of DEFAULTS) await server.query(`alter database shapes set ${name} = '${value}'`)

  expect(await compareReader({ connection: server.connection('shapes'), binDir })).toEqual({
    differences: [],
    readTables: 10,
    readWhole: {
      'public.moods_0': 'pg_dump loads its rows through its parent',
      'public.names': expect.stringContaining('regclass'),
      'public.nested': 'a column has the row type of another table',
      'public.no_columns': 'it has no stored columns',
    },
  })
}
