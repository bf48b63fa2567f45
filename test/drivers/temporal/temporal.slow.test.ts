import { existsSync } from 'node:fs'
import { copyFile, mkdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Client, Connection } from '@temporalio/client'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { NAMESPACE, workflowsPath } from '../../../scripts/sources/temporal.ts'
import { findProgram } from '../../../scripts/toolbox/find.ts'
import { startTemporal, type TemporalServer } from '../../../scripts/toolbox/temporal.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { DriverRestoreOptions, RestoredInstance } from '../../../src/driver-kit/job.ts'
import { serverDir } from '../../../src/driver-kit/scratch-server.ts'
import { processesIn, stopProcessesIn } from '../../../src/util/process/find-processes.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { createNamespaceEndpoint } from '../../../src/drivers/temporal/source-namespace.ts'
import { contextFor, describeDriver, type DriverHarness, failures, type Tampering } from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { openTemporalBench, describeSampleSchedules, type TemporalBench } from '../../support/temporal.ts'

// No test changes the sample.
let bench: TemporalBench
let point: Manifest
beforeAll(async () => {
  bench = await openTemporalBench()
  point = await bench.take()
})
afterAll(() => bench?.close())

const withConnection = async (
  target: RestoredInstance,
  work: (connection: Connection, namespace: string) => Promise<unknown>,
): Promise<void> => {
  const connection = await Connection.connect({ address: target.connection })
  await work(connection, target.database).finally(() => connection.close())
}

/** Waits for the schedule count, because the schedule list is eventually consistent. */
const untilListed = ({ workflowService }: Connection, namespace: string, count: number) =>
  until(
    async () => (await workflowService.listSchedules({ namespace, maximumPageSize: 100 })).schedules.length === count,
    {
      timeoutMs: 90_000,
      everyMs: 250,
      label: `${count} schedules in the list`,
    },
  )

/** Returns a tampering that modifies a schedule. */
function schedule(name: string, id: string, red: RegExp, alter: (state: Record<string, unknown>) => void): Tampering {
  let before: object | null | undefined
  const update = (target: RestoredInstance, to: object | null | undefined) =>
    withConnection(target, ({ workflowService }, namespace) =>
      workflowService.updateSchedule({ namespace, scheduleId: id, schedule: to ?? {} }),
    )
  return {
    name,
    red,
    async change(target) {
      await withConnection(target, async ({ workflowService }, namespace) => {
        before = (await workflowService.describeSchedule({ namespace, scheduleId: id })).schedule
      })
      const altered = structuredClone(JSON.parse(JSON.stringify(before))) as Record<string, unknown>
      alter(altered)
      const { Schedule } = (await import(
        '../../../src/drivers/temporal/source-namespace.ts'
      )) as typeof import('../../../src/drivers/temporal/source-namespace.ts')
      await update(target, Schedule.fromObject(altered))
    },
    undo: (target) => update(target, before),
  }
}

