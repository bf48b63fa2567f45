/** Restores to a time after the server has begun to preload TimescaleDB, which no backup has recorded. */
import { afterAll, beforeAll, expect, it } from 'vitest'
import { queryColumn, withDatabase } from '../../src/postgres/connection/client.ts'
import { type ContinuousInstallation, openContinuous, SOURCE } from '../support/continuous.ts'

let site: ContinuousInstallation
let time: string
const sql = (text: string) => site.cluster.query(text, 'orders')
const SLOW = { timeout: 400_000 }

beforeAll(async () => {
  site = await openContinuous({ version: '18-extensions' })
  await site.install()
  await sql(`alter system set shared_preload_libraries = 'timescaledb'`)
  await site.cluster.stop().then(() => site.cluster.start())
  await sql(`alter system set timescaledb.telemetry_level = 'off'`)
  await sql('select pg_reload_conf()')
  await sql(`create extension timescaledb; create table readings (at timestamptz not null, value int);
    select create_hypertable('readings', 'at'); insert into readings values ('2026-01-01Z', 1)`)
  time = String((await sql(`select to_json(clock_timestamp()) #>> '{}' as now`))[0]?.['now'])
  await sql(`insert into readings values ('2026-02-01Z', 2)`)
  await site.catchUp()
}, SLOW.timeout)
afterAll(async () => {
  for (const source of ['orders', SOURCE]) await site?.discardInstances(source)
  await site?.close()
})

it.each([
  ['orders', '--time'],
  [SOURCE, '--time'],
  [SOURCE, '--target'],
])('restores the hypertable in %s with %s', SLOW, async (source, option) => {
  const isEnd = option === '--target'
  const { stdout, stderr } = await site.cli('restore', source, option, isEnd ? 'end-of-log' : time, '--json')
  expect(stdout, stderr).toContain('"connection"')
  const connection = withDatabase(JSON.parse(stdout).connection, 'orders')
  expect(await queryColumn(connection, 'select r.value::text from public.readings r order by 1')).toEqual(
    isEnd ? ['1', '2'] : ['1'],
  )
  expect(await queryColumn(connection, `select public.show_chunks('public.readings')::text`)).toHaveLength(
    isEnd ? 2 : 1,
  )
})
