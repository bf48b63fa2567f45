/** The planner evaluates a table's expressions as the reader. Holdfast's reads must not let it do so. */
import { expect, it } from 'vitest'
import { measureContent } from '../../../src/postgres/verify/content-digests.ts'
import { withReaders } from '../../../src/postgres/backup/snapshot-readers.ts'
import { cluster, copyBack, mistake, preview, useDatabases } from '../../support/copy-back.ts'

useDatabases()

const TABLE = `create function who() returns int language plpgsql immutable as $$ begin assert current_user = 'app'; return 1; end $$;
  create function one() returns int language sql immutable as 'select 1';
  create function by_path(int) returns int language sql immutable as 'select $1 + one()';
  grant create on schema public to app; set role app;
  create table t (id int primary key, note text, twice int generated always as (id * 2) stored); insert into t values (1, 'a'), (2, E'b\\nc')`

const measure = async (database: string) =>
  (await withReaders(cluster.connection(database), {}, ({ clients }) => measureContent(clients))).tables['public.t']

it.each([
  'create index on t ((id + who()))',
  'create index on t (by_path(id))',
  'create index on t (note) where id > who()',
  'create statistics s on (id + who()) from t',
])('row counts and digests do not evaluate the expression of: %s', async (sql) => {
  await mistake(`${TABLE}; ${sql}`, 'set role app; update t set note = note where id = 1')
  const original = await measure('copy')
  expect(original?.rows).toBe(2)
  expect(await measure('live')).toEqual(original)
  await cluster.query(`set role app; update t set note = 'changed' where id = 1`, 'live')
  expect((await measure('live'))?.digest).not.toBe(original?.digest)
})

it.each(['id + who()', 'by_path(id)'])(
  'a copy-back evaluates the statistics expression %s only as the owner',
  async (expression) => {
    await mistake(
      `${TABLE}; create statistics s on (${expression}), note from t; analyze t`,
      'set role app; delete from t where id = 1',
    )
    expect(await preview('t')).toBe('1 of 1 come back, 0 edited')
    expect(await copyBack('t')).toMatchObject({ warnings: [], tables: [{ rows: 1 }] })
    expect(await cluster.query('select stxname from pg_statistic_ext', 'copy')).toHaveLength(1)
  },
)
