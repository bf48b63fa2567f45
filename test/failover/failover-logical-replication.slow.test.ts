/** Tests the advice about logical replication, and its remedies, on PostgreSQL 18. The tests run in order. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import type { FailoverPlan } from '../../src/contract/failover.ts'
import { catchUp, failOver, holdBack, type Side, sideOf } from '../support/failback.ts'
import { createPlanner, type Planner } from '../support/failover-plans.ts'
import { QUIET } from '../support/sites.ts'

const POLL = { timeout: 60_000, interval: 200 }

let pair: Pair
let east: Side
let west: Side
/** Subscribes to `orders` of the group, and publishes `prices` to it. */
let partner: Cluster
let planner: Planner
let failoverPlan: FailoverPlan

type Server = Pick<Cluster, 'query'>
const listIds = async (server: Server, table: string) =>
  (await server.query(`select id from ${table} order by id`)).map(({ id }) => id)
const findAdvice = ({ checks }: FailoverPlan, id: string) => checks.find((check) => check.id === id)?.detail ?? ''
const subscribeToOrders = ({ place }: Side) =>
  partner.query(`create subscription reports connection '${place.connection()}' publication orders with (failover)`)
const subscribeToPrices = ({ place }: Side) =>
  place.query(
    `create subscription "Prices" connection '${partner.connection()}' publication prices with (slot_name = 'prices')`,
  )

async function reloadWith({ place }: Side, setting: string): Promise<void> {
  await place.query(`alter system set ${setting}`)
  await place.query('select pg_reload_conf()')
}

/** Runs the SQL statements that a piece of advice prints after `run:` or `run on SITE:`. */
async function runRemedy(server: Server, advice: string, name = ''): Promise<void> {
  const [, statements = 'no remedy'] = /run(?: on \w+)?: (.*?)\. [A-Z]/.exec(advice) ?? []
  for (const sql of statements.split('; ')) await server.query(sql.replace('<name>', name))
}

beforeAll(async () => {
  const settings = { ...QUIET, wal_level: 'logical', hot_standby_feedback: 'on', wal_retrieve_retry_interval: '200ms' }
  pair = await createPair({ version: 18, restartSeconds: 3600, settings })
  partner = await createCluster({ version: 18, settings })
  east = sideOf(pair, pair.primary)
  west = sideOf(pair, pair.standby)
  planner = createPlanner(pair)
  for (const server of [east.place, partner])
    await server.query('create table orders (id int primary key); create table prices (id int primary key)')
  await east.place.query('create publication orders for table orders; insert into orders values (1)')
  await partner.query('create publication prices for table prices; insert into prices values (1)')
})
afterAll(async () => {
  await partner?.destroy()
  await pair?.destroy()
})

test('gives no advice without logical replication', async () => {
  expect((await planner.plan('unplanned')).checks.filter(({ isAdvice }) => isAdvice)).toEqual([])
})

test('a planned switch names the subscriptions of the primary, and the group stays ready', async () => {
  await subscribeToOrders(east)
  await subscribeToPrices(east)
  await expect.poll(() => listIds(partner, 'orders'), POLL).toEqual([1])
  await expect.poll(() => listIds(west.place, 'prices'), POLL).toEqual([1])
  await reloadWith(west, `primary_conninfo = '${east.place.connection()} application_name=west'`)
  await reloadWith(west, 'sync_replication_slots = on')
  const listSynced = async () => {
    // The copy of a slot becomes persistent once the original has caught up with it.
    await east.place.query('select pg_log_standby_snapshot()')
    return west.place.query('select slot_name from pg_replication_slots where synced and not temporary')
  }
  await expect.poll(listSynced, POLL).toEqual([{ slot_name: 'reports' }])

  const plan = await planner.plan('planned')
  expect(plan.checks.filter(({ ok }) => !ok)).toEqual([])
  expect(plan.text.join('\n')).toContain('the subscriptions "Prices" in postgres continue on west')
  expect(plan.text.join('\n')).not.toContain('lacks writes')
  expect(findAdvice(plan, 'logical-subscribers')).toContain('slots reports may be ahead of west')
})

test('a subscriber is safe if the primary waits for its standby, and only other slots are missing', async () => {
  await reloadWith(east, `synchronized_standby_slots = '${pair.slot}'`)
  await reloadWith(west, `synchronized_standby_slots = '${pair.slot}, "third"'`)
  const plan = await planner.plan('planned')
  expect(findAdvice(plan, 'logical-subscribers')).toBe('')
  expect(findAdvice(plan, 'synchronized-standby-slots')).toMatch(/lacks the slots third that.* = 'holdfast_west';/)

  await reloadWith(east, `synchronized_standby_slots = ''`)
  await reloadWith(west, `synchronized_standby_slots = '${pair.slot}'`)
  expect((await planner.plan('planned')).text.join()).not.toContain('synchronized_standby_slots')
})

test('an unplanned failover names all three dependents while the primary is down, and changes none', async () => {
  await catchUp(east, west)
  await holdBack(west)
  await east.place.query('insert into orders values (2)')
  await partner.query('insert into prices values (2)')
  await expect.poll(() => listIds(partner, 'orders'), POLL).toEqual([1, 2])
  await expect.poll(() => listIds(east.place, 'prices'), POLL).toEqual([1, 2])
  await east.place.supervise('stop')

  failoverPlan = await planner.plan('unplanned')
  expect(failoverPlan.checks.flatMap(({ appliesIf }) => appliesIf ?? [])).toEqual([
    'lostWrites',
    'lostWrites',
    'noStandby',
  ])
  expect(failoverPlan.text).toEqual(
    expect.arrayContaining([
      expect.stringContaining('slots reports may be ahead of west'),
      expect.stringContaining('subscriptions "Prices" in postgres may lack rows permanently'),
      expect.stringContaining('receive nothing until east is rebuilt'),
    ]),
  )
  await failOver(east, west, 1)
  expect(
    await west.place.query(
      `select subenabled, current_setting('synchronized_standby_slots') as slots from pg_subscription`,
    ),
  ).toEqual([{ subenabled: true, slots: pair.slot }])
})

test('the printed remedies make all copies equal again', async () => {
  await west.place.query('insert into orders values (3)')
  await runRemedy(west.place, findAdvice(failoverPlan, 'synchronized-standby-slots'))

  await runRemedy(partner, findAdvice(failoverPlan, 'logical-subscribers'), 'reports')
  await partner.query('truncate orders')
  await west.place.query(`select pg_drop_replication_slot('reports')`)
  await subscribeToOrders(west)
  await west.place.query('insert into orders values (4)')
  await expect.poll(() => listIds(partner, 'orders'), POLL).toEqual([1, 3, 4])

  await runRemedy(west.place, findAdvice(failoverPlan, 'subscription-gaps'), '"Prices"')
  await west.place.query('truncate prices')
  await subscribeToPrices(west)
  await expect.poll(() => listIds(west.place, 'prices'), POLL).toEqual([1, 2])
})
