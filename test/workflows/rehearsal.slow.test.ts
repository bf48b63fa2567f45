import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import { existsSync } from 'node:fs'
import { mkdir, readFile, readdir, symlink } from 'node:fs/promises'
import { type AddressInfo, createServer } from 'node:net'
import { join } from 'node:path'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, afterEach, beforeAll, expect, test, vi } from 'vitest'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { resolveSite } from '../../activities/failover/resolve-site.ts'
import { readInstanceRecord } from '../../activities/restore/instance-records.ts'
import { expireInstances } from '../../activities/restore/instances.ts'
import { type PgBouncer, startPgBouncer } from '../../scripts/toolbox/pgbouncer.ts'
import { planStepsSchema } from '../../src/applications/plan-steps-config.ts'
import type { FailoverGroupConfig, SourceConfig } from '../../src/config/schema.ts'
import type { DrillReport } from '../../src/contract/drills.ts'
import { viewQuery } from '../../src/contract/updates-and-signals.ts'
import { querySite } from '../../src/failover/site.ts'
import { processesIn } from '../../src/util/process/find-processes.ts'
import { listServerProcesses } from '../../src/failover/fence/stop-server.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { listRuns, VISIBLE_RUNS_QUERY } from '../../src/monitoring/status/read-temporal.ts'
import { ALL_ROLES, createPairSource, type PairSource } from '../support/pair-source.ts'
import { listScratchDir } from '../support/scratch-dir.ts'

vi.setConfig({ testTimeout: 600_000, hookTimeout: 300_000 })

let stack: PairSource
let pooler: PgBouncer
let group: FailoverGroupConfig
/** The scratch directory of the standby's host. The control worker has another one, as on another machine. */
let scratchDir: string
/** A file that the fence command and an event trigger of production create. */
let marker: string
/** Stands in for the production name server, web service and client address, and counts the connections to them. */
let trapConnections = 0
const trap = createServer((socket) => {
  trapConnections++
  socket.destroy()
})

beforeAll(async () => {
  stack = await createPairSource()
  await once(trap.listen(0, '127.0.0.1'), 'listening')
  const server = `127.0.0.1:${(trap.address() as AddressInfo).port}`
  scratchDir = join(stack.scratchDir, 'west')
  marker = join(stack.pair.primary.dir, 'marker')
  group = stack.config.failoverGroups['shop'] as FailoverGroupConfig
  const key = { name: 'key', algorithm: 'hmac-sha256', secret: 'c2VjcmV0' }
  group.traffic = [{ type: 'rfc2136', server, zone: 'example.com', record: 'db.example.com', ttl: 1, key }]
  group.fence.push({ type: 'command', site: 'east', isolate: ['touch', marker], verify: ['true'] })
  group.checks = [
    { sql: 'select count(*) = 500 from kept' },
    { http: `http://${server}/health?token=hidden`, status: 200 },
  ]
  pooler = await startPgBouncer({ database: { host: 'db.example.com', port: stack.pair.port, dbname: 'shop' } })
  const step = {
    type: 'pgbouncer',
    name: 'pooler',
    mode: 'unplanned',
    connection: pooler.connection(),
    database: 'shop',
  }
  group.steps = planStepsSchema.parse({ before: [step] })
  group.clientConnection = `postgresql://${server}/shop`
  group.objectives = { rto: '1h' }
  await stack.pair.primary.query(`
    create function call_out() returns event_trigger language plpgsql as $$ begin copy (select) to program 'touch ${marker}'; end $$;
    create event trigger call_out on ddl_command_end when tag in ('CREATE SCHEMA') execute function call_out()`)
})
afterAll(async () => {
  trap.close()
  await pooler?.stop()
  await stack?.destroy()
})
afterEach(async () => {
  vi.unstubAllEnvs()
  expect(await processesIn(scratchDir)).toEqual([])
  expect(await listScratchDir(scratchDir)).toEqual([])
})

const startRehearsal = (): Promise<WorkflowHandle> =>
  stack.served(ALL_ROLES, () =>
    stack.client.workflow.start('drill', {
      taskQueue: 'holdfast',
      workflowId: `drill/${randomUUID()}`,
      args: [{ scope: 'rehearsal', subject: 'shop', requestedBy: 'ana', reason: 'test' }],
    }),
  )

/** Returns the report in the run's audit record, which exists however the run ended. */
async function awaitReport(handle: WorkflowHandle): Promise<DrillReport & { code?: string; message?: string }> {
  await handle.result().catch(() => {})
  const { events } = await handle.fetchHistory()
  const scheduled = events?.map((event) => event.activityTaskScheduledEventAttributes)
  const input = scheduled?.findLast((activity) => activity?.activityType?.name === 'writeAuditRecord')?.input
    ?.payloads?.[0]?.data
  return JSON.parse(Buffer.from(input ?? []).toString()).report
}

const listFailedChecks = ({ checks }: DrillReport) => checks.filter(({ ok }) => !ok)

