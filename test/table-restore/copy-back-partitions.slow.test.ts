import { expect, it } from 'vitest'
import { copyBack, mistake, preview, useDatabases, values } from '../support/copy-back.ts'
import { warningsOf } from '../support/warnings.ts'

useDatabases()

const TABLE = `create table t (id int primary key) partition by range (id);
  create table low partition of t for values from (0) to (10);
  create table high partition of t for values from (10) to (30) partition by range (id);
  create table teens partition of high for values from (10) to (20); create table high_rest partition of high default;
  create table rest partition of t default; insert into t values (1), (6), (11), (21), (99)`
const listRows = () => values('select id, tableoid::regclass from t order by 1')

it.each([
  ['drop table low', 'public.low no longer exists', '--table public.low'],
  ['drop table teens', 'public.teens no longer exists', '--table public.teens'],
  ['alter table t detach partition low', 'public.low is detached', 'attach'],
  [
    'drop table low; create table low partition of t for values from (0) to (5)',
    'public.low has other bounds',
    '--into',
  ],
])('refuses to put the rows of a changed partition into a default partition (%s)', async (sql, change, next) => {
  await mistake(TABLE, `${sql}; delete from rest`)
  const before = await listRows()
  expect(await preview('t')).toContain(change)
  await expect(copyBack('t')).rejects.toMatchObject({
    code: 'SOURCE_UNFIT',
    message: expect.stringContaining(change),
    next: expect.stringContaining(next),
  })
  expect(await listRows()).toEqual(before)
})

it('names the dropped partition if there is no default partition, and recreates it on request', async () => {
  await mistake(`${TABLE}; drop table rest`, 'drop table low')
  await expect(copyBack('t')).rejects.toMatchObject({ message: expect.stringContaining('public.low no longer exists') })
  await copyBack('low')
  expect(await listRows()).toEqual(['1 low', '6 low', '11 teens', '21 high_rest'])
})

it('warns if the rows go to partitions that have replaced their own', async () => {
  const halves =
    'create table a partition of t for values from (0) to (5); create table b partition of t for values from (5) to (10)'
  await mistake(TABLE, `drop table low; ${halves}; delete from rest`)
  expect(warningsOf(await copyBack('t'))).toEqual([expect.stringMatching(/2 rows .*public\.low no longer exists/)])
  expect(await listRows()).toEqual(['1 a', '6 b', '11 teens', '21 high_rest', '99 rest'])
})

it('does not warn about a renamed partition, or about a dropped partition that was empty', async () => {
  await mistake(`${TABLE}; truncate teens`, 'alter table low rename to first; drop table teens; delete from t')
  expect(await copyBack('t')).toMatchObject({ warnings: [], tables: [{ rows: 4 }] })
})

it('warns if a named partition was detached', async () => {
  await mistake(TABLE, 'alter table t detach partition low; delete from low')
  expect(warningsOf(await copyBack('low'))).toEqual([expect.stringContaining('public.low is detached')])
})
