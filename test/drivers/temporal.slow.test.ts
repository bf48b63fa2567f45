import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Client, Connection } from '@temporalio/client'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { NAMESPACE, workflowsPath } from '../../scripts/sources/temporal.ts'
import { startTemporal, type TemporalServer } from '../../scripts/toolbox/temporal.ts'
import type { Manifest } from '../../src/core/records.ts'
import type { InPlaceRestore, DriverRestoreOptions, SourceDriver, RestoredInstance } from '../../src/drivers/driver.ts'
import { processesIn } from '../../src/process/find-processes.ts'
import { until } from '../../src/process/wait.ts'
import { createNamespaceEndpoint } from '../../src/temporal/namespace-session.ts'
import { contextFor, describeDriver, type DriverHarness, type Tampering } from '../conformance/driver.ts'
import { openTemporalBench, schedulesOf, type TemporalBench } from '../support/temporal.ts'

// No test changes the sample.
let bench: TemporalBench
let point: Manifest
beforeAll(async () => {
  bench = await openTemporalBench()
  point = await bench.take()
})
afterAll(() => bench?.close())

const on = async (target: RestoredInstance, work: (connection: Connection, namespace: string) => Promise<unknown>): Promise<void> => {
  const connection = await Connection.connect({ address: target.connection })
  await work(connection, target.database).finally(() => connection.close())
}

/** The list of schedules lags behind. */
const untilListed = ({ workflowService }: Connection, namespace: string, count: number) =>
  until(async () => (await workflowService.listSchedules({ namespace, maximumPageSize: 100 })).schedules.length === count, {
    timeoutMs: 90_000,
    everyMs: 250,
    what: `${count} schedules in the list`,
  })

/** Changes a schedule, and puts back what it was. */
function schedule(name: string, id: string, red: RegExp, alter: (state: Record<string, unknown>) => void): Tampering {
  let before: object | null | undefined
  const update = (target: RestoredInstance, to: object | null | undefined) =>
    on(target, ({ workflowService }, namespace) => workflowService.updateSchedule({ namespace, scheduleId: id, schedule: to ?? {} }))
  return {
    name,
    red,
    async change(target) {
      await on(target, async ({ workflowService }, namespace) => {
        before = (await workflowService.describeSchedule({ namespace, scheduleId: id })).schedule
      })
      const altered = structuredClone(JSON.parse(JSON.stringify(before))) as Record<string, unknown>
      alter(altered)
      const { Schedule } = (await import(
        '../../src/temporal/namespace-session.ts'
      )) as typeof import('../../src/temporal/namespace-session.ts')
      await update(target, Schedule.fromObject(altered))
    },
    undo: (target) => update(target, before),
  }
}

/** Changes one byte of a file, and puts it back. */
function file(name: string, part: string, at: number, red: RegExp): Tampering {
  const flip = async ({ dir }: RestoredInstance) => {
    const path = join(dir, 'histories', part)
    const bytes = await readFile(path)
    const index = at < 0 ? bytes.length + at : at
    bytes[index] = (bytes[index] ?? 0) ^ 1
    await writeFile(path, bytes)
  }
  return { name, red, change: flip, undo: flip }
}

function cut(name: string, part: string, red: RegExp): Tampering {
  let whole = Buffer.alloc(0)
  const path = ({ dir }: RestoredInstance) => join(dir, 'histories', part)
  return {
    name,
    red,
    async change(target) {
      whole = await readFile(path(target))
      await writeFile(path(target), whole.subarray(0, whole.length - 7))
    },
    undo: (target) => writeFile(path(target), whole),
  }
}

async function leaks(target: RestoredInstance): Promise<string[]> {
  const found: string[] = []
  if (!/^127\.0\.0\.1:\d+$/.test(target.connection)) found.push(`it listens on ${target.connection}`)
  await on(target, async ({ workflowService }, namespace) => {
    const { schedules } = await workflowService.listSchedules({ namespace, maximumPageSize: 100 })
    for (const { scheduleId, info } of schedules) if (!info?.paused) found.push(`${scheduleId} runs`)
    const { count } = await workflowService.countWorkflowExecutions({ namespace })
    if (String(count) !== '0') found.push(`${count} runs were started`)
  })
  return found
}

