/** Tests HTTP and SQL service checks against real servers. */
import { createServer as createHttpServer, type Server } from 'node:http'
import { type AddressInfo, createServer, type Server as TcpServer, type Socket } from 'node:net'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import type { CheckConfig } from '../../src/config/schema.ts'
import { type ServiceCheckOptions, runServiceChecks } from '../../src/failover/checks/service-checks.ts'
import { runUserChecks } from '../../src/postgres/verify/verification-checks.ts'
import { setTraps, readTriggeredTraps } from '../support/traps.ts'
import { until } from '../../src/util/concurrency/wait.ts'

const { signal } = new AbortController()
/** Options for checks that must not time out. The default of 10 s is too short for a busy machine. */
const PATIENT = { timeoutMs: 120_000 }
const check = async (one: CheckConfig, options: ServiceCheckOptions = {}) => {
  const [result] = await runServiceChecks([one], { ...PATIENT, ...options }, signal)
  if (!result) throw new Error('no result')
  return result
}

/** Accepts connections but never responds, like a host with a hung disk. */
let mute: TcpServer
let mutePort: number
const sockets = new Set<Socket>()

beforeAll(async () => {
  mute = createServer((socket) => {
    sockets.add(socket.on('error', () => {}))
  })
  mutePort = await listening(mute)
})
afterAll(() => {
  for (const socket of sockets) socket.destroy()
  mute.close()
})

async function listening(server: TcpServer | Server): Promise<number> {
  await new Promise<void>((resolve) => server.listen(0, '127.0.0.1', resolve))
  return (server.address() as AddressInfo).port
}

describe('an HTTP check', () => {
  let server: Server
  let url: string
  let connections = 0

  beforeAll(async () => {
    server = createHttpServer((request, reply) => {
      if (request.url === '/moved') reply.writeHead(302, { location: '/well' }).end()
      else if (request.url === '/endless') reply.writeHead(200).write('a beginning')
      else reply.writeHead(request.url?.startsWith('/well') ? 200 : 503).end('body')
    }).on('connection', () => connections++)
    url = `http://127.0.0.1:${await listening(server)}`
  })
  afterAll(() => {
    server.closeAllConnections()
    server.close()
  })

  test('passes only on the expected status and does not follow redirects', async () => {
    expect(await check({ http: `${url}/well`, status: 200 })).toMatchObject({
      name: `GET ${url}/well`,
      ok: true,
      detail: 'status 200',
    })
    expect(await check({ http: `${url}/ill`, status: 200 })).toMatchObject({
      ok: false,
      detail: 'status 503, expected 200',
    })
    expect(await check({ http: `${url}/ill`, status: 503 })).toMatchObject({ ok: true })
    expect(await check({ http: `${url}/moved`, status: 200 })).toMatchObject({
      ok: false,
      detail: 'status 302, expected 200',
    })
  })

  test('does not wait for the response body to end', async () => {
    expect(await check({ http: `${url}/endless`, status: 200 }, { timeoutMs: 600_000 })).toMatchObject({ ok: true })
  })

  test('opens a new connection each time, so that it cannot reach the old primary site', async () => {
    const before = connections
    await check({ http: `${url}/well`, status: 200 })
    await check({ http: `${url}/well`, status: 200 })
    expect(connections - before).toBe(2)
  })

  test('fails with a timeout if the host is silent, and with ECONNREFUSED if the port is closed', async () => {
    expect(await check({ http: `http://127.0.0.1:${mutePort}/`, status: 200 }, { timeoutMs: 500 })).toMatchObject({
      ok: false,
      detail: 'no answer within 0.5 s',
    })
    const refused = await check({ http: `http://127.0.0.1:${await freePort()}/`, status: 200 })
    expect(refused).toMatchObject({ ok: false })
    expect(refused.detail).toContain('ECONNREFUSED')
  })

  test('omits the password and query string of the URL from its name', async () => {
    const secret = url.replace('http://', 'http://user:hunter2@')
    expect((await check({ http: `${secret}/well?token=hunter2`, status: 200 })).name).toBe(`GET ${url}/well`)
  })

  test('throws CANCELLED if it is aborted while the host is silent', async () => {
    const cancelled = new AbortController()
    const running = runServiceChecks(
      [{ http: `http://127.0.0.1:${mutePort}/`, status: 200 }, { sql: 'select true' }],
      { connection: `host=127.0.0.1 port=${mutePort} user=x`, timeoutMs: 60_000 },
      cancelled.signal,
    )
    setTimeout(() => cancelled.abort(), 100)
    await expect(running).rejects.toMatchObject({ code: 'CANCELLED' })
  })
})

