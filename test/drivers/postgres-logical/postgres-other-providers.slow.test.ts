/** Restores dumps of PostgreSQL 14 into servers with other defaults and other rules for their administrator. */
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { closeLogicalCases, cluster, openLogicalCases } from '../../support/logical-cases.ts'
import { backUpNewDatabase, listAs, openSecondServer } from '../../support/second-server.ts'

describe.skipIf(!lookUpProgram('postgres-14'))('a dump of PostgreSQL 14', () => {
  beforeAll(async () => {
    await openLogicalCases({ version: 14 })
    await cluster.query('create role app login')
  })
  afterAll(closeLogicalCases)

  it('lets a role create tables in the schema public on a newer server only if it could before', async () => {
    const second = await openSecondServer()
    onTestFinished(() => second.server.destroy())
    await second.server.query('create role web login')
    const open = await second.copy(await backUpNewDatabase('open', 'set role app; create table t ()'), 'open')
    expect([open.warnings, await listAs(second.server, 'web', 'open', 'create table next ()')]).toEqual([[], []])
    expect(open.limits).toContainEqual(expect.stringContaining('revoke create on schema public from public'))

    await second.copy(await backUpNewDatabase('closed', 'revoke create on schema public from public'), 'closed')
    await expect(listAs(second.server, 'web', 'closed', 'create table next ()')).rejects.toThrow('permission denied')
  })

  it('gets an extension that an unknown provider lets its administrator create', async () => {
    const settings = { session_preload_libraries: 'pgextwlist', 'extwlist.extensions': 'cube,earthdistance' }
    const second = await openSecondServer({ settings })
    onTestFinished(() => second.server.destroy())
    const sql =
      'create extension earthdistance cascade; set role app; create table place as select ll_to_earth(0, 0) as at'
    const { warnings } = await second.copy(await backUpNewDatabase('places', sql), 'places')
    expect([warnings, await second.listAsApp('places', 'select latitude(at) from place')]).toEqual([[], [0]])
  })
})