async function openHarness(): Promise<DriverHarness> {
  const { sample, scratch: scratchRoot } = bench
  const state = async () => {
    const { count } = await sample.client.workflowService.countWorkflowExecutions({ namespace: NAMESPACE })
    return `${await sample.contents()}\n${count} runs`
  }
  return {
    // Bundles of a few histories, so that there are several.
    driver: bench.driver({}, undefined, { histories: 7, bytes: 1_000_000 }),
    scratchRoot,
    state,
    leftovers: () => sample.leftovers(),
    alive: async (folder) => (await processesIn(folder)).length > 0,
    leaks,
    assertions: {
      holds: { name: 'orders', runs: 'order', status: 'Completed', atLeast: 20 },
      red: [
        { name: 'too few', runs: 'order', atLeast: 21 },
        { name: 'another end', runs: 'refund', status: 'Completed' },
        { name: 'no such schedule', schedule: 'none' },
        { name: 'no such code', replay: { workflowsPath: '/nowhere/workflows.ts' } },
        { name: 'no such type', replay: { workflowsPath, types: ['none'] } },
      ],
    },
    tamperings: [
      schedule('a schedule that runs', 'report', /^no schedule runs$/, (altered) => {
        altered['state'] = { ...(altered['state'] as object), paused: false }
      }),
      schedule('another policy', 'report', /^schedules$/, (altered) => {
        altered['policies'] = { overlapPolicy: 1 }
      }),
      schedule('fewer actions left', 'campaign', /^schedules$/, (altered) => {
        altered['state'] = { ...(altered['state'] as object), remainingActions: 4 }
      }),
      {
        name: 'an added schedule',
        red: /^no other schedules$/,
        change: (target) =>
          on(target, async (connection, namespace) => {
            const { workflowService } = connection
            const { schedule: one } = await workflowService.describeSchedule({ namespace, scheduleId: 'cleanup' })
            await workflowService.createSchedule({ namespace, scheduleId: 'extra', schedule: one ?? {}, requestId: 'extra' })
            await untilListed(connection, namespace, 4)
          }),
        undo: (target) =>
          on(target, async (connection, namespace) => {
            await connection.workflowService.deleteSchedule({ namespace, scheduleId: 'extra' })
            await untilListed(connection, namespace, 3)
          }),
      },
      {
        name: 'another owner',
        red: /^namespace$/,
        change: (target) =>
          on(target, ({ workflowService }, namespace) =>
            workflowService.updateNamespace({
              namespace,
              updateInfo: { description: 'orders and what becomes of them', ownerEmail: 'other@example.com' },
            }),
          ),
        undo: (target) =>
          on(target, ({ workflowService }, namespace) =>
            workflowService.updateNamespace({
              namespace,
              updateInfo: { description: 'orders and what becomes of them', ownerEmail: 'shop@example.com' },
            }),
          ),
      },
      {
        name: 'an added search attribute',
        red: /^search attributes$/,
        change: (target) =>
          on(target, ({ operatorService }, namespace) =>
            operatorService.addSearchAttributes({ namespace, searchAttributes: { Extra: 5 } }),
          ),
        undo: (target) =>
          on(target, ({ operatorService }, namespace) =>
            operatorService.removeSearchAttributes({ namespace, searchAttributes: ['Extra'] }),
          ),
      },
      file('an altered history', 'recent/000001.histories', -5, /^histories of closed runs$/),
      cut('a bundle that was cut off', 'open/000001.histories', /open runs$/),
      file('an altered index', 'open/000001.index.ndjson', 20, /open runs$/),
    ],
    close: async () => {},
  }
}

describeDriver('temporal', openHarness)

/** The cluster to restore into. Each test has a namespace of its own there. */
let other: TemporalServer
let connection: Connection
let client: Client
let namespace: string
let namespaces = 0
beforeAll(async () => {
  other = await startTemporal()
  connection = await Connection.connect({ address: other.address })
})
afterAll(async () => {
  await connection?.close()
  await other?.stop()
})
beforeEach(() => {
  namespace = `${NAMESPACE}-${++namespaces}`
  client = new Client({ connection, namespace })
})

const there = (): SourceDriver => bench.driver({ address: other.address, namespace })
const liveOf = (driver = there()): InPlaceRestore => driver.live as InPlaceRestore
const looking = () => ({ context: contextFor(), source: bench.source })
const filling = (choice: DriverRestoreOptions, dir = 'aside') => ({ ...looking(), dir: join(bench.scratch, dir), choice })

