/**
 * Tests failovers with the user's own steps, and the exported runbook, on a real synchronous failover group with
 * PgBouncer, BIND, Redis and an HTTP server. The tests run in order, and each one starts from the state that the
 * previous one left.
 */
import { once } from 'node:events'
import { existsSync } from 'node:fs'
import { rm, writeFile } from 'node:fs/promises'
import { createServer } from 'node:http'
import { join } from 'node:path'
import { text } from 'node:stream/consumers'
import type { WorkflowHandle } from '@temporalio/client'
import pg from 'pg'
import { afterAll, beforeAll, beforeEach, expect, onTestFinished, test, vi } from 'vitest'
import { createPlanStepActivities } from '../../activities/failover/plan-steps.ts'
import { getFailoverGroup, resolveSite } from '../../activities/failover/resolve-site.ts'
import { DATABASE, RECORD, ZONE } from '../../scripts/quickstart/names.ts'
import { awaitUnattendedResult } from '../../scripts/quickstart/session.ts'
import { createCleanup, type Stack, startStack } from '../../scripts/quickstart/stack.ts'
import { resolveCurrentAddress } from '../../scripts/toolbox/dns.ts'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { awaitStreaming, SYNCHRONOUS_STANDBY_NAMES } from '../../scripts/toolbox/pair.ts'
import { type PgBouncer, startPgBouncer } from '../../scripts/toolbox/pgbouncer.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { type RedisServer, startRedis } from '../../scripts/toolbox/redis.ts'
import type { FailoverPlan, FailoverReport } from '../../src/contract/failover.ts'
import { viewQuery } from '../../src/contract/updates-and-signals.ts'
import { writeCanaryThrough } from '../../src/failover/checks/canary.ts'
import { closeToClients } from '../../src/failover/rebuild/close-to-clients.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import { inActivity } from '../support/activity.ts'
import { answer, holdfast } from '../support/cli.ts'
import { waitForWorkers } from '../support/workers-ready.ts'

type SiteName = 'east' | 'west'

const SECRET = 'secret-of-the-steps'
const API_RECORD = `api.${ZONE}`
const API_ADDRESSES = { east: '127.0.0.12', west: '127.0.0.13' }
const cleanup = createCleanup()
const requests: string[] = []
let stack: Stack
let pooler: PgBouncer
let redis: Record<SiteName, RedisServer>
/** The stand-in for the application: it runs while this file exists. */
let runningFile: string

async function startHttpServer(): Promise<string> {
  const server = createServer(async (request, response) => {
    requests.push(`${request.method} ${request.url} ${await text(request)}`)
    response.writeHead(request.headers.authorization === `Bearer ${SECRET}` ? 204 : 401).end()
  })
  const port = await freePort()
  await once(server.listen(port, '127.0.0.1'), 'listening')
  cleanup.add(async () => void server.close().closeAllConnections())
  return `http://127.0.0.1:${port}`
}

async function startRedisPair(): Promise<typeof redis> {
  const args = ['--masterauth', SECRET, '--repl-diskless-sync-delay', '0']
  const east = await startRedis({ password: SECRET, args })
  cleanup.add(east.stop)
  const west = await startRedis({ password: SECRET, args: [...args, '--replicaof', '127.0.0.1', String(east.port)] })
  cleanup.add(west.stop)
  return { east, west }
}

function defineSteps(parts: { connection: string; origin: string; secretFile: string; traffic: object | undefined }) {
  const { connection, origin, secretFile, traffic } = parts
  const maintenance = (on: boolean) => ({ url: `${origin}/maintenance`, method: 'PUT', body: { on } })
  const headers = { Authorization: `Bearer \${file:${secretFile}}` }
  const addresses = { east: `127.0.0.1:${redis.east.port}`, west: `127.0.0.1:${redis.west.port}` }
  const inParallel = [
    { type: 'http', name: 'maintenance', ...maintenance(true), headers, undo: maintenance(false) },
    { type: 'application', name: 'stop-jobs', application: 'jobs', action: 'stop' },
    { type: 'redis', name: 'cache', addresses, password: SECRET },
    { type: 'dns', name: 'api', traffic: { ...traffic, record: API_RECORD }, addresses: API_ADDRESSES },
  ]
  return {
    before: [
      { type: 'parallel', steps: inParallel },
      { type: 'pgbouncer', name: 'pooler', connection, database: DATABASE, drainTimeout: '3s' },
      { type: 'manual', name: 'go', instructions: 'Ask the shop team', to: 'west', mode: 'planned' },
    ],
    after: [{ type: 'application', name: 'start-jobs', application: 'jobs', action: 'start' }],
  }
}

