import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import type { LogicalSourceConfig } from '../../../src/config/schema.ts'
import { isDegrading } from '../../../src/core/points/omissions.ts'
import { failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  openLogicalCases,
  repository,
  roundTrip,
} from '../../support/logical-cases.ts'

describe.each(['17-extensions', '18-extensions'] as const)('PostgreSQL %s', (version) => {
  if (!lookUpProgram(`postgres-${version}`)) return void it.skip('is not installed')
  beforeAll(() => {
    const settings = {
      shared_preload_libraries: 'timescaledb,pg_cron,pg_stat_statements',
      'timescaledb.telemetry_level': 'off',
    }
    return openLogicalCases({ version, settings: { ...settings, 'cron.database_name': 'healthy' } })
  })
  afterAll(closeLogicalCases)
  const open = (database: string, settings: Partial<LogicalSourceConfig> = {}) =>
    driverOf({ binDir: cluster.binDir, parts: ['database'], ...settings }, cluster.connection(database))

  it('reports no omission for extensions in ordinary use, but reports a changed built-in row', async () => {
    const extensions = ['timescaledb', 'postgis', 'age', 'pg_partman', 'pg_cron', 'pg_stat_statements']
    // Its script removes a table from the extension and adds it again.
    if (version === '18-extensions') extensions.push('pg_ivm')
    await createDatabase('healthy', extensions.map((name) => `create extension ${name}`).join('; '))
    await cluster.query(
      `create table m (t timestamptz not null); select create_hypertable('m', 't'); insert into m values (now());
       insert into _timescaledb_internal.bgw_job_stat_history (job_id, execution_start) values (1, now());
       insert into spatial_ref_sys (srid) values (990001); select cron.schedule('0 0 1 1 *', 'select');
       create table p (id int not null) partition by range (id); select create_parent('public.p', 'id', '10');
       load 'age'; set search_path = ag_catalog; select create_graph('graph')`,
      'healthy',
    )
    const listOmitted = async () =>
      (await takePoint(open('healthy'), repository, nextRequest())).omissions?.flatMap(({ names }) => names)
    expect(await listOmitted()).toEqual(['roles and tablespaces'])
    await cluster.query(`update spatial_ref_sys set proj4text = '' where srid = 4326`, 'healthy')
    expect(await listOmitted()).toEqual(['public.spatial_ref_sys', 'roles and tablespaces'])
  })

  describe('a hypertable', () => {
    beforeAll(() =>
      createDatabase(
        'series',
        `create extension timescaledb; create schema app; create table app.kept (t timestamptz primary key); create table other (like app.kept including all);
         select create_hypertable('app.kept', 't'), create_hypertable('other', 't');
         insert into app.kept values ('2020-01-01'), ('2021-01-01'); insert into other values ('2020-01-01')`,
      ),
    )
    const selections =
      version === '17-extensions' ? [{ tables: ['app.kept'] }] : [{ schemas: ['app'] }, { excludeTables: ['other'] }]
    it.each<Partial<LogicalSourceConfig>>(selections)('follows the selection %j', async (settings) => {
      const ask = `select (select count(*)::int from app.kept) as kept, (select count(*)::int from public.other) as other,
        (select count(*)::int from public.show_chunks('app.kept')) as chunks`
      const { manifest, checks, warnings, rows } = await roundTrip(open('series', settings), ask)
      expect([manifest.omissions?.filter(isDegrading), warnings, failures(checks)]).toEqual([[], [], []])
      expect(rows).toEqual([{ kept: 2, other: 0, chunks: 2 }])
    })
  })
})