/** Staging starts a scratch server, and the swap uses nothing of it. So only one test for each choice of parts sets `staged`. */
async function restore(choice: DriverRestoreOptions = {}, { staged = false } = {}) {
  const live = liveOf()
  const confirm = await live.fingerprint()
  await live.check(point, confirm, choice, looking())
  if (staged) await live.restoreAside(contextFor(), point, bench.source, { dir: join(bench.scratch, 'aside'), choice })
  return { confirm, ...(await live.swap(point, confirm, undefined, filling(choice))) }
}

const register = async (): Promise<void> => {
  await client.workflowService.registerNamespace({ namespace, workflowExecutionRetentionPeriod: { seconds: 86_400 as never } })
  const attributes = () =>
    client.connection.operatorService.listSearchAttributes({ namespace }).then(
      () => true,
      () => false,
    )
  await until(attributes, { timeoutMs: 90_000, everyMs: 250, what: 'the namespace' })
}
const runs = async (query: string) => {
  const { executions } = await client.workflowService.listWorkflowExecutions({ namespace, query, pageSize: 100 })
  return executions
}

describe('a restore into a live namespace', () => {
  it('is refused where the namespace is the one that runs it, whatever its address is called and whatever was confirmed', async () => {
    const { address } = bench.sample.server
    const own = { address: address.replace('127.0.0.1', 'localhost'), namespace: NAMESPACE }
    const live = liveOf(bench.driver({}, own))
    const before = await bench.sample.contents()
    const refused = { code: 'SOURCE_UNFIT', message: expect.stringContaining('it runs this restore') }
    const confirm = await live.fingerprint()
    await expect(live.check(point, confirm, { mode: 'replace' }, looking())).rejects.toMatchObject(refused)
    await expect(live.swap(point, confirm, undefined, filling({ mode: 'replace' }))).rejects.toMatchObject(refused)
    expect(await bench.sample.contents()).toBe(before)
  })

  it('is refused without its fingerprint, which is not that of a namespace of the same name elsewhere', async () => {
    namespace = NAMESPACE
    await register()
    const [here, elsewhere] = [await liveOf(bench.driver()).fingerprint(), await liveOf().fingerprint()]
    expect(here).toMatch(/^[0-9a-f-]{36}\/[0-9a-f-]{36}$/)
    expect(elsewhere).not.toBe(here)
    await expect(liveOf().check(point, here, {}, looking())).rejects.toMatchObject({
      code: 'CONFIRM_MISMATCH',
      details: { fingerprint: elsewhere },
    })
    await expect(liveOf().swap(point, here, undefined, filling({}))).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH' })
    expect(await schedulesOf(client, namespace)).toEqual({})
  })

  it('makes the namespace where there is none, with every schedule paused and a note of how it was; again, it makes nothing', async () => {
    const { confirm, notes } = await restore({}, { staged: true })
    expect(confirm).toMatch(/\/-$/)
    const { namespaceInfo, config } = await client.workflowService.describeNamespace({ namespace })
    expect(namespaceInfo).toMatchObject({
      description: 'orders and what becomes of them',
      ownerEmail: 'shop@example.com',
      data: { team: 'shop', tier: '1' },
    })
    expect(String(config?.workflowExecutionRetentionTtl?.seconds)).toBe('259200')
    const found = await schedulesOf(client, namespace)
    const marked = `restored by Holdfast from orders/${point.id}`
    expect(Object.fromEntries(Object.entries(found).map(([id, { paused, notes: note }]) => [id, `${paused} ${note}`]))).toEqual({
      report: `true ${marked}; running there`,
      campaign: `true ${marked}; running there`,
      cleanup: `true ${marked}; paused there, with the note: until the move is done`,
    })
    expect(notes).toContainEqual(expect.stringMatching(/^2 schedules are now paused. To start one: temporal schedule toggle .*--unpause/))
    expect(notes).toContainEqual(expect.stringContaining('closed runs cannot be restored to a namespace'))
    expect(notes).toContainEqual(
      '4 runs were open at the time of the backup, and are not restarted. Their histories are in the recovery point. ' +
        `To get them as files: holdfast restore orders ${point.id} --part histories`,
    )
    await liveOf().swap(point, confirm, undefined, filling({}))
    expect(await schedulesOf(client, namespace)).toEqual(found)
    expect(await runs('')).toEqual([])
  })

  it('a second time, makes again what was lost since the first', async () => {
    const choice: DriverRestoreOptions = { parts: ['schedules'], mode: 'upsert' }
    await restore(choice, { staged: true })
    await client.schedule.getHandle('campaign').delete()
    await liveOf().swap(point, await liveOf().fingerprint(), undefined, filling(choice, 'again'))
    expect(await client.schedule.getHandle('campaign').describe()).toMatchObject({ scheduleId: 'campaign' })
  })

  it('leaves a schedule that is there alone unless it may replace it, and refuses by default', async () => {
    await register()
    const action = { type: 'startWorkflow' as const, workflowType: 'order', taskQueue: 'shop' }
    await client.schedule.create({ scheduleId: 'report', spec: { intervals: [{ every: '900d' }] }, action, state: { note: 'mine' } })
    const mine = (await schedulesOf(client, namespace))['report']
    await expect(restore()).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('already has these schedules: report'),
    })
    expect(await schedulesOf(client, namespace)).toEqual({ report: mine })
    const { notes } = await restore({ mode: 'upsert' })
    const upserted = await schedulesOf(client, namespace)
    expect(Object.keys(upserted).sort()).toEqual(['campaign', 'cleanup', 'report'])
    expect(upserted['report']).toEqual(mine)
    expect(notes).toContainEqual('1 existing schedules were not changed: report')
    await restore({ mode: 'replace' })
    const replaced = (await schedulesOf(client, namespace))['report']
    expect(replaced).toMatchObject({ paused: true, notes: expect.stringContaining('running there') })
    expect(replaced?.spec).toBe((await schedulesOf(bench.sample.client, NAMESPACE))['report']?.spec)
  })

  it('lets schedules run again that ran, and only those, where it is told to', async () => {
    await restore({ parts: ['running-schedules'] }, { staged: true })
    const found = await schedulesOf(client, namespace)
    expect(Object.fromEntries(Object.entries(found).map(([id, { paused }]) => [id, paused]))).toEqual({
      report: false,
      campaign: false,
      cleanup: true,
    })
  })

  it('is refused where a search attribute has another type, before anything is made', async () => {
    await register()
    await client.connection.operatorService.addSearchAttributes({ namespace, searchAttributes: { Amount: 2 } })
    const check = liveOf().check(point, await liveOf().fingerprint(), { mode: 'replace' }, looking())
    await expect(check).rejects.toMatchObject({ code: 'SOURCE_UNFIT', object: 'Amount' })
    expect(await schedulesOf(client, namespace)).toEqual({})
  })

  it('refuses a part that there is not', async () => {
    await expect(restore({ parts: ['timers'] })).rejects.toMatchObject({ code: 'INPUT_INVALID', object: 'timers' })
  })
})

