/**
 * Tests a database with pg_cron. The extension requires a preloaded library and can be installed in only one database
 * per server.
 */
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { copyTablesBack } from '../../../src/restore/tables/copy-tables.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  root,
  roundTrip,
  source,
} from '../../support/logical-cases.ts'

describe.skipIf(!lookUpProgram('pg_cron.so'))('a database with pg_cron (needs its Debian package)', () => {
  const driver = () => driverOf({}, cluster.connection('jobs'))
  const ask = (sql: string) => cluster.query(sql, 'jobs')
  beforeAll(async () => {
    await openLogicalCases({
      dbname: 'jobs',
      settings: { shared_preload_libraries: 'pg_cron', 'cron.database_name': 'jobs' },
    })
    await ask(`create extension pg_cron; create table kept as select 7 as n; select cron.schedule('0 0 29 2 *', 'select 1');
      create role app; grant usage on schema cron to app`)
  })
  afterAll(closeLogicalCases)

  it('is verified with its jobs, and the restored instance runs no scheduler', async () => {
    const sql = `select command, (select count(*)::int from pg_stat_activity where backend_type ~ 'cron') as schedulers from cron.job`
    await expect.poll(() => ask(sql)).toEqual([{ command: 'select 1', schedulers: 1 }])
    const { checks, warnings, rows } = await roundTrip(driver(), sql)
    expect([failures(checks), warnings, rows]).toEqual([[], [], [{ command: 'select 1', schedulers: 0 }]])
  })

  it('is restored in place without the extension, with a warning whose steps restore the jobs', async () => {
    const manifest = await takePoint(driver(), repository, nextRequest())
    await ask('delete from kept')
    const live = inPlaceOf(driver())
    await expect(live.check(manifest, '')).rejects.toMatchObject({
      next: expect.stringContaining('pg_cron is not restored'),
    })
    const { warnings } = await live.stage(manifest)
    await live.commit(manifest, await live.fingerprint())
    expect([warnings, await ask('select n from kept')]).toEqual([
      [{ id: 'not-restored', message: expect.stringContaining('--table cron.job') }],
      [{ n: 7 }],
    ])

    await ask('create extension pg_cron')
    const [dir, tables] = [join(root, 'jobs'), ['cron.job']]
    const { target } = await driver().restore(contextFor(), manifest, source(), { dir, options: { tables } })
    await copyTablesBack({
      ...{
        restored: target.connection,
        live: async () => cluster.connection('jobs'),
        tables,
        suffix: '',
        triggers: true,
      },
      ...{
        signal: contextFor().signal,
        dir: join(dir, 'rows'),
        receipt: join(dir, 'receipt'),
        beforeCommit: async () => {},
      },
    }).finally(() => driver().destroy({ dir }))
    await ask(`select cron.schedule('0 0 29 2 *', 'select 2')`)
    expect(await ask('select command from cron.job order by jobid')).toEqual([
      { command: 'select 1' },
      { command: 'select 2' },
    ])
  })

  it('is not restored in place if a user table in the cron schema would be lost', async () => {
    await ask('create table cron.mine as select 1 as n')
    const restoring = inPlaceOf(driver()).stage(await takePoint(driver(), repository, nextRequest()))
    await expect(restoring).rejects.toMatchObject({
      code: 'VERIFY_FAILED',
      message: expect.stringContaining('cron.mine'),
    })
  })
})
