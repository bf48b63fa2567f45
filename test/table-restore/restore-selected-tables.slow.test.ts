/** Tests which entries of a dump a restore of selected tables loads. */
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { contextFor, nextRequest, takePoint } from '../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  openLogicalCases,
  repository,
  root,
  source,
} from '../support/logical-cases.ts'

describe.skipIf(!lookUpProgram('postgres-18'))('a restore of one table on PostgreSQL 18', () => {
  beforeAll(() => openLogicalCases({ version: 18 }))
  afterAll(closeLogicalCases)

  it('does not report the privileges and comments of large objects as missing', async () => {
    await createDatabase(
      'shop',
      `create role reader; create table t as select 1 as id; select lo_create(1); comment on large object 1 is 'logo';
       grant update on large object 1 to reader; alter default privileges grant select on large objects to reader; select lo_create(2), lo_create(3)`,
    )
    const driver = driverOf({ binDir: cluster.binDir })
    const manifest = await takePoint(driver, repository, nextRequest())
    const dir = `${root}/${manifest.id}`
    const restore = driver.restore(contextFor(), manifest, source(), { dir, options: { tables: ['t'] } })
    const { warnings = [] } = await restore.finally(() => driver.destroy({ dir }))
    expect(warnings).toEqual([])
  })
})

// Before PostgreSQL 17, a dump creates its large objects together with the definitions.
describe.each([{}, { version: 18 as const }])('the large objects in a restore of one table (%j)', (options) => {
  beforeAll(() => openLogicalCases(options))
  afterAll(closeLogicalCases)

  it('have their content only if the table has a column that refers to them', async () => {
    await createDatabase(
      'shop',
      `create role clerk; create domain file as oid; create table docs as select lo_from_bytea(70001, 'one')::file as body;
       alter large object 70001 owner to clerk; grant select on large object 70001 to public; create table other (id int)`,
    )
    const driver = driverOf({ binDir: cluster.binDir })
    const manifest = await takePoint(driver, repository, nextRequest())
    const sql = `select concat_ws(' ', lomowner::regrole, cardinality(lomacl), length(lo_get(oid))) from pg_largeobject_metadata`
    for (const [table, expected] of Object.entries({ docs: 'clerk 2 3', other: 'clerk 2 0' })) {
      const dir = `${root}/${table}`
      const objects = await driver
        .restore(contextFor(), manifest, source(), { dir, options: { tables: [table] } })
        .then(({ target }) => queryColumn(target.connection, sql))
        .finally(() => driver.destroy({ dir }))
      expect(objects).toEqual([expected])
    }
  })
})
