/**
 * Tests dumps that are stored in segments: full restores, deltas, and restores of one table that do not read the other
 * tables.
 */
import { copyFile, mkdir, rm, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { listStoredObjects, type Manifest, type StoredObject } from '../../../src/core/records/schemas.ts'
import { findSplitArchive } from '../../../src/postgres/dump/split-archive.ts'
import { formatConnection, queryValue } from '../../../src/postgres/connection/client.ts'
import { scratchSocketDir } from '../../../src/postgres/instance/isolated-instance.ts'
import { run } from '../../../src/util/process/run.ts'
import { readObject, type Store } from '../../../src/repository/stores/store.ts'
import { type ArtifactSource, createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import { commandOf } from '../../support/format.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  openShopCases,
  repository,
  restoreAndAsk,
  root,
  roundTrip,
  source,
} from '../../support/logical-cases.ts'
import { connect } from '../../support/session.ts'

const driver = () => driverOf({}, undefined, { splitSizes: { own: 50_000, object: 250_000 } })
/** A full backup of `shop` after `beforeAll`. */
let base: Manifest

beforeAll(async () => {
  await openShopCases()
  await cluster.query(
    `create table notes as select i as id, repeat(md5(i::text), 4) as note from generate_series(1, 8000) i; alter table notes add primary key (id);
     create role reader; grant select on notes to reader; create policy own on notes to reader using (id > 5); alter table notes enable row level security;
     create table remarks (id int primary key, note int references notes); insert into remarks select i, i from generate_series(1, 100) i;
     create table days (day date, n int) partition by range (day); create table days_1 partition of days for values from ('2026-01-01') to ('2026-02-01');
     create table days_2 partition of days default; insert into days select '2026-01-20'::date + i, i from generate_series(1, 50) i;
     create table "order" (note int references notes) partition by list (note); create table "user" partition of "order" default;
     create table animals (n int); create table cats () inherits (animals); insert into "order" values (1), (2); insert into cats values (1);
     select lo_from_bytea(4713, convert_to(repeat('in two objects', 20000), 'utf8'))`,
    'shop',
  )
  base = await takePoint(driver(), repository, nextRequest())
})
afterAll(closeLogicalCases)

/** Returns an artifact source that records the objects that it downloads for a recovery point. */
function createRecordingSource(manifest: Manifest) {
  const read = new Set<StoredObject>()
  const objects = listStoredObjects(manifest)
  const get: Store['get'] = (key, ...rest) => {
    for (const object of objects) if (object.key === key) read.add(object)
    return repository.store.get(key, ...rest)
  }
  return {
    read,
    from: createArtifactSource({ store: { ...repository.store, get }, identityFile: repository.identity.file }),
  }
}

const countDataBytes = (objects: Iterable<StoredObject>) =>
  [...objects].reduce((sum, { part, plainBytes = 0 }) => sum + (part.startsWith('database/data') ? plainBytes : 0), 0)
/** The size of the table `notes` as COPY text, with the end-of-data marker. */
const NOTES_BYTES = 1_070_898

async function restoreTables(manifest: Manifest, parts: string[], ask: string) {
  const dir = join(root, `tables-${parts.join('-').replaceAll(/\W/g, '')}`)
  const { read, from } = createRecordingSource(manifest)
  try {
    const { target, warnings } = await driver().restore(contextFor(), manifest, from, {
      dir,
      options: { tables: parts },
    })
    const client = await connect(target.connection)
    const { rows } = await client.query(ask)
    await client.end()
    return { read, warnings, rows }
  } finally {
    await driver().destroy({ dir })
  }
}

describe('a dump stored in segments', () => {
  it('restores completely, with large tables split across objects and small tables sharing an object', async () => {
    const { checks, warnings, manifest, rows } = await restoreAndAsk(
      driver(),
      base,
      'select count(*)::int as notes from notes',
    )
    expect([failures(checks), warnings, rows]).toEqual([[], [], [{ notes: 8000 }]])
    const { data = [], blocks = [] } = findSplitArchive(manifest) ?? {}
    expect(data.length).toBeGreaterThan(4)
    expect(data.length).toBeLessThan(blocks.length)
  })

  it('loads the first rows of a large table before it downloads the last, and fails if the last object is damaged', async () => {
    const dir = join(root, 'streamed')
    await cluster.query('create database streamed')
    await cluster.query('create table large as select md5(i::text) from generate_series(1, 40000) i', 'streamed')
    const streamed = driverOf({ jobs: 1 }, cluster.connection('streamed'), {
      splitSizes: { own: 50_000, object: 500_000 },
    })
    const manifest = await takePoint(streamed, repository, nextRequest())
    const last = manifest.artifacts.findLast(({ role }) => role === 'archive-data')
    const scratch = formatConnection({
      host: scratchSocketDir(dir),
      port: '5432',
      user: cluster.user,
      dbname: 'streamed',
    })
    const from = source()
    const decodeInto: ArtifactSource['decodeInto'] = async (object, ...rest) => {
      if (object.key !== last?.key) return from.decodeInto(object, ...rest)
      await expect.poll(() => queryValue(scratch, `select bytes_processed > 0 from pg_stat_progress_copy`)).toBe(true)
      return from.decodeInto({ ...object, blake3: '0'.repeat(64) }, ...rest)
    }
    const restore = streamed.restore(contextFor(), manifest, { ...from, decodeInto }, { dir })
    await expect(restore.finally(() => streamed.destroy({ dir }))).rejects.toMatchObject({
      code: 'INTEGRITY',
      object: last?.key,
    })
  })

  it('fails a full verification if one value of a large table differs', async () => {
    const dir = join(root, 'changed')
    try {
      const { target } = await driver().restore(contextFor(), base, source(), { dir })
      await queryValue(target.connection, `update public.notes set note = 'other' where id = 7`)
      const checks = await driver().verify(contextFor(), base, target, { depth: 'full', checks: [] })
      expect(checks.filter(({ ok }) => !ok).map(({ name }) => name)).toEqual(['table public.notes'])
    } finally {
      await driver().destroy({ dir })
    }
  })

  it('restores one table with its privileges and policies without reading other tables', async () => {
    const ask = `select (select count(*)::int from notes) as notes, (select count(*)::int from remarks) as remarks, has_table_privilege('reader', 'notes', 'select') as granted,
      (select count(*)::int from pg_policies where tablename = 'notes') as policies`
    const { read, warnings, rows } = await restoreTables(base, ['public.notes'], ask)
    expect([warnings, rows]).toEqual([undefined, [{ notes: 8000, remarks: 0, granted: true, policies: 1 }]])
    expect(countDataBytes(read)).toBe(NOTES_BYTES)
  })

  it('stores only the chunks around changed rows, even if a new table shifts the dump IDs', async () => {
    await cluster.query(
      `create table added as select 1 as n; delete from notes where id between 101 and 180; update notes set note = 'changed' where id % 4000 = 3000;
       select lo_put(4713, 100000, 'changed')`,
      'shop',
    )
    const delta = await takePoint(driver(), repository, { ...nextRequest(), base })
    const storedData = ({ artifacts }: Manifest) =>
      artifacts.reduce((sum, { role, storedBytes }) => sum + (role === 'archive-data' ? storedBytes : 0), 0)
    expect(storedData(delta)).toBeLessThan(storedData(base) / 10)
    const { checks, rows } = await restoreAndAsk(
      driver(),
      delta,
      `select count(*)::int from notes where note = 'changed'`,
    )
    expect([failures(checks), rows]).toEqual([[], [{ count: 2 }]])

    const { read } = await restoreTables(delta, ['notes'], 'select 1')
    expect(countDataBytes([...read].filter(({ key }) => key.includes(base.id)))).toBe(NOTES_BYTES)
  })

  it('can be restored with standard tools only, also from a delta', async () => {
    await cluster.query(`insert into notes values (8001, 'by hand')`, 'shop')
    const manifest = await takePoint(driver(), repository, { ...nextRequest(), base })
    expect(manifest.parents).toEqual([base.id])
    const dir = join(root, 'by-hand')
    const cwd = join(dir, manifest.id)
    for (const { key } of listStoredObjects(manifest)) {
      const file = join(dir, key.replace('holdfast/v1/orders/', ''))
      await mkdir(dirname(file), { recursive: true })
      await writeFile(file, await readObject(repository.store, key))
    }
    await writeFile(join(cwd, 'manifest.json'), JSON.stringify(manifest))
    await copyFile(repository.identity.file, join(cwd, 'identity.txt'))
    await createDatabase('by_hand')
    const env = { DATABASE: cluster.connection('by_hand') }
    await run({
      program: 'bash',
      args: ['-eu', '-o', 'pipefail', '-c', (await commandOf('unpack')) + (await commandOf('pieces'))],
      cwd,
      env,
    })
    const ask = `select md5(string_agg(note, ',' order by id)) as notes, md5(lo_get(4713)) as object from notes`
    expect(await cluster.query(ask, 'by_hand')).toEqual(await cluster.query(ask, 'shop'))
    await rm(dir, { recursive: true })
  })

  it('restores selected tables with reserved-word names, partitions, foreign keys or inheritance children', async () => {
    const ask = `select (select count(*)::int from "order") as orders, (select count(*)::int from animals) as animals,
      (select count(*)::int from pg_constraint where conrelid = '"order"'::regclass) as keys,
      (select count(*)::int from days) as days, (select count(*)::int from remarks) as remarks`
    const { rows, warnings } = await restoreTables(base, ['public."order"', 'Animals', 'days', 'remarks'], ask)
    expect([warnings, rows]).toEqual([undefined, [{ orders: 2, animals: 1, keys: 1, days: 50, remarks: 100 }]])
  })

  it.each([
    ['by several sessions', 'pg_catalog.length($1)', 2],
    ['by one, if its rows need the search path', 'size_of($1)', 1],
  ])('loads a table that makes up most of the database %s', async (_, body, sessions) => {
    const database = `large_${sessions}`
    await cluster.query(`create database ${database} encoding latin1 locale 'C' template template0`)
    await cluster.query(
      `create function size_of(text) returns int language sql immutable as 'select 1';
       create function measure(text) returns int language sql immutable as 'select ${body}';
       create table large (id int primary key, note text, size int generated always as (measure(note)) stored);
       insert into large select i, repeat(md5(i::text), 4) || chr(233) || '\\.' from generate_series(1, 20000) i`,
      database,
    )
    const large = driverOf({}, cluster.connection(database), { splitSizes: { own: 50_000, object: 1_000_000 } })
    const { checks, warnings, rows } = await roundTrip(
      large,
      'select count(distinct xmin::text)::int as sessions from large',
    )
    expect([failures(checks), warnings, rows]).toEqual([[], [], [{ sessions }]])
  })

  it('loads large tables with COPY FREEZE regardless of name, and loses no rows where freezing is impossible', async () => {
    await createDatabase('frozen')
    const quotes = `"${'""'.repeat(63)}"`
    const filling = 'md5(i::text) as note from generate_series(1, 6000) i'
    await cluster.query(
      `create extension pg_visibility; create schema ${quotes}; create table ${quotes}.${quotes} as select ${filling};
       create table "größe; x" as select ${filling}; alter table "größe; x" add primary key (note);
       create table refers (note text references "größe; x"); insert into refers select ${filling};
       create type mood as enum ('a', 'b', 'c'); create table moods (mood mood, note text) partition by hash (mood);
       create table moods_0 partition of moods for values with (modulus 2, remainder 0);
       create table moods_1 partition of moods for values with (modulus 2, remainder 1);
       insert into moods select (enum_range(null::mood))[i % 3 + 1], ${filling};
       create function one() returns int language sql immutable as 'select 1';
       create function by_path() returns int language sql immutable as 'select one()';
       create table again (note text primary key check (by_path() = 1)); insert into again select ${filling};
       create table holds (note text references again)`,
      'frozen',
    )
    const { checks, warnings, rows } = await roundTrip(
      driverOf({}, cluster.connection('frozen'), { splitSizes: { own: 50_000, object: 1_000_000 } }),
      `select relname from pg_class where case when oid >= 16384 and relkind = 'r' then (pg_visibility_map_summary(oid)).all_frozen > 0 end order by 1`,
    )
    expect([failures(checks), warnings]).toEqual([[], []])
    expect(rows).toEqual(['"'.repeat(63), 'größe; x', 'refers'].map((relname) => ({ relname })))
  })

  it('rejects a table that is not in the dump and names it', async () => {
    await expect(restoreTables(base, ['public.nothing'], 'select 1')).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      message: expect.stringContaining('has no table public.nothing'),
    })
  })
})
