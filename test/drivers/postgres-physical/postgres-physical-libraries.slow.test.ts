/** Tests physical restores of a cluster whose preloaded libraries run background jobs. */
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { queryColumn, withDatabase } from '../../../src/postgres/connection/client.ts'
import { contextFor, failures } from '../../conformance/driver.ts'
import { type BasebackupSource, createBasebackupSource } from '../../support/basebackup.ts'

describe.skipIf(!lookUpProgram('postgres-17-extensions'))('a cluster with TimescaleDB, pg_cron and pglogical', () => {
  let source: BasebackupSource
  beforeAll(async () => {
    const settings = {
      shared_preload_libraries: 'timescaledb, pg_cron, pglogical',
      'timescaledb.telemetry_level': 'off',
      max_worker_processes: '16',
      'app.limit': '7',
    }
    source = await createBasebackupSource({
      version: '17-extensions',
      settings,
      initdb: ['--wal-segsize=16'],
      keepTemplates: true,
    })
    // The backup connects to another database, so only the recorded settings show that the cluster needs TimescaleDB.
    await source.cluster.query('create database metrics strategy file_copy')
    await source.cluster.query('create extension pg_cron; create extension pglogical')
    await source.cluster.query(
      `create extension timescaledb; create table m (t timestamptz, d int, primary key (d, t)); select create_hypertable('m', 't');
       insert into m select '2026-01-01'::timestamptz + n * interval '1 day', n from generate_series(1, 10) n`,
      'metrics',
    )
  })
  afterAll(() => source?.destroy())

  it('is verified with its libraries and settings, and runs no jobs after its promotion', async () => {
    const manifest = await source.take('full')
    const { target, notes } = await source.driver.restore(contextFor(), manifest, source.artifacts, {
      dir: source.scratch(),
    })
    const checks = [{ name: 'limit', sql: `select current_setting('app.limit') = '7'` }]
    expect(failures(await source.driver.verify(contextFor(), manifest, target, { depth: 'full', checks }))).toEqual([])
    expect(await queryColumn(withDatabase(target.connection, 'metrics'), 'select sum(d)::int from public.m')).toEqual([
      55,
    ])

    const jobs = `select backend_type from pg_stat_activity where backend_type ~ 'pglogical|TimescaleDB' union all
      select name from pg_settings where name = 'cron.launch_active_jobs' and setting = 'on'`
    expect((await source.cluster.query(jobs)).length).toBeGreaterThan(2)
    expect(await queryColumn(target.connection, jobs)).toEqual([])
    expect(notes).toContainEqual(expect.stringContaining('without the library pglogical'))
  })
})