beforeAll(async () => {
  // startStack changes TMPDIR. Stubbing it first lets afterAll restore it.
  vi.stubEnv('TMPDIR', process.env['TMPDIR'])
  const dir = await createAccessibleTempDir('holdfast-steps-')
  cleanup.add(() => rm(dir, { recursive: true }))
  const secretFile = join(dir, 'secret')
  runningFile = join(dir, 'running')
  await writeFile(secretFile, SECRET)
  await writeFile(runningFile, '')
  redis = await startRedisPair()
  const [origin, port] = [await startHttpServer(), await freePort()]
  const connection = `host=127.0.0.1 port=${port} user=postgres password=${SECRET}`
  const jobs = {
    type: 'command',
    stop: ['rm', '-f', runningFile],
    start: ['touch', runningFile],
    running: ['test', '-e', runningFile],
  }
  stack = await startStack(() => {}, cleanup, new AbortController().signal, {
    synchronous: true,
    adjust(config) {
      const group = config.failoverGroups['shop'] as { traffic: object[]; database: object }
      Object.assign(config, { applications: { jobs: { ...jobs, host: 'here' } } })
      Object.assign(group, {
        approvals: { count: 0 },
        database: { ...group.database, replicationPassword: `\${file:${secretFile}}` },
        clientConnection: `${connection} dbname=${DATABASE}`,
        steps: defineSteps({ connection, origin, secretFile, traffic: group.traffic[0] }),
      })
    },
  })
  const database = { host: RECORD, port: stack.pair.port, dbname: DATABASE }
  pooler = await startPgBouncer({
    port,
    database,
    dns: stack.dns.server,
    password: SECRET,
    settings: { dns_max_ttl: '3' },
  })
  cleanup.add(pooler.stop)
  await registerSearchAttributes(stack.client)
  await waitForWorkers(stack)
  await stack.pair.primary.query('create table writes (id serial primary key); insert into writes values (0)')
  await redisCli('east', 'SET', 'key', 'value')
  await awaitRedisReplica('east')
})
beforeEach(() => void requests.splice(0))
afterAll(async () => {
  await cleanup.end()
  vi.unstubAllEnvs()
})

const getSite = (name: SiteName) => (name === 'east' ? stack.pair.primary : stack.pair.standby)
const cli = (...args: string[]) => ['--config', stack.configFile, ...args]
const act = (action: string, step: string) =>
  answer(cli('run', action, 'failover/shop', step, '--reason', 'test', '--by', 'bo'))
const isPaused = async () => (await pooler.admin('SHOW DATABASES')).some(({ paused }) => paused === 1)

async function redisCli(site: SiteName, ...words: string[]): Promise<string> {
  const command = {
    program: findProgram('redis-cli'),
    args: ['-p', String(redis[site].port), ...words],
    env: { REDISCLI_AUTH: SECRET },
  }
  return (await run(command)).stdout.trim()
}

const awaitRedisReplica = (master: SiteName) =>
  until(async () => (await redisCli(master, 'INFO', 'replication')).includes('state=online'), {
    timeoutMs: 60_000,
    label: 'the replica',
  })

function start(type: 'failover' | 'failback', input: object = {}) {
  const args = [{ group: 'shop', reason: 'test', requestedBy: 'ana', ...input }]
  return stack.client.workflow.start(type, { taskQueue: 'holdfast', workflowId: `${type}/shop`, args })
}

async function awaitParked(handle: WorkflowHandle, subject: string) {
  const check = async () => {
    if ((await handle.describe()).status.name !== 'RUNNING') await handle.result()
    return (await handle.query(viewQuery)).awaiting
  }
  const awaiting = await until(check, { timeoutMs: 120_000, everyMs: 250, label: subject })
  expect(awaiting.subject, awaiting.reason).toBe(subject)
  return awaiting
}

async function connectThroughPooler(): Promise<pg.Client> {
  const client = new pg.Client({
    host: pooler.address,
    port: pooler.port,
    user: 'postgres',
    password: SECRET,
    database: DATABASE,
  })
  client.on('error', () => {})
  await client.connect()
  onTestFinished(() => client.end())
  return client
}

/** Runs `action` while one client writes through PgBouncer. Rejects if a write fails, or is missing afterwards. */
async function withWriter<T>(action: () => Promise<T>): Promise<T> {
  const client = await connectThroughPooler()
  const countRows = async () => Number((await client.query('select count(*) from writes')).rows[0].count)
  let expected = await countRows()
  let isDone = false
  const write = async () => {
    for (; !isDone; expected++) await client.query('insert into writes select from pg_sleep(0.05)')
  }
  const work = action().finally(() => {
    isDone = true
  })
  const [result] = await Promise.all([work, write()])
  expect(await countRows()).toBe(expected)
  return result
}

