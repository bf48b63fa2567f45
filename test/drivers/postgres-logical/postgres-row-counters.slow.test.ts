/** Tests the counters of inserted, updated and deleted rows in the manifests of dumps, with a role that may only read. */
import { rm } from 'node:fs/promises'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { createPair, type Pair } from '../../../scripts/toolbox/pair.ts'
import { computeActivity, groupCounters } from '../../../src/core/points/table-activity.ts'
import { logicalSource } from '../../../src/postgres/dump-config.ts'
import { driver } from '../../../src/drivers/postgres-logical/driver.ts'
import { readRowCounters } from '../../../src/postgres/backup/row-counters.ts'
import { withClient } from '../../../src/postgres/connection/client.ts'
import { nextRequest, openRepository, openTestSource, takePoint } from '../../conformance/driver.ts'
import { type Cluster, createCluster } from '../../../scripts/toolbox/postgres.ts'

let cluster: Cluster
const write = (sql: string) => cluster.query(`${sql}; select pg_stat_force_next_flush()`)

beforeAll(async () => {
  cluster = await createCluster()
  await write('create role backup login in role pg_read_all_data; create table idle (id int)')
})
afterAll(() => cluster?.destroy())

async function backUp() {
  const repository = await openRepository()
  onTestFinished(() => rm(repository.dir, { recursive: true }))
  const connection = `${cluster.connection()} user=backup`
  const config = logicalSource.parse({ driver: 'postgres-logical', repository: 'hot', connection })
  const source = openTestSource(driver(config), config, { connection })
  const { content, consistency } = await takePoint(source, repository, nextRequest())
  return content && groupCounters(content, consistency.counters)
}

/** Takes a backup before and after an event, and returns a function for the activity of a table between them. */
async function measure(event: () => Promise<unknown>) {
  const before = await backUp()
  await event()
  const after = await backUp()
  return (table: string) => computeActivity(before?.get(table), after?.get(table))
}

const restart = (mode: 'fast' | 'immediate') => cluster.stop(mode).then(() => cluster.start())

it('counts the writes to each table, and sums partitions, across a clean restart', async () => {
  await write(`create table "Order" as select generate_series(1, 100) as id; create table "user" (id int);
    create table log (id int) partition by range (id);
    create table log_0 partition of log for values from (0) to (10);
    create table log_1 partition of log for values from (10) to (20);
    insert into log select generate_series(0, 19)`)
  const getActivity = await measure(async () => {
    await write(`delete from "Order" where id <= 7; update "Order" set id = -id; insert into "user" values (1);
      drop table log_0; create table log_2 partition of log for values from (20) to (30);
      insert into log values (15), (25), (26); delete from log where id in (11, 25)`)
    await restart('fast')
  })
  expect(getActivity('public."Order"')).toEqual({ inserted: 0, updated: 93, deleted: 7 })
  expect(getActivity('public.user')).toEqual({ inserted: 1, updated: 0, deleted: 0 })
  expect(getActivity('public.log')).toEqual({ inserted: 3, updated: 0, deleted: 2 })
  expect(getActivity('public.idle')).toEqual({ inserted: 0, updated: 0, deleted: 0 })
})

it.each([
  ['a crash', () => restart('immediate')],
  ['a reset of the statistics', () => write('select pg_stat_reset()')],
  ['a reset for one table', () => write(`select pg_stat_reset_single_table_counters('idle'::regclass)`)],
  ['the table was created again', () => write('drop table idle; create table idle (id int)')],
])('reports no activity after %s, although no counter has decreased', async (_, event) => {
  expect((await measure(event))('public.idle')).toBeUndefined()
})

it('has no counters on a standby, and another epoch after its promotion', async () => {
  const pair = await createPair()
  onTestFinished(() => pair.destroy())
  const read = (server: Pair['primary']) => withClient(server.connection('template1'), {}, readRowCounters)
  expect(await read(pair.standby)).toBeUndefined()
  await pair.standby.query('select pg_promote()')
  const promoted = await read(pair.standby)
  expect(promoted).toBeDefined()
  expect(promoted?.epoch).not.toBe((await read(pair.primary))?.epoch)
})

it('takes a backup without counters if the role may not read the statistics', async () => {
  await write('revoke execute on function pg_stat_get_db_stat_reset_time from public')
  expect(await backUp()).toEqual(new Map())
})