async function awaitStep(handle: WorkflowHandle, step: string): Promise<void> {
  const hasStarted = async () => {
    // The query is not registered until the drill has read its settings.
    const { steps } = await handle.query(viewQuery).catch(() => ({ steps: [] }))
    expect(steps.filter(({ status }) => status === 'failed')).toEqual([])
    return steps.some(({ name }) => name === step)
  }
  await until(hasStarted, { timeoutMs: 300_000, everyMs: 300, label: step })
}

/**
 * Stops the control worker while the clone is made, so that the rehearsal does not continue. Returns the running
 * scratch group.
 */
async function holdAfterCloning(): Promise<FailoverGroupConfig> {
  const wait = { timeoutMs: 300_000, label: 'the clone' }
  const instance = await until(async () => (await listScratchDir(scratchDir))[0], wait)
  const readGroup = async () => (await readInstanceRecord(join(scratchDir, instance)))?.scratchGroup
  return stack.served('data,host:east,host:west', () => until(readGroup, wait))
}

async function readProductionState() {
  const { primary, standby, dir } = stack.pair
  const sql = `select pg_postmaster_start_time(), pg_is_in_recovery(), array(select nspname::text from pg_namespace order by 1) as schemas,
    array(select slot_name || ' ' || active_pid from pg_replication_slots) as slots, array(select rolpassword from pg_authid) as passwords`
  const folders = {
    archive: await readdir(join(dir, 'repo'), { recursive: true }),
    east: await readdir(primary.dir),
    west: await readdir(standby.dir),
  }
  return { servers: [await primary.query(sql), await standby.query(sql)], folders }
}

test('refuses a group without a backup', async () => {
  expect(await awaitReport(await startRehearsal())).toMatchObject({
    code: 'NOT_FOUND',
    message: expect.stringContaining('holdfast backup shop'),
  })
  await stack.run('backup', { source: 'shop' })
})

test('refuses a host without the DNS programs, and names the package', async () => {
  // Holdfast starts every program through setpriv, including the check of PostgreSQL's version.
  const bin = join(stack.pair.dir, 'bin-without-dns')
  await mkdir(bin)
  await symlink(findProgram('setpriv'), join(bin, 'setpriv'))
  vi.stubEnv('PATH', bin)
  const report = await awaitReport(await startRehearsal())
  expect(report).toMatchObject({
    code: 'TOOL_MISSING',
    message: expect.stringMatching(/on west, as root: apt-get install .*bind9-dnsutils/),
  })
})

test('refuses a scratch directory without enough space', async () => {
  const source = stack.config.sources['shop'] as SourceConfig
  await stack.served('control,data', async () => {})
  source.scratchDir = '/proc'
  try {
    expect(await awaitReport(await startRehearsal())).toMatchObject({
      code: 'SPACE_SHORT',
      message: expect.stringContaining('3 copies'),
    })
  } finally {
    source.scratchDir = stack.scratchDir
    await stack.served('control,data', async () => {})
  }
})

test('fails a clone over and back under a writer, and does not touch production', async () => {
  const before = await readProductionState()
  const startedAt = new Date().toISOString()
  const handle = await startRehearsal()
  const scratchGroup = await holdAfterCloning()
  const west = await resolveSite(scratchGroup, 'west')
  const settings = await querySite<{ name: string; setting: string }>(west, 'select name, setting from pg_settings')
  expect(Object.fromEntries(settings.map(({ name, setting }) => [name, setting]))).toMatchObject({
    archive_mode: 'off',
    restore_command: '',
    max_logical_replication_workers: '0',
    shared_preload_libraries: '',
    listen_addresses: expect.stringMatching(/^127\.\d+\.\d+\.2$/),
    primary_conninfo: expect.stringContaining(scratchGroup.sites['east']?.address ?? 'missing'),
  })
  await expect(querySite({ ...west, database: { ...west.database, password: 'guess' } }, 'select')).rejects.toThrow(
    /password/,
  )
  const callTrap = `${west.binDir}/pg_isready -h 127.0.0.1 -p ${(trap.address() as AddressInfo).port} || true`
  await querySite(west, `copy (select where false) to program '${callTrap}'`)
  // Suspends the replication, so that the crash loses all writes of the client.
  const sender = (await listServerProcesses(await resolveSite(scratchGroup, 'east'))).find(({ title }) =>
    title.includes('walsender'),
  )
  process.kill(Number(sender?.pid), 'SIGSTOP')

  const report = await stack.served(ALL_ROLES, () => awaitReport(handle))
  expect(listFailedChecks(report)).toEqual([])
  expect(report).toMatchObject({ verdict: 'passed', host: 'west', cleanup: { ok: true } })
  expect(report.checks.map(({ name }) => name)).toEqual([
    'precheck of the step pooler',
    'failover: east refuses writes',
    'failover: the DNS record points to the new primary',
    'failover: select count(*) = 500 from kept',
    'failback: the writes that the crash lost are exported',
    'failback: west refuses writes',
    'failback: the DNS record points to the new primary',
    'failback: select count(*) = 500 from kept',
    'failback: no acknowledged write is lost',
    'failback: west streams again',
  ])
  expect(report.recoveries.map(({ measurement }) => measurement)).toMatchObject([
    { rto: { objectiveSeconds: 3600, met: true }, rpo: { rows: expect.any(Number) } },
    { rto: { objectiveSeconds: 3600, met: true }, rpo: { rows: 0, seconds: 0 } },
  ])
  expect(report.recoveries[0]?.measurement.rpo.rows).toBeGreaterThanOrEqual(50)
  const { steps } = await handle.query(viewQuery)
  expect(steps.find(({ name }) => name === 'failback')?.detail).toMatch(/^rewind of east/)
  for (const part of [
    'step pooler',
    'clientConnection',
    'supervisor commands',
    'fence command of east',
    'db.example.com',
    '/health: ',
    'approvals',
  ])
    expect(report.skipped.join()).toContain(part)

  expect(await readProductionState()).toEqual(before)
  expect({ trapConnections, hasMarker: existsSync(marker) }).toEqual({ trapConnections: 0, hasMarker: false })
  expect(await readFile(pooler.logFile, 'utf8')).not.toContain('command issued')
  const since = `StartTime > '${startedAt}'`
  expect((await listRuns(stack.client, `${VISIBLE_RUNS_QUERY} AND ${since}`, 10)).map(({ type }) => type)).toEqual([
    'drill',
  ])
  const locks = await listRuns(stack.client, `WorkflowType = 'resourceLock' AND ${since}`, 10)
  expect(locks.filter(({ workflowId }) => /^lock\/(group|source|points)\/shop$/.test(workflowId))).toEqual([])
  for (const child of ['scratch-failover', 'scratch-failback']) {
    const { events } = await stack.client.workflow.getHandle(`${handle.workflowId}/${child}`).fetchHistory()
    const activities = events?.flatMap((event) => event.activityTaskScheduledEventAttributes ?? []) ?? []
    const routes = new Set(
      activities.map(({ activityType, taskQueue }) => `${activityType?.name} on ${taskQueue?.name}`),
    )
    expect([...routes]).toEqual(['runOnScratchGroup on holdfast-host-west'])
    const results = events?.flatMap((event) => event.activityTaskCompletedEventAttributes?.result?.payloads ?? []) ?? []
    expect(results.map(({ data }) => Buffer.from(data ?? []).toString()).join()).not.toContain(west.database.password)
  }
})

