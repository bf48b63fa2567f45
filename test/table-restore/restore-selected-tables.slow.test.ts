/** Tests which entries of a dump a restore of selected tables loads. */
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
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
