/** Tests that the name of an object does not change how a restore treats a problem with that object. */
import { afterAll, beforeAll, expect, it } from 'vitest'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  restoreAndAsk,
  runInPlace,
} from '../../support/logical-cases.ts'
import { warningsOf } from '../../support/warnings.ts'

beforeAll(() => openLogicalCases())
afterAll(closeLogicalCases)

async function backUp(database: string, sql: string) {
  await createDatabase(database)
  await cluster.query(sql, database)
  const driver = driverOf({}, cluster.connection(database))
  return { driver, manifest: await takePoint(driver, repository, nextRequest()) }
}

it.each([
  ['prefix', 'missing_parent'],
  ['transient', '"out of memory"'],
  ['duplicates', '"could not create unique index"'],
])('restores a violated constraint in place as NOT VALID (%s: %s)', async (database, name) => {
  const { driver, manifest } = await backUp(
    database,
    `create table parent (id int primary key); create table child (id int constraint ${name} references parent);
     set session_replication_role = replica; insert into child values (7); reset session_replication_role`,
  )
  const { warnings } = await runInPlace(inPlaceOf(driver), manifest)
  expect(warningsOf({ warnings })).toEqual([`${name} of public.child is NOT VALID, so existing rows may violate it`])
  expect(await cluster.query('table child', database)).toEqual([{ id: 7 }])
})

it('restores in place if the refresh of a view fails in a schema whose name begins with "missing"', async () => {
  const { driver, manifest } = await backUp(
    'views',
    `create schema missing_data; create table divisor as select 1 as n;
     create materialized view missing_data.share as select 1 / n as share from divisor; update divisor set n = 0`,
  )
  const { warnings } = await runInPlace(inPlaceOf(driver), manifest)
  expect(warningsOf({ warnings })).toEqual([expect.stringMatching(/^missing_data\.share is empty/)])
})

it('reports the duplicate rows of a unique index whose name reads like another error', async () => {
  const { driver, manifest } = await backUp(
    'indexes',
    `create function key(int) returns int language sql immutable as 'select $1';
     create table item as select generate_series(1, 2) as n; create unique index "violates check constraint" on item (key(n));
     create or replace function key(int) returns int language sql immutable as 'select 1'`,
  )
  const { warnings } = await restoreAndAsk(driver, manifest, 'select 1', { verify: false })
  expect(warningsOf({ warnings })).toEqual([
    expect.stringMatching(/: could not create unique index .*; remove the duplicate rows/),
  ])
})