test('rehearses a synchronous pair without loss, and continues after a restart of the worker', async () => {
  const { primary } = stack.pair
  const setStandbyNames = async (names: string) => {
    await primary.query(`alter system set synchronous_standby_names = '${names}'`)
    await primary.query('select pg_reload_conf()')
  }
  await setStandbyNames('west')
  try {
    const handle = await startRehearsal()
    await awaitStep(handle, 'failback')
    await stack.served('control,data,host:east', async () => {})
    const report = await stack.served(ALL_ROLES, () => awaitReport(handle))
    expect(listFailedChecks(report)).toEqual([])
    expect(report).toMatchObject({ verdict: 'passed', summary: expect.stringContaining('(synchronous') })
    expect(report.checks.map(({ name }) => name)).toContain('failover: no acknowledged write is lost')
  } finally {
    await setStandbyNames('')
  }
})

test('fails instead of waiting for an operator if a check of the group fails', async () => {
  group.checks.push({ sql: 'select count(*) = 0 from kept' })
  const report = await awaitReport(await startRehearsal()).finally(() => group.checks.pop())
  expect(report).toMatchObject({ verdict: 'failed', cleanup: { ok: true } })
  expect(listFailedChecks(report)).toMatchObject([
    { found: expect.stringContaining('select count(*) = 0 from kept: false') },
  ])
})

test('removes the clone after a cancellation, and records that', async () => {
  const handle = await startRehearsal()
  await awaitStep(handle, 'failover')
  await handle.cancel()
  expect(await awaitReport(handle)).toMatchObject({ verdict: 'cancelled', cleanup: { ok: true } })
})

test('yields to a real failover of the group', async () => {
  const handle = await startRehearsal()
  await awaitStep(handle, 'clone')
  const failover = await stack.client.workflow.start('failover', {
    taskQueue: 'holdfast',
    workflowId: 'failover/shop',
    args: [{ group: 'shop', mode: 'planned', requestedBy: 'ana', reason: 'test' }],
  })
  const report = await awaitReport(handle)
  expect(report).toMatchObject({
    verdict: 'interrupted',
    interruptedBy: 'failover of shop (failover/shop)',
    cleanup: { ok: true },
  })
  await failover.cancel()
  await expect(failover.result()).rejects.toThrow()
})

test('the clone of a terminated rehearsal expires', async () => {
  const handle = await startRehearsal()
  await awaitStep(handle, 'crash east')
  const services = { ...stack.services, client: stack.client, scratchRoot: () => scratchDir }
  const expireAndList = () =>
    expireInstances(services, ['west'], Date.now() + 3_600_000).then(() => listScratchDir(scratchDir))
  expect(await expireAndList()).toHaveLength(1)
  await handle.terminate()
  await until(async () => (await expireAndList()).length === 0, {
    timeoutMs: 120_000,
    everyMs: 1_000,
    label: 'the clone to expire',
  })
})
