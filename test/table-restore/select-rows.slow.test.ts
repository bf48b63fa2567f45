/** Tests that a copy-back brings back only the selected rows, and the rows that refer to them. */
import { describe, expect, it } from 'vitest'
import type { CopyTablesOptions } from '../../src/restore/tables/copy-tables.ts'
import {
  cluster,
  copyBack,
  live,
  mistake,
  newReceipt,
  preview,
  previewWith,
  useDatabases,
  values,
} from '../support/copy-back.ts'

useDatabases()

/** Previews a table as a restore does. Returns the counts, and a function that runs the offered copy-back. */
async function restore(name: string, options: Partial<CopyTablesOptions> = {}) {
  const dir = newReceipt()
  const { tables, conditionTables, samples } = await previewWith(name, { ...options, dir })
  const names = tables.map((table) => table.name)
  return {
    samples,
    counts: tables.map(({ name, counts }) => `${name} ${counts?.restored} of ${counts?.lost}`),
    copy: async (runId = 'first') => {
      const copied = await copyBack(names, { ...options, dir, conditionTables, runId })
      expect(copied.warnings).toEqual([])
      return copied.tables.map(({ rows }) => rows)
    },
  }
}

const CONTACTS = `create table contacts (id int primary key, owner int, name text);
  insert into contacts select n, n % 10, 'name-' || n from generate_series(1, 100) n`

describe('a condition', () => {
  it('leaves the rows of other users deleted, and shows a sample', async () => {
    await mistake(CONTACTS, 'delete from contacts where owner = 7 or id < 4')
    const { counts, samples, copy } = await restore('contacts', { where: 'contacts.owner = 7 -- one user' })
    expect(counts).toEqual(['public.contacts 10 of 13'])
    expect(samples[0]?.rows.map(([, owner]) => owner)).toEqual(['7', '7', '7'])
    expect(await copy()).toEqual([10])
    expect(await values('select count(*), min(id) from contacts')).toEqual(['97 4'])
  })

  it('does not bring back a row that was deleted after the preview', async () => {
    await mistake(CONTACTS, 'delete from contacts where id in (7, 17)')
    const { copy } = await restore('contacts', { where: 'owner = 7' })
    await live(`delete from contacts where id = 27; insert into contacts values (17, 7, 'typed again')`)
    expect(await copy()).toEqual([1])
    expect(await values('select name from contacts where id in (7, 17, 27) order by id')).toEqual([
      'name-7',
      'typed again',
    ])
  })

  it('offers nothing if no matching row is missing', async () => {
    await mistake(CONTACTS, 'delete from contacts where id = 1')
    expect((await previewWith('contacts', { where: 'owner = 7' })).tables).toMatchObject([{ isUnchanged: true }])
  })

  it('also limits a new table and a recreated table', async () => {
    await mistake(CONTACTS, 'drop table contacts')
    expect((await copyBack('contacts', { where: 'id < 3', into: 'two' })).tables).toMatchObject([{ rows: 2 }])
    expect((await copyBack('contacts', { where: 'id < 4' })).tables).toMatchObject([{ rows: 3 }])
  })

  it('uses the operators of an extension, and sees the rows that a policy hides', async () => {
    await mistake(
      `create extension citext; revoke all on schema public from public;
       create table t (mail citext primary key); insert into t values ('Ana@x'), ('bo@x');
       alter table t enable row level security, force row level security`,
      'delete from t',
    )
    expect(await preview('t', { where: `mail = 'ana@X'` })).toBe('1 of 2 come back, 0 edited')
  })

  it.each([
    [`pg_read_file('PG_VERSION') > ''`, /permission denied|42501/],
    [`set_config('role', 'postgres', false) > ''`, /42501/],
    ['write_row()', /25006/],
    ['name::int = 1', /fails for a row, with SQLSTATE 22P02$/],
    ['name = "ana@example.com"', /column "…" does not exist/],
    ['ownr = 7', /column "ownr" does not exist/],
  ])('%s is refused, and its message has no row', async (where, message) => {
    const writer = `create function write_row() returns bool language sql security definer
      as 'insert into public.contacts values (0) returning true'`
    await mistake(`${CONTACTS}; ${writer}`, 'delete from contacts')
    await expect(preview('contacts', { where })).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      message: expect.stringMatching(message),
    })
    expect(await cluster.query(`select from pg_roles where rolname ~ '^holdfast'`)).toEqual([])
  })
})

