/** Tests what a standby and the probes know about the lag and the outage of an idle primary, on real servers. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { probePrimary } from '../../src/failover/fence/connection-probes.ts'
import { readLastPrimaryProbe, recordPrimaryProbe } from '../../src/failover/outage-start.ts'
import { measureProbedLag } from '../../src/failover/watch/lag.ts'
import { probeSite } from '../../src/failover/watch/probe.ts'
import { QUIET, siteOf } from '../support/sites.ts'

let pair: Pair
beforeAll(async () => {
  pair = await createPair({ settings: QUIET })
})
afterAll(async () => pair?.destroy())

const wait = <T>(label: string, condition: () => Promise<T>) => until(condition, { timeoutMs: 60_000, label })

test('the probes measure the lag of a standby whose replay is paused', async () => {
  const measure = async () =>
    measureProbedLag({
      east: await probeSite(siteOf(pair, pair.primary)),
      west: await probeSite(siteOf(pair, pair.standby)),
    })
  await pair.standby.query('select pg_wal_replay_pause()')
  await pair.primary.query('create table orders as select generate_series(1, 50000) as id')
  await expect.poll(measure).toBeGreaterThan(1_000_000)
  await pair.standby.query('select pg_wal_replay_resume()')
  await wait('the standby to catch up', async () => (await measure()) === 0)
})

test("the standby's host keeps its last successful probe after the WAL receiver has ended", async () => {
  const [east, west] = [siteOf(pair, pair.primary), siteOf(pair, pair.standby)]
  const probedAt = await wait('a probe', () => recordPrimaryProbe(west, east).then(() => readLastPrimaryProbe(west)))
  await pair.primary.supervise('stop')
  await wait('the receiver to end', async () => (await probePrimary(east, west))?.lastMessageAt === undefined)
  await recordPrimaryProbe(west, east)
  expect(await readLastPrimaryProbe(west)).toBe(probedAt)
})
