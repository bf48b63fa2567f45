/** Restores the dumps of imitated managed servers, in place and to stock PostgreSQL. */
import { afterAll, beforeAll, expect, it } from 'vitest'
import { type Cluster, createCluster } from '../../../scripts/toolbox/postgres.ts'
import { formatConnection, parseConnection } from '../../../src/postgres/connection/conninfo.ts'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  runInPlace,
} from '../../support/logical-cases.ts'
import { imitateRds, imitateSupabase, type ManagedImitation } from '../../support/managed-postgres.ts'
import { warningsOf } from '../../support/warnings.ts'

let others: Cluster[] = []
let stock: Cluster
let rds: ManagedImitation
let supabase: ManagedImitation

const open = ({ connection }: ManagedImitation) => driverOf({ rolePasswords: false }, connection)
const backUp = (server: ManagedImitation) => takePoint(open(server), repository, nextRequest())

beforeAll(async () => {
  await openLogicalCases()
  others = await Promise.all([createCluster(), createCluster({ version: 18 })])
  stock = others[1] as Cluster
  await stock.query('create role deployer login createdb')
  rds = await imitateRds(cluster)
  supabase = await imitateSupabase(others[0] as Cluster)
})
afterAll(async () => {
  await Promise.all(others.map((other) => other.destroy()))
  await closeLogicalCases()
})

it('restores a database of RDS in place, and reports the event trigger that the imitation refuses', async () => {
  const manifest = await backUp(rds)
  await rds.asProvider('delete from orders')
  const { limits, warnings } = await runInPlace(inPlaceOf(open(rds)), manifest)
  expect(limits).toContainEqual(expect.stringMatching(/event trigger log_ddl, unless the server allows it/))
  expect(warningsOf({ warnings })).toContainEqual(
    expect.stringMatching(/^only a superuser can create the event trigger log_ddl, so it is left out/),
  )
  expect(await rds.asProvider('select count(*)::int as n from orders')).toEqual([{ n: 100 }])
})

it("refuses a restore in place that would take the provider's tables from their owners", async () => {
  await expect(inPlaceOf(open(supabase)).preview(await backUp(supabase))).rejects.toThrow(
    'may not give objects to their owner supabase_auth_admin',
  )
})

it.each(['deployer', 'postgres'])(
  '%s restores a database of Supabase to a stock server, and learns what is left out',
  async (user) => {
    const steps = inPlaceOf(
      driverOf({ binDir: stock.binDir }, formatConnection(parseConnection(stock.connection()), { user })),
    )
    const database = `by_${user}`
    const { limits, warnings } = await runInPlace(steps, await backUp(supabase), {
      server: { name: 'stock', database, isSource: false },
    })
    const announced = limits.map((limit) => limit.replace(', unless the server allows it. Otherwise it', ', so it'))
    expect(announced).toEqual(
      expect.arrayContaining([
        ...warningsOf({ warnings }),
        'the server lacks the extension pg_graphql, so it is left out',
      ]),
    )
    expect(warningsOf({ warnings })).toContain('left out with their extension: rows of vault.secrets')
    const sql = `select (select count(*)::int from auth.users) as users, (select count(*)::int from pg_event_trigger) as triggers,
    (select count(*)::int from pg_policy) as policies, exists (select from pg_tables where schemaname = 'public' and tableowner = 'postgres') as promoted`
    // The policy is for a role that the server lacks.
    expect(await stock.query(sql, database)).toEqual([{ users: 2, triggers: 0, policies: 0, promoted: false }])
  },
)
