/**
 * Tests that the columns of a restored database are compared with those of the source, and that pg_dump's omissions are
 * corrected.
 */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { createCluster, POSTGRES_BIN, postgresBin } from '../../../scripts/toolbox/postgres.ts'
import { failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  programsWith,
  repository,
  restoreAndAsk,
  root,
  roundTrip,
} from '../../support/logical-cases.ts'

beforeAll(() => openLogicalCases())
afterAll(closeLogicalCases)

const hasVersion18 = lookUpProgram('postgres-18')

it.skipIf(!hasVersion18)("restores a child table's own generation expression", async () => {
  const newer = await createCluster({ version: 18, dbname: 'shop' })
  onTestFinished(() => newer.destroy())
  await newer.query(
    `create table item (net int, gross int generated always as (net * 119 / 100) stored, code text generated always as ('a') virtual);
     create table book () inherits (item); create table "novel; x" () inherits (book);
     alter table book alter gross set expression as (net * 107 / 100);
     alter table only book alter code set expression as (case when net > 0 then 'b;' end);
     insert into item values (100); insert into book values (100); insert into "novel; x" values (200)`,
    'shop',
  )
  const ask =
    'select gross, code from (table only item union all table only book union all table "novel; x") items order by 1'
  const expected = [
    { gross: 107, code: 'b;' },
    { gross: 119, code: 'a' },
    { gross: 214, code: 'a' },
  ]
  const driver = driverOf({ binDir: newer.binDir, parts: ['database'] }, newer.connection('shop'))
  const { manifest, rows, checks, warnings } = await roundTrip(driver, ask)
  expect([rows, failures(checks), warnings]).toEqual([expected, [], []])
  const live = inPlaceOf(driver)
  await live.stage(manifest)
  await live.commit(manifest, await live.fingerprint())
  expect(await newer.query(ask, 'shop')).toEqual(expected)
})

it('restores a child table that has dropped an inherited NOT NULL, and fails the verification without that correction', async () => {
  await createDatabase(
    'nullable',
    'create table item (n int not null); create table book () inherits (item); alter table book alter n drop not null',
  )
  const driver = driverOf({}, cluster.connection('nullable'))
  const { manifest, checks } = await roundTrip(driver, 'insert into book values (null)')
  expect(failures(checks)).toEqual([])
  const uncorrected = { ...manifest, artifacts: manifest.artifacts.filter(({ part }) => part !== 'corrections') }
  expect(failures((await restoreAndAsk(driver, uncorrected)).checks)).toMatchObject([
    { name: 'columns', actual: 'other definitions in public.book' },
  ])
  await expect(inPlaceOf(driver).stage(uncorrected)).rejects.toMatchObject({ code: 'VERIFY_FAILED' })
})

const UNUSUAL_COLUMNS = `create schema app; create extension citext schema app; set search_path = app;
  create domain amount as numeric(8, 2) default 1; create type state as enum ('open'); create function one() returns int language sql immutable as 'select 1';
  create table item (id serial primary key, gone int, code varchar(5) default 'a', price amount default 2, state state[] default '{open}', mail citext default 'A',
    at timestamptz default '2024-01-02 03:04+05', span interval default '1 day -2 hours', ratio float8 default '0.1234567890123456', raw bytea default 'a\\\\b',
    made date default current_date, year int default extract(year from now()), secret text collate "C" default 'hunter2', cost money default 5,
    listed boolean generated always as (code in ('a', 'b')) stored, twice int generated always as (id * 2 * one()) stored);
  alter table item drop gone; create table book (title text) inherits (item); alter table item add later int not null default 7;
  alter table book alter code drop default, alter price drop default, alter ratio drop default, alter later drop not null;
  create table log (id int generated always as identity, n int default 1) partition by list (n); create table log_1 (n int, id int not null);
  alter table log attach partition log_1 for values in (1); create type pair as (a int, b text); create table typed of pair (a default 1 not null)`

it('finds no difference in unusual columns, whatever the settings of the database and the major version of the worker', async () => {
  await createDatabase('unusual', UNUSUAL_COLUMNS)
  await cluster.query(
    `create role reader login in role pg_read_all_data; alter database unusual set search_path = app; alter role reader set timezone = 'Asia/Tokyo';
     alter role reader set intervalstyle = sql_standard; alter role reader set extra_float_digits = -3; alter role reader set bytea_output = escape`,
  )
  const connection = `${cluster.connection('unusual')} user=reader`
  const manifest = await takePoint(driverOf({}, connection), repository, nextRequest())
  expect(JSON.stringify(manifest)).not.toContain('hunter2')
  for (const binDir of [POSTGRES_BIN, ...(hasVersion18 ? [postgresBin(18)] : [])]) {
    const { checks } = await restoreAndAsk(driverOf({ binDir }, connection), manifest)
    expect(checks.filter(({ name }) => name === 'columns')).toMatchObject([{ ok: true }])
  }
})

it('backs up and verifies an SQL_ASCII database whose definitions are not valid UTF-8', async () => {
  await cluster.query(`create database bytes template template0 encoding 'SQL_ASCII' locale 'C'`)
  await cluster.query(
    `do $$ begin execute format('create table t (%1$I text default %1$L); create type %1$I as enum ()', chr(228)); end $$`,
    'bytes',
  )
  expect(failures((await roundTrip(driverOf({}, cluster.connection('bytes')))).checks)).toEqual([])
})

it('starts the backup again if a statement waits for a table with a generated column', async () => {
  // The table is larger than the pipe buffer, so pg_dump keeps its locks until its output is read.
  await createDatabase(
    'queued',
    `create table item (text text, size int generated always as (length(text)) stored);
    insert into item select repeat('x', 1000) from generate_series(1, 3000)`,
  )
  const psql = `${POSTGRES_BIN}/psql -qAt "${cluster.connection('queued')}" -c`
  const waitFor = (which: string) =>
    `until ${psql} "select 'yes' from pg_locks where relation = 'item'::regclass and ${which}" | grep -q yes; do sleep 0.1; done`
  const once = join(root, 'once')
  // Holds back the first dump's table of contents until ALTER TABLE is queued.
  const binDir = await programsWith(
    `case "$*" in *--snapshot*) if mkdir ${once} 2>/dev/null; then ${POSTGRES_BIN}/pg_dump "$@" | {
       ${waitFor('granted')}
       PGAPPNAME=migration setsid ${psql} 'alter table item rename size to letters' >/dev/null 2>&1 &
       ${waitFor('not granted')}
       cat; }; exit; fi;; esac`,
  )
  onTestFinished(() => rm(binDir, { recursive: true }))
  const { rows } = await roundTrip(
    driverOf({ binDir, parts: ['database'] }, cluster.connection('queued')),
    'select max(letters) from item',
  )
  expect(rows).toEqual([{ max: 1000 }])
})
