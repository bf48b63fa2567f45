/** Repairs a hypertable of TimescaleDB, whose rows are in inheritance children that its key covers. */
import { afterAll, beforeAll, expect, it } from 'vitest'
import { type ContinuousInstallation, openContinuous } from '../support/continuous.ts'
import { confirmRepair, previewRepair } from '../support/undo.ts'

let site: ContinuousInstallation
const sql = (text: string) => site.cluster.query(text, 'orders')
const listRows = () => sql('table readings order by at')
const SLOW = { timeout: 400_000 }

beforeAll(async () => {
  site = await openContinuous({ version: '18-extensions' })
  await sql(`alter system set shared_preload_libraries = 'timescaledb'`)
  await site.cluster.stop().then(() => site.cluster.start())
  await sql(`alter system set timescaledb.telemetry_level = 'off'`)
  await sql('select pg_reload_conf()')
  await sql(`create extension timescaledb; create table readings (at timestamptz, device int, value int, primary key (device, at));
    select create_hypertable('readings', 'at');
    insert into readings select '2026-01-01Z'::timestamptz + n * interval '1 day', n % 3, n from generate_series(1, 30) n`)
  await site.install()
}, SLOW.timeout)
afterAll(() => site?.discardInstances('orders').finally(site.close))

it('inserts the missing rows from a dump into the hypertable', SLOW, async () => {
  const before = await listRows()
  const { id } = JSON.parse((await site.cli('backup', 'orders', '--json')).stdout)
  await sql('delete from readings where device = 1')
  expect(await confirmRepair(site, await previewRepair(site, 'readings', id))).toContain('inserted 10 missing rows')
  expect(await listRows()).toEqual(before)
})

it('undoes a transaction in several chunks', SLOW, async () => {
  const before = await listRows()
  await sql('delete from readings where device <> 1; update readings set value = 0')
  await confirmRepair(site, await previewRepair(site, 'readings'))
  expect(await listRows()).toEqual(before)
})