describe('related tables', () => {
  it('get only the rows whose parent comes back, and no row whose other parent stays lost', async () => {
    await mistake(
      `${CONTACTS}; create table groups (id bigint primary key); insert into groups values (1), (2);
       create table members (id int primary key, contact int references contacts on delete cascade, "group" int references groups on delete cascade);
       insert into members values (1, 7, 1), (2, 7, 2), (3, 8, 1), (4, 9, 1), (5, 7, null);
       create table notes (member int primary key references members on delete cascade); insert into notes values (1), (2)`,
      'delete from contacts where id in (7, 8); delete from members where id = 4; delete from groups where id = 2',
    )
    const { counts, copy } = await restore('contacts', { where: 'owner = 7' })
    expect(counts).toEqual(['public.contacts 1 of 2', 'public.members 2 of 5', 'public.notes 1 of 2'])
    await copy()
    expect(await values('select id from members order by 1')).toEqual(['1', '5'])
  })

  it('without a key get their duplicates once, however often the copy-back runs', async () => {
    await mistake(
      `${CONTACTS}; create table alarms (contact int references contacts on delete cascade, data json);
       insert into alarms values (7, '{}'), (7, '{}'), (7, null), (8, '{}'), (9, '{}')`,
      `delete from contacts where id = 7; delete from alarms where contact = 8; update alarms set data = '1'`,
    )
    const { copy } = await restore('contacts')
    expect([await copy(), await copy('second')]).toEqual([
      [1, 3],
      [0, 0],
    ])
    expect(await values('select contact, count(*) from alarms group by 1 order by 1')).toEqual(['7 3', '9 1'])
  })

  const EVENTS = `${CONTACTS}; create table events (id serial primary key, contact int references contacts on delete cascade);
    insert into events (contact) values (7)`

  it('do not get their rows twice, from the backup and from a trigger', async () => {
    await mistake(
      `${EVENTS}; create function log() returns trigger language plpgsql as 'begin insert into events (contact) values (new.id); return new; end';
       create trigger log after insert on contacts for each row execute function log()`,
      'delete from contacts where id = 7',
    )
    await expect((await restore('contacts')).copy()).rejects.toMatchObject({
      next: expect.stringContaining('--no-triggers'),
    })
    expect(await values('table events')).toEqual([])
  })

  it('name their missing parent if they are requested alone', async () => {
    await mistake(EVENTS, 'delete from contacts where id = 7')
    expect(await preview('events')).toContain('1 row: its parent is missing or is another row in public.contacts')
  })

  it('include the descendants in the same table', async () => {
    await mistake(
      `create type kind as enum ('a');
       create table tree (kind kind default 'a', id char(3), parent char(3), primary key (kind, id), foreign key (kind, parent) references tree on delete cascade);
       insert into tree (id, parent) values ('a1', null), ('a2', 'a1'), ('a3', 'a2'), ('a4', null), ('a5', 'a4')`,
      'delete from tree',
    )
    expect(await (await restore('tree', { where: `id = 'a1'` })).copy()).toEqual([3])
  })
})

it('refuses to create a table from an instance that has only some of its rows', async () => {
  await mistake(CONTACTS, 'drop table contacts')
  const partial = { omittedRows: { 'public.contacts': 1 }, source: 'shop', recoveryPoint: 'p1' }
  for (const into of [undefined, 'old'])
    await expect(copyBack('contacts', { ...partial, into })).rejects.toMatchObject({
      next: 'restore the whole table: holdfast restore shop p1 --table public.contacts --all-rows',
    })
})

it('compares again after the user has changed the keys that a restarted sequence reused', async () => {
  await mistake(
    `create table t (id serial primary key, note text); insert into t (note) values ('a'), ('b'), ('c')`,
    `truncate t restart identity; insert into t (note) values ('new')`,
  )
  const { copy } = await restore('t')
  await live('update t set id = 100')
  expect(await copy()).toEqual([3])
})