/** Returns a tampering that flips one bit of a history file. A negative `at` counts from the end. */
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
  await withConnection(target, async ({ workflowService }, namespace) => {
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
    // Small bundles, so that the backup has several.
    driver: bench.driver({}, undefined, { histories: 7, bytes: 1_000_000 }),
    scratchRoot,
    state,
    leftovers: () => sample.leftovers(),
    alive: async (folder) => (await processesIn(folder)).length > 0,
    leaks,
    checks: {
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
      schedule('a schedule that runs', 'report', /^unpaused schedules$/, (altered) => {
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
        red: /^unexpected schedules$/,
        change: (target) =>
          withConnection(target, async (connection, namespace) => {
            const { workflowService } = connection
            const { schedule: one } = await workflowService.describeSchedule({ namespace, scheduleId: 'cleanup' })
            await workflowService.createSchedule({
              namespace,
              scheduleId: 'extra',
              schedule: one ?? {},
              requestId: 'extra',
            })
            await untilListed(connection, namespace, 4)
          }),
        undo: (target) =>
          withConnection(target, async (connection, namespace) => {
            await connection.workflowService.deleteSchedule({ namespace, scheduleId: 'extra' })
            await untilListed(connection, namespace, 3)
          }),
      },
      {
        name: 'another owner',
        red: /^namespace$/,
        change: (target) =>
          withConnection(target, ({ workflowService }, namespace) =>
            workflowService.updateNamespace({
              namespace,
              updateInfo: { description: 'orders and what becomes of them', ownerEmail: 'other@example.com' },
            }),
          ),
        undo: (target) =>
          withConnection(target, ({ workflowService }, namespace) =>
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
          withConnection(target, ({ operatorService }, namespace) =>
            operatorService.addSearchAttributes({ namespace, searchAttributes: { Extra: 5 } }),
          ),
        undo: (target) =>
          withConnection(target, ({ operatorService }, namespace) =>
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

/** The target cluster for restores. Each test uses its own namespace. */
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

const targetDriver = (): Source => bench.driver({ address: other.address, namespace })
const liveOf = (driver = targetDriver(), dir = 'staging') =>
  bindInPlace(driver, bench.repository, join(bench.scratch, dir))

/**
 * Staging starts a scratch server that the commit does not use, so only one test per selection of parts sets `staged`.
 */
async function restore(options: DriverRestoreOptions = {}, { staged = false } = {}) {
  const live = liveOf()
  const confirm = await live.fingerprint()
  await live.check(point, confirm, options)
  if (staged) await live.stage(point, options)
  return { confirm, ...(await live.commit(point, confirm, null, { options })) }
}

const register = async (): Promise<void> => {
  await client.workflowService.registerNamespace({
    namespace,
    workflowExecutionRetentionPeriod: { seconds: 86_400 as never },
  })
  const attributes = () =>
    client.connection.operatorService.listSearchAttributes({ namespace }).then(
      () => true,
      () => false,
    )
  await until(attributes, { timeoutMs: 90_000, everyMs: 250, label: 'the namespace' })
}
const runs = async (query: string) => {
  const { executions } = await client.workflowService.listWorkflowExecutions({ namespace, query, pageSize: 100 })
  return executions
}

describe('a restore into a live namespace', () => {
  it('is refused for the namespace that Holdfast itself runs in, even under another address', async () => {
    const { address } = bench.sample.server
    const own = { address: address.replace('127.0.0.1', 'localhost'), namespace: NAMESPACE }
    const live = liveOf(bench.driver({}, own))
    const before = await bench.sample.contents()
    const refused = { code: 'SOURCE_UNFIT', message: expect.stringContaining('Holdfast itself runs in it') }
    const confirm = await live.fingerprint()
    await expect(live.check(point, confirm, { mode: 'replace' })).rejects.toMatchObject(refused)
    await expect(live.commit(point, confirm, null, { options: { mode: 'replace' } })).rejects.toMatchObject(refused)
    expect(await bench.sample.contents()).toBe(before)
  })

  it('is refused with the fingerprint of a namespace of the same name in another cluster', async () => {
    namespace = NAMESPACE
    await register()
    const [here, elsewhere] = [await liveOf(bench.driver()).fingerprint(), await liveOf().fingerprint()]
    expect(here).toMatch(/^[0-9a-f-]{36}\/[0-9a-f-]{36}$/)
    expect(elsewhere).not.toBe(here)
    await expect(liveOf().check(point, here)).rejects.toMatchObject({
      code: 'CONFIRM_MISMATCH',
      details: { fingerprint: elsewhere },
    })
    await expect(liveOf().commit(point, here)).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH' })
    expect(await describeSampleSchedules(client, namespace)).toEqual({})
  })

  it('creates a missing namespace with all schedules paused and annotated, and is idempotent', async () => {
    const { confirm, notes } = await restore({}, { staged: true })
    expect(confirm).toMatch(/\/-$/)
    const { namespaceInfo, config } = await client.workflowService.describeNamespace({ namespace })
    expect(namespaceInfo).toMatchObject({
      description: 'orders and what becomes of them',
      ownerEmail: 'shop@example.com',
      data: { team: 'shop', tier: '1' },
    })
    expect(String(config?.workflowExecutionRetentionTtl?.seconds)).toBe('259200')
    const found = await describeSampleSchedules(client, namespace)
    const marked = `restored by Holdfast from orders/${point.id}`
    expect(
      Object.fromEntries(Object.entries(found).map(([id, { paused, notes: note }]) => [id, `${paused} ${note}`])),
    ).toEqual({
      report: `true ${marked}; running at backup time`,
      campaign: `true ${marked}; running at backup time`,
      cleanup: `true ${marked}; paused at backup time, with the note: until the move is done`,
    })
    expect(notes).toContainEqual(
      expect.stringMatching(/^2 schedules are now paused. To unpause a schedule: temporal schedule toggle .*--unpause/),
    )
    expect(notes).toContainEqual(expect.stringContaining('closed runs cannot be restored to a namespace'))
    expect(notes).toContainEqual(
      '4 runs were open at the time of the backup, and are not restarted. Their histories are in the recovery point. ' +
        `To get them as files: holdfast restore orders ${point.id} --part histories`,
    )
    await liveOf().commit(point, confirm)
    expect(await describeSampleSchedules(client, namespace)).toEqual(found)
    expect(await runs('')).toEqual([])
  })

  it('recreates a schedule that was deleted since the previous restore', async () => {
    const options: DriverRestoreOptions = { parts: ['schedules'], mode: 'upsert' }
    await restore(options, { staged: true })
    await client.schedule.getHandle('campaign').delete()
    await liveOf(targetDriver(), 'again').commit(point, await liveOf().fingerprint(), null, { options })
    expect(await client.schedule.getHandle('campaign').describe()).toMatchObject({ scheduleId: 'campaign' })
  })

  it('refuses an existing schedule by default, keeps it with upsert and overwrites it with replace', async () => {
    await register()
    const action = { type: 'startWorkflow' as const, workflowType: 'order', taskQueue: 'shop' }
    await client.schedule.create({
      scheduleId: 'report',
      spec: { intervals: [{ every: '900d' }] },
      action,
      state: { note: 'mine' },
    })
    const mine = (await describeSampleSchedules(client, namespace))['report']
    await expect(restore()).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('already has these schedules: report'),
    })
    expect(await describeSampleSchedules(client, namespace)).toEqual({ report: mine })
    const { notes } = await restore({ mode: 'upsert' })
    const upserted = await describeSampleSchedules(client, namespace)
    expect(Object.keys(upserted).sort()).toEqual(['campaign', 'cleanup', 'report'])
    expect(upserted['report']).toEqual(mine)
    expect(notes).toContainEqual('1 existing schedules were not changed: report')
    await restore({ mode: 'replace' })
    const replaced = (await describeSampleSchedules(client, namespace))['report']
    expect(replaced).toMatchObject({ paused: true, notes: expect.stringContaining('running at backup time') })
    expect(replaced?.spec).toBe((await describeSampleSchedules(bench.sample.client, NAMESPACE))['report']?.spec)
  })

  it('with running-schedules, unpauses only the schedules that were running at backup time', async () => {
    await restore({ parts: ['running-schedules'] }, { staged: true })
    const found = await describeSampleSchedules(client, namespace)
    expect(Object.fromEntries(Object.entries(found).map(([id, { paused }]) => [id, paused]))).toEqual({
      report: false,
      campaign: false,
      cleanup: true,
    })
  })

  it('is refused before any change if a search attribute has a different type', async () => {
    await register()
    await client.connection.operatorService.addSearchAttributes({ namespace, searchAttributes: { Amount: 2 } })
    const check = liveOf().check(point, await liveOf().fingerprint(), { mode: 'replace' })
    await expect(check).rejects.toMatchObject({ code: 'SOURCE_UNFIT', object: 'Amount' })
    expect(await describeSampleSchedules(client, namespace)).toEqual({})
  })

  it('refuses an unknown part', async () => {
    await expect(restore({ parts: ['timers'] })).rejects.toMatchObject({ code: 'INPUT_INVALID', object: 'timers' })
  })
})

describe('a Temporal source', () => {
  it('starts its scratch server again if another Temporal server took the port, and never restores into that server', async () => {
    // On its first start, the program fails as if the address that the driver chose belonged to `other`.
    // The sandbox shows a program the other files of its `bin` folder.
    const bin = join(bench.scratch, 'loses-port', 'bin')
    const program = join(bin, 'loses-port')
    await mkdir(bin, { recursive: true })
    await copyFile(findProgram('temporal'), join(bin, 'temporal'))
    const loseOnce = '[ -e lost ] || { touch started; until [ -e lost ]; do sleep 0.1; done; exit 1; }'
    await writeFile(program, `#!/bin/sh\n${loseOnce}\nexec ${bin}/temporal "$@"\n`, { mode: 0o755 })
    const driver = bench.driver({ programs: { temporal: program } })
    const dir = join(bench.scratch, 'lost-port')
    try {
      const losePort = async () => {
        await until(() => existsSync(join(serverDir(dir), 'started')), { timeoutMs: 60_000, label: 'the first start' })
        await writeFile(join(dir, 'address'), other.address)
        await writeFile(join(serverDir(dir), 'lost'), '')
      }
      const restoring = driver.restore(contextFor(), point, bench.source, { dir, options: { parts: ['namespace'] } })
      const [{ target }] = await Promise.all([restoring, losePort()])
      expect(target.connection).not.toBe(other.address)
      // The verification starts the server again from its files.
      await stopProcessesIn(dir)
      expect(failures(await driver.verify(contextFor(), point, target, { depth: 'restore', checks: [] }))).toEqual([])
    } finally {
      await driver.destroy({ dir })
    }
  })

  it('fails preflight with a retryable error if unreachable, and a permanent one if the namespace is missing', async () => {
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

  it('only gets a preflight warning if the temporal program for verification is missing', async () => {
    const { checks } = await bench.driver({ programs: { temporal: '/nowhere/temporal' } }).preflight(contextFor())
    expect(checks).toContainEqual(expect.objectContaining({ name: 'scratch server', ok: false, required: false }))
  })

  it('resolves its TLS and API key secrets lazily, and enables TLS if it has an API key', async () => {
    const asked: string[] = []
    const secret = async (reference: string) => {
      asked.push(reference)
      return `value of ${reference}`
    }
    const place = createNamespaceEndpoint(
      {
        address: 'cloud:7233',
        namespace: 'shop',
        apiKey: 'key',
        tls: { ca: 'ca', certificate: 'crt', key: 'pem', serverName: 'inner' },
      },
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
    expect(
      await createNamespaceEndpoint({ address: 'a:1', namespace: 'b', apiKey: 'key' }, { secret }).options(),
    ).toHaveProperty('tls')
    expect(await createNamespaceEndpoint({ address: 'a:1', namespace: 'b' }, { secret }).options()).not.toHaveProperty(
      'tls',
    )
  })
})
