/**
 * Tests that inherited constraints and subscriptions of the newest PostgreSQL versions are restored as they were on the
 * source.
 */
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { createCluster } from '../../../scripts/toolbox/postgres.ts'
import { contextFor, failures } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  root,
  roundTrip,
  runInPlace,
  source,
} from '../../support/logical-cases.ts'
import { warningsOf } from '../../support/warnings.ts'

const CONSTRAINTS = `select conrelid::regclass::text as table, conname::text as name, convalidated as "isValid" from pg_constraint
  where connamespace = 'public'::regnamespace order by 1, 2`
const PARTITIONS = `create table orders (id int, customer int) partition by list (id);
  create table orders_1 partition of orders for values in (1, 2) partition by list (id);
  create table orders_11 partition of orders_1 for values in (1); create table orders_12 partition of orders_1 for values in (2);
  create table orders_2 partition of orders for values in (3)`

describe.skipIf(!lookUpProgram('postgres-18'))('PostgreSQL 18', () => {
  beforeAll(() => openLogicalCases({ version: 18 }))
  afterAll(closeLogicalCases)

  const openDriver = (database: string) =>
    driverOf({ binDir: cluster.binDir, parts: ['database'], jobs: 2 }, cluster.connection(database))

  /**
   * Requires the source's constraints after a verification and after a restore in place. `change` runs between the two.
   */
  async function expectSameConstraints(database: string, change: string) {
    const expected = await cluster.query(CONSTRAINTS, database)
    const { manifest, rows, checks, warnings } = await roundTrip(openDriver(database), CONSTRAINTS)
    expect([rows, failures(checks), warnings]).toEqual([expected, [], []])
    await cluster.query(change, database)
    const result = await runInPlace(inPlaceOf(openDriver(database)), manifest)
    expect(await cluster.query(CONSTRAINTS, database)).toEqual(expected)
    return { manifest, warnings: result.warnings }
  }

  it('restores NOT VALID not-null constraints of children, although those of their parents sort first', async () => {
    await createDatabase(
      'nulls',
      `${PARTITIONS}; insert into orders values (1, null), (2, 5), (3, null);
       alter table orders_11 add constraint c not null customer not valid; alter table orders_1 add constraint b not null customer not valid;
       alter table orders add constraint a not null customer not valid; alter table orders_12 validate constraint b;
       create table item (n int); create table "Book" () inherits (item); insert into "Book" values (null);
       alter table "Book" add constraint "z z" not null n not valid; alter table item add constraint d not null n not valid`,
    )
    const { manifest, warnings } = await expectSameConstraints('nulls', 'delete from orders')
    expect(warnings).toEqual([])

    const [driver, dir] = [openDriver('nulls'), `${root}/tables`]
    onTestFinished(() => driver.destroy({ dir }))
    const selected = await driver.restore(contextFor(), manifest, source(), {
      dir,
      options: { tables: ['public.orders'] },
    })
    expect(selected.warnings).toBeUndefined()
  })

  it('keeps a foreign key or a CHECK valid on a partition if it is NOT VALID on the parent', async () => {
    await createDatabase(
      'keys',
      `${PARTITIONS}; create table customers (id int primary key); insert into customers values (5); insert into orders values (1, 5), (3, -1);
       alter table orders add constraint known foreign key (customer) references customers not valid;
       alter table orders add constraint "is; positive" check (customer > 0) not valid;
       alter table orders_1 validate constraint known; alter table orders_11 validate constraint "is; positive"`,
    )
    const { warnings } = await expectSameConstraints('keys', 'alter table orders drop constraint known')
    expect(warningsOf({ warnings })).toEqual(
      ['orders', 'orders_2'].map((name) => `known of public.${name} is NOT VALID, so existing rows may violate it`),
    )
  })

  it('leaves the constraint of a partition NOT VALID if rows violate it, and says so', async () => {
    await createDatabase(
      'broken',
      `${PARTITIONS}; create table customers (id int primary key);
       alter table orders add constraint known foreign key (customer) references customers not valid;
       alter table orders_2 validate constraint known; set local session_replication_role = replica; insert into orders values (3, 7)`,
    )
    const { checks, warnings } = await roundTrip(openDriver('broken'))
    expect([failures(checks), warnings]).toEqual([
      [],
      [
        {
          id: 'restored-differently',
          message: expect.stringMatching(/^known is NOT VALID, because rows of the source violate it/),
        },
      ],
    ])
  })
})

describe('a subscription', () => {
  beforeAll(() => openLogicalCases())
  afterAll(closeLogicalCases)

  const subscribe = (options = '') =>
    `create subscription news connection 'host=/nowhere' publication news with (connect = false${options})`

  it('raises wal_level of the scratch server only for its own database', async () => {
    await createDatabase('subscriber', subscribe())
    await createDatabase('other')
    const readLevel = async (name: string) =>
      (await roundTrip(driverOf({}, cluster.connection(name)), 'show wal_level', { verify: false })).rows
    expect([await readLevel('subscriber'), await readLevel('other')]).toEqual([
      [{ wal_level: 'replica' }],
      [{ wal_level: 'minimal' }],
    ])
  })

  it.skipIf(!lookUpProgram('postgres-19'))('with retain_dead_tuples is verified', async () => {
    const newer = await createCluster({ version: 19, dbname: 'shop' })
    onTestFinished(() => newer.destroy())
    await newer.query(subscribe(', retain_dead_tuples = true'), 'shop')
    const driver = driverOf({ binDir: newer.binDir }, newer.connection('shop'))
    const { rows, checks, warnings } = await roundTrip(driver, 'select subretaindeadtuples from pg_subscription')
    expect([rows, failures(checks), warnings]).toEqual([[{ subretaindeadtuples: true }], [], []])
  })
})