describe('a SQL check', () => {
  let cluster: Cluster
  let options: ServiceCheckOptions

  beforeAll(async () => {
    cluster = await createCluster()
    await cluster.query('create table orders (id int)')
    options = { ...PATIENT, connection: cluster.connection() }
  })
  afterAll(async () => {
    await cluster?.destroy()
  })

  test('does not put the content of a row into its result, in a failover or in a verification', async () => {
    for (const sql of [
      `select 'ana@example.com'`,
      `select mail::int > 0 from (values ('ana@example.com')) as users (mail)`,
    ]) {
      const results = [
        await check({ sql }, options),
        ...(await runUserChecks(cluster.connection(), [{ name: 'mail', sql }])),
      ]
      expect(results).toMatchObject([{ ok: false }, { ok: false }])
      expect(JSON.stringify(results.map((result) => ({ ...result, name: '' })))).not.toContain('ana@')
    }
  })

  test('passes on true, and fails on false, non-booleans, several rows or columns, and errors', async () => {
    expect(await check({ sql: 'select not pg_is_in_recovery()' }, options)).toMatchObject({
      name: 'select not pg_is_in_recovery()',
      ok: true,
      detail: 'true',
    })
    expect(await check({ sql: 'select count(*) > 0 from orders' }, options)).toMatchObject({
      ok: false,
      detail: 'false',
    })
    expect(await check({ sql: 'select 1' }, options)).toMatchObject({
      ok: false,
      detail: 'a value that is not a boolean',
    })
    expect(await check({ sql: 'select null::boolean' }, options)).toMatchObject({ ok: false })
    expect(await check({ sql: 'select true from generate_series(1, 2)' }, options)).toMatchObject({ ok: false })
    expect(await check({ sql: 'select true, true' }, options)).toMatchObject({ ok: false })
    const wrong = await check({ sql: 'select true from nowhere' }, options)
    expect(wrong).toMatchObject({ ok: false })
    expect(wrong.detail).toContain('nowhere')
  })

  test('cannot write to the database', async () => {
    const writing = await check(
      { sql: 'with made as (insert into orders values (1) returning true as made) select made from made' },
      options,
    )
    expect(writing).toMatchObject({ ok: false })
    expect(writing.detail).toContain('read-only')
    expect(await cluster.query('select * from orders')).toEqual([])
  })

  test('resolves unqualified tables without running functions that shadow built-in ones', async () => {
    await cluster.query('create database trapped')
    await setTraps(cluster, 'trapped')
    const trapped = { ...options, connection: cluster.connection('trapped') }
    expect(await check({ sql: 'select exists (select from trapped);' }, trapped)).toMatchObject({ ok: true })
    await check({ sql: 'select count(*) > 0 from trapped where lower(word) = format(word)' }, trapped)
    expect(await readTriggeredTraps(cluster.logFile)).toEqual([])
  })

  test('times out on a slow query or a silent server, and leaves no session', async () => {
    const slow = await check({ sql: 'select pg_sleep(60) is null' }, { ...options, timeoutMs: 700 })
    expect(slow.ok).toBe(false)
    const silent = await check(
      { sql: 'select true' },
      { connection: `host=127.0.0.1 port=${mutePort} user=x`, timeoutMs: 500 },
    )
    expect(silent.ok).toBe(false)
    const left = () => cluster.query("select pid from pg_stat_activity where application_name = 'holdfast check'")
    await until(async () => (await left()).length === 0, { timeoutMs: 30_000, label: 'the slow query to be gone' })
  })

  test('fails if the server is down', async () => {
    expect(
      await check({ sql: 'select true' }, { connection: `host=127.0.0.1 port=${await freePort()} user=x` }),
    ).toMatchObject({
      ok: false,
    })
  })

  test('returns its result in configuration order if several checks run together', async () => {
    const results = await runServiceChecks(
      [{ sql: 'select pg_sleep(0.5) is not null' }, { sql: 'select true' }, { sql: 'select false' }],
      options,
      signal,
    )
    expect(results.map(({ name, ok }) => [name, ok])).toEqual([
      ['select pg_sleep(0.5) is not null', true],
      ['select true', true],
      ['select false', false],
    ])
  })
})
