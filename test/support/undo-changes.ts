/**
 * Stands in for the replay of the WAL in the tests of a repair, because it is much faster. It reads the row versions
 * around each transaction from the database `live`, and their links with pageinspect.
 */
import { mkdir } from 'node:fs/promises'
import { basename } from 'node:path'
import { withRestoredSession } from '../../src/postgres/restore/restore-sessions.ts'
import { type Client, queryColumn } from '../../src/postgres/restore/session-queries.ts'
import {
  buildFieldsDigestSql,
  buildFieldsSql,
  type CapturedTable,
  LINK_COLUMNS,
  VERSION_COLUMNS,
} from '../../src/restore/changes/captured-changes.ts'
import { listTablesToPreview } from '../../src/restore/changes/describe-undo.ts'
import { type ChangeRequest, prepareChanges } from '../../src/restore/changes/prepare-changes.ts'
import type { CopyTablesOptions } from '../../src/restore/tables/copy-tables.ts'
import { previewTables } from '../../src/restore/tables/preview.ts'
import { saveRows } from '../../src/restore/tables/row-files.ts'
import { readSamples } from '../../src/restore/tables/sample-file.ts'
import { findTable, listUserTables, type TableInfo } from '../../src/restore/tables/table-info.ts'
import { cluster, copyBack, live, mistake, newReceipt, orderOf } from './copy-back.ts'

/** The tables of a blog, eight posts for them, and a trigger that counts the posts in their parents. */
export const BLOG = `create table users (id serial primary key, email varchar(20) unique, posts int default 0 check (posts >= 0));
  create table topics (id int primary key, posts int default 0 check (posts >= 0));
  create table posts (id serial primary key, author int references users on delete cascade, topic int references topics,
    editor int references users on delete set null, at timestamptz default '2026-01-01Z');
  insert into users (email) select 'user' || n from generate_series(1, 4) n; insert into topics values (1), (2);`
export const POSTS =
  'insert into posts (author, topic, editor) select n % 4 + 1, n % 2 + 1, 1 from generate_series(0, 7) n;'
export const COUNTERS = `create function count_posts() returns trigger language plpgsql as $$ begin
    update users set posts = posts + case tg_op when 'INSERT' then 1 else -1 end where id = coalesce(new.author, old.author);
    update topics set posts = posts + case tg_op when 'INSERT' then 1 else -1 end where id = coalesce(new.topic, old.topic);
    return null; end $$;
  create trigger counter after insert or delete on posts for each row execute function count_posts();`

/** A transaction of the mistake, or of another user. */
type Step = string | { other: string }

const signal = new AbortController().signal
const listColumns = ({ columns }: TableInfo) => columns.flatMap(({ name, isGenerated }) => (isGenerated ? [] : name))

async function captureSteps(client: Client, steps: readonly Step[], dir: string): Promise<CapturedTable[]> {
  const names = await listUserTables(client)
  const tables = await Array.fromAsync(names, async (name) => (await findTable(client, name)) as TableInfo)
  const rows = tables
    .map(
      (table) =>
        `select '${table.name}', t.tableoid, t.ctid, ${buildFieldsSql(listColumns(table))} from ${table.name} t`,
    )
    .join(' union all ')
  await client.query(`create extension pageinspect schema public; create schema bookkeeping; create table bookkeeping.xids (id int8);
    create temp table versions (name text, ${VERSION_COLUMNS});
    create temp table links (${LINK_COLUMNS}); create temp view now (name, relation, address, fields) as ${rows}`)
  for (const [step, sql] of steps.entries()) {
    if (typeof sql === 'object') await live(sql.other)
    if (typeof sql === 'object') continue
    await client.query('drop table if exists pg_temp.old; create temp table old as table now')
    await live(`${sql}; insert into bookkeeping.xids select txid_current()`)
    await client.query(`insert into versions select name, ${step}, false, relation, address, fields from (table old except table now) r
        union all select name, ${step}, true, relation, address, fields from (table now except table old) r;
      insert into links select ${step}, c.oid, format('(%s,%s)', page, lp)::tid, c.oid, t_ctid
        from pg_class c, generate_series(0, pg_relation_size(c.oid) / 8192 - 1) page, public.heap_page_items(public.get_raw_page(c.oid::regclass::text, page::int))
        where c.relkind = 'r' and c.relnamespace = 'public'::regnamespace and t_xmax::text = (select max(id)::text from bookkeeping.xids)`)
  }

  await client.query('drop schema bookkeeping cascade')
  const changed = await queryColumn(client, 'select distinct name from versions')
  const save = async (query: string) => basename(await saveRows(client, `(${query})`, dir))
  return Array.fromAsync(
    tables.filter(({ name }) => changed.includes(name)),
    async (table) => {
      const { name, keys } = table
      const primarySql = `select quote_ident(attname) from pg_index join pg_attribute on attrelid = indrelid and attnum = any(indkey)
        where indrelid = $1::regclass and indisprimary`
      const key = keys[0] ?? (await queryColumn(client, primarySql, name))
      const counts = `select ${buildFieldsDigestSql('fields')}, count(*) from now where name = '${name}' group by 1`
      return {
        ...{ name, key, columns: listColumns(table), links: await save('table links') },
        versions: await save(`select step, is_added, relation, address, fields from versions where name = '${name}'`),
        counts: key.length === 0 ? await save(counts) : undefined,
      }
    },
  )
}

/** Creates the tables of `setup`, runs the steps, and returns the functions that preview and run the repair. */
export async function makeMistake(setup: string, steps: Step | Step[], request: Partial<ChangeRequest> = {}) {
  await mistake(setup, 'select')
  const dir = newReceipt()
  await mkdir(dir)
  const tables = await withRestoredSession(cluster.connection('live'), signal, (client) =>
    captureSteps(client, [steps].flat(), dir),
  )
  const captured = { before: '', wholeTables: [], definitions: [], warnings: [], tables, dir }
  const { changeSet } = await prepareChanges({ ...orderOf([]), revert: undefined, ...request }, captured)
  const offered = listTablesToPreview(changeSet)
  return {
    changeSet,
    offered,

    /** Returns the numbers of each table: the rows that return, are reverted, are removed, and have a conflict. */
    async preview(names = offered, more: Partial<CopyTablesOptions> = {}) {
      const { tables } = await previewTables(orderOf(names, { changeSet, ...more }), names)
      return tables.map(
        ({ name, rowChanges, changes }) => `${name} ${rowChanges ? Object.values(rowChanges).join(' ') : changes}`,
      )
    },

    /** Copies back. `counts` has the form of the preview, and `conflicts` has one text for each line of their list. */
    async repair(names = offered, more: Partial<CopyTablesOptions> = {}) {
      const result = await copyBack(names, { changeSet, mayChangeRows: true, ...more })
      const counts = result.tables.map(({ name, rowChanges = {} }) => `${name} ${Object.values(rowChanges).join(' ')}`)
      const conflicts = ((await readSamples(result)) ?? []).flatMap(({ rows }) => rows.map((row) => row.join(' | ')))
      return { ...result, counts, conflicts }
    },
  }
}

/** Returns all rows of a database as sorted text. */
export async function dumpRows(database: 'live' | 'copy'): Promise<string[]> {
  return withRestoredSession(cluster.connection(database), signal, async (client) => {
    const queries = (await listUserTables(client)).map((name) => `select '${name} ' || x.*::text from ${name} x`)
    return queryColumn(client, `${queries.join(' union all ')} order by 1`)
  })
}
