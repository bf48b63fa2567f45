/** Tests failovers with the user's own steps, on a real failover group behind PgBouncer and BIND. */
import pg from 'pg'
import { afterAll, beforeAll, expect, onTestFinished, test, vi } from 'vitest'
import { DATABASE, RECORD } from '../../scripts/quickstart/names.ts'
import { awaitUnattendedResult } from '../../scripts/quickstart/session.ts'
import { createCleanup, type Stack, startStack } from '../../scripts/quickstart/stack.ts'
import { type PgBouncer, startPgBouncer } from '../../scripts/toolbox/pgbouncer.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import type { FailoverReport } from '../../src/contract/failover.ts'
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import { waitForWorkers } from '../support/workers-ready.ts'

const PASSWORD = 'password-of-the-pooler'
const cleanup = createCleanup()
let stack: Stack
let pooler: PgBouncer

beforeAll(async () => {
  // startStack changes TMPDIR. Stubbing it first lets afterAll restore it.
  vi.stubEnv('TMPDIR', process.env['TMPDIR'])
  const port = await freePort()
  const connection = `host=127.0.0.1 port=${port} user=postgres password=${PASSWORD}`
  const group = {
    approvals: { count: 0 },
    clientConnection: `${connection} dbname=${DATABASE}`,
    steps: { before: [{ type: 'pgbouncer', name: 'pooler', connection, database: DATABASE, drainTimeout: '2s' }] },
  }
  stack = await startStack(() => {}, cleanup, new AbortController().signal, {
    adjust: ({ failoverGroups }) => void Object.assign(failoverGroups['shop'] ?? {}, group),
  })
  const database = { host: RECORD, port: stack.pair.port, dbname: DATABASE }
  pooler = await startPgBouncer({ port, database, dns: stack.dns.server, password: PASSWORD, settings: { dns_max_ttl: '3' } })
  cleanup.add(pooler.stop)
  await registerSearchAttributes(stack.client)
  await waitForWorkers(stack)
  await stack.pair.primary.query('create table writes (id int primary key); insert into writes values (0)')
})
afterAll(async () => {
  await cleanup.end()
  vi.unstubAllEnvs()
})

function startFailover(mode: 'planned' | 'unplanned') {
  const args = [{ group: 'shop', mode, reason: 'test', requestedBy: 'ana' }]
  return stack.client.workflow.start('failover', { taskQueue: 'holdfast', workflowId: 'failover/shop', args })
}

async function connectThroughPooler(): Promise<pg.Client> {
  const client = new pg.Client({ host: pooler.address, port: pooler.port, user: 'postgres', password: PASSWORD, database: DATABASE })
  client.on('error', () => {})
  await client.connect()
  onTestFinished(() => client.end())
  return client
}

test('a client behind PgBouncer sees no error during a planned switch, and all its writes are on the new primary', async () => {
  const client = await connectThroughPooler()
  let written = 0
  let isDone = false
  const writeUntilDone = async () => {
    while (!isDone) await client.query(`insert into writes select ${++written} from pg_sleep(0.05)`)
  }
  const handle = await startFailover('planned')
  const failover = awaitUnattendedResult<FailoverReport>(handle).finally(() => {
    isDone = true
  })
  const [report] = await Promise.all([failover, writeUntilDone()])

  expect(report).toMatchObject({ to: 'west', guaranteesLost: [] })
  const west = stack.pair.standby
  expect(await west.query('select count(*)::int as count from writes where id > 0')).toEqual([{ count: written }])
  expect(await west.query("select from holdfast.canary where note like 'client write %'")).toHaveLength(1)
})