describe('a source', () => {
  it('that does not answer is a failure that passes, a namespace that is not there is none', async () => {
    await expect(bench.driver({ address: '127.0.0.1:1' }).preflight(contextFor())).rejects.toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      retryable: true,
    })
    await expect(bench.driver({ namespace: 'nowhere' }).preflight(contextFor())).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      object: 'nowhere',
      retryable: false,
    })
  })

  it('without the program for a proof can be backed up, and preflight says what is lacking', async () => {
    const { findings } = await bench.driver({ programs: { temporal: '/nowhere/temporal' } }).preflight(contextFor())
    expect(findings).toContainEqual(expect.objectContaining({ name: 'scratch server', ok: false, required: false }))
  })

  it('takes its certificate and its key from references, at the last moment, and switches TLS on for a key', async () => {
    const asked: string[] = []
    const secret = async (reference: string) => {
      asked.push(reference)
      return `value of ${reference}`
    }
    const place = createNamespaceEndpoint(
      { address: 'cloud:7233', namespace: 'shop', apiKey: 'key', tls: { ca: 'ca', certificate: 'crt', key: 'pem', serverName: 'inner' } },
      { secret },
    )
    expect(asked).toEqual([])
    expect(await place.options()).toMatchObject({
      apiKey: 'value of key',
      tls: {
        serverNameOverride: 'inner',
        serverRootCACertificate: Buffer.from('value of ca'),
        clientCertPair: { crt: Buffer.from('value of crt'), key: Buffer.from('value of pem') },
      },
    })
    expect(await createNamespaceEndpoint({ address: 'a:1', namespace: 'b', apiKey: 'key' }, { secret }).options()).toHaveProperty('tls')
    expect(await createNamespaceEndpoint({ address: 'a:1', namespace: 'b' }, { secret }).options()).not.toHaveProperty('tls')
  })
})