async function expectServiceAt(site: SiteName): Promise<void> {
  expect(await isPaused()).toBe(false)
  const sql = "select current_setting('cluster_name') as site, pg_is_in_recovery() as standby"
  await expect.poll(() => pooler.query(sql)).toEqual([{ site, standby: false }])
  expect(await resolveCurrentAddress(API_RECORD, stack.dns.server)).toBe(API_ADDRESSES[site])
  expect(await redisCli(site, 'ROLE')).toMatch(/^master/)
  expect(await redisCli(site, 'GET', 'key')).toBe('value')
  expect(existsSync(runningFile)).toBe(true)
}

/** Exports the runbook, and runs the shell blocks of one section in one shell, as a person would paste them. */
async function executeRunbook(to: SiteName, heading: string, stopBefore = /$^/): Promise<void> {
  const { stdout: runbook } = await holdfast(cli('plan', 'shop', '--to', to, '--runbook'))
  expect(runbook).not.toContain(SECRET)
  const [section = ''] = (runbook.split(/^## /m).find((part) => part.startsWith(heading)) ?? '').split(stopBefore)
  const blocks = [...section.matchAll(/^```sh\n(.*?)\n```$/gms)].map(
    ([, block], index) => `${block} || exit ${index + 1}`,
  )
  expect(blocks.length).toBeGreaterThan(4)
  const env = Object.fromEntries([...runbook.matchAll(/\$\{(\w+):\?\}/g)].map(([, name]) => [name, SECRET]))
  await run({ program: 'sh', args: ['-c', blocks.join('\n')], env }, { timeoutMs: 120_000 })
}

test('the readiness check evaluates the precheck of every step, and changes nothing', async () => {
  const { checks } = JSON.parse((await holdfast(['--json', ...cli('standby', 'check', 'shop')])).stdout) as FailoverPlan
  const names = ['maintenance', 'stop-jobs', 'cache', 'api', 'pooler', 'go', 'start-jobs'].map((name) => `step ${name}`)
  const own = checks.filter(({ name }) => /^(step|clients) /.test(name))
  expect(own).toMatchObject(['clients reach the primary', ...names].map((name) => ({ name, ok: true })))
  expect(requests).toEqual([])
  expect(await redisCli('west', 'ROLE')).toMatch(/^slave/)
})

test('the precheck of PgBouncer fails if the pause would end before the TTL', async () => {
  const config = structuredClone(stack.config)
  for (const traffic of getFailoverGroup(config, 'shop').traffic) traffic.ttl = 300
  const step = { group: 'shop', name: 'pooler', from: 'east', to: 'west', mode: 'planned' } as const
  const check = await inActivity(() => createPlanStepActivities({ config }).checkPlanStep(step))
  expect(check).toMatchObject({ ok: false, detail: expect.stringContaining('before the TTL of 300 s') })
})

test('the write through the address of the clients needs no privileges, and fails if that address leads to the standby', async () => {
  await getSite('east').query('create role app login')
  const site = await resolveSite(getFailoverGroup(stack.config, 'shop'), 'east')
  const writeThrough = (name: SiteName) =>
    writeCanaryThrough(`${getSite(name).connection()} user=app`, site, 0, {
      timeoutMs: 3_000,
      signal: new AbortController().signal,
    })
  expect(await writeThrough('east')).toMatchObject({ epoch: 0 })
  await expect(writeThrough('west')).rejects.toThrow('leads to a standby')
})

test('an open transaction parks the run with PgBouncer resumed, and a cancellation undoes all steps', async () => {
  const client = await connectThroughPooler()
  await client.query('begin')
  const handle = await start('failover', { mode: 'planned' })
  expect((await awaitParked(handle, 'pooler')).reason).toContain('a transaction was still open after 3s')
  expect(await isPaused()).toBe(false)
  expect(existsSync(runningFile)).toBe(false)
  expect(await redisCli('west', 'ROLE')).toMatch(/^master/)

  await client.query('commit')
  await act('retry-step', 'pooler')
  await awaitParked(handle, 'go')
  expect(await isPaused()).toBe(true)
  await handle.cancel()
  await expect(handle.result()).rejects.toThrow()
  await expectServiceAt('east')
  expect(requests).toEqual(['PUT /maintenance {"on":true}', 'PUT /maintenance {"on":false}'])
})

test('a run does not promote the standby after people have undone its fence with the runbook', async () => {
  await awaitRedisReplica('east')
  const handle = await start('failover', { mode: 'planned' })
  const update = (name: string) => handle.executeUpdate(name, { args: [{ actor: 'bo', reason: 'test' }] })
  await awaitParked(handle, 'go')
  await getSite('west').query('select pg_wal_replay_pause()')
  await act('complete-step', 'go')
  const readLastStep = async () => (await handle.query(viewQuery)).steps.at(-1)?.name
  await expect.poll(readLastStep, { timeout: 60_000, interval: 250 }).toBe('awaitReplay')
  await update('pause')
  await getSite('west').query('select pg_wal_replay_resume()')
  await awaitParked(handle, 'pause')
  await awaitRedisReplica('west')
  await executeRunbook('west', 'Rollback of the planned')

  await update('resume')
  await expect(handle.result()).rejects.toMatchObject({
    cause: { message: expect.stringMatching(/^(?!.*Rollback failed).*east was started again/s) },
  })
  expect(await getSite('west').query('select pg_is_in_recovery() as standby')).toEqual([{ standby: true }])
  await expectServiceAt('east')
  await awaitStreaming(getSite('east'))
})

test('a planned switch runs all steps, no client of PgBouncer sees an error, and the history has no secret', async () => {
  await awaitRedisReplica('east')
  const handle = await withWriter(async () => {
    const started = await start('failover', { mode: 'planned' })
    expect((await awaitParked(started, 'go')).reason).toContain(
      'Ask the shop team. Then run: holdfast run complete-step failover/shop go',
    )
    await act('complete-step', 'go')
    expect(await awaitUnattendedResult<FailoverReport>(started)).toMatchObject({ to: 'west', outcome: 'success' })
    return started
  })

  await expectServiceAt('west')
  expect(
    await getSite('west').query("select from holdfast.canary where epoch > 0 and note like 'client write %'"),
  ).toHaveLength(1)
  const { plan, steps } = await handle.query(viewQuery)
  expect(plan?.text).toEqual(
    expect.arrayContaining(['go: wait for a person: Ask the shop team', 'start-jobs: start jobs']),
  )
  expect(steps).toContainEqual(expect.objectContaining({ name: 'go', status: 'done', detail: 'completed by bo' }))
  const decodeBytes = (_: string, value: unknown) =>
    typeof value === 'string' ? `${value} ${Buffer.from(value, 'base64')}` : value
  const history = JSON.stringify(await handle.fetchHistory(), decodeBytes)
  expect(history).toContain('shop is paused')
  expect(history).not.toContain(SECRET)
})

test('the rollback of the runbook restores the service after the fence', async () => {
  await awaitRedisReplica('west')
  await withWriter(async () => {
    await executeRunbook('east', 'Planned', /^### .* promote east/m)
    expect(await isPaused()).toBe(true)
    await awaitRedisReplica('east')
    await executeRunbook('east', 'Rollback of the planned')
  })
  await expectServiceAt('west')
})

test('the planned runbook moves the service without an error for clients, and leaves a streaming standby', async () => {
  await Promise.all([awaitRedisReplica('west'), awaitStreaming(getSite('west'))])
  await withWriter(() => executeRunbook('east', 'Planned'))
  await expectServiceAt('east')
  await awaitStreaming(getSite('east'))
  expect(requests).toEqual(['PUT /maintenance {"on":true}'])
})

test('the unplanned runbook opens a closed site and moves the service, and a failback restores synchronous replication', async () => {
  const resolve = (name: SiteName) => resolveSite(getFailoverGroup(stack.config, 'shop'), name)
  await closeToClients(await resolve('west'), await resolve('east'), 0)
  await getSite('west').query('select pg_reload_conf()')
  await executeRunbook('west', 'Unplanned')
  await expectServiceAt('west')
  await pooler.query('insert into writes default values')
  expect((await getSite('east').supervise('start')).exitCode).not.toBe(0)

  await redisCli('east', 'REPLICAOF', '127.0.0.1', String(redis.west.port))
  await awaitRedisReplica('west')
  await awaitUnattendedResult(await start('failback'))
  expect(await getSite('west').query('show synchronous_standby_names')).toEqual([
    { synchronous_standby_names: SYNCHRONOUS_STANDBY_NAMES },
  ])
  await expectServiceAt('east')
})

test('an unplanned failover does not wait for a transaction in PgBouncer, and promotes Redis without its master', async () => {
  await (await connectThroughPooler()).query('begin')
  await awaitRedisReplica('east')
  await redis.east.stop()
  const failOver = (step: string) =>
    holdfast(cli('failover', 'shop', '--skip-step', step, '--reason', 'test', '--by', 'ana'))
  expect((await failOver('maintenace')).stderr).toContain('Cannot skip "maintenace"')
  await failOver('maintenance')
  const handle = stack.client.workflow.getHandle('failover/shop')
  expect(await handle.result()).toMatchObject({
    outcome: 'degraded',
    guaranteesLost: ['maintenance: left out at the request of ana'],
  })
  expect(requests).toEqual([])
  await expectServiceAt('west')
  const details = Object.fromEntries((await handle.query(viewQuery)).steps.map(({ name, detail }) => [name, detail]))
  expect(details).toMatchObject({
    pooler: expect.stringContaining('were dropped'),
    cache: expect.stringContaining('is not fenced'),
  })
  expect(details).not.toHaveProperty('go')
})
